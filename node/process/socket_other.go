//go:build !linux || race

package process

import (
	"net"
	"syscall"
)

// withRawCalls returns c; see socket_linux.go.
func withRawCalls(c net.Conn) net.Conn { return c }

// limitUnacknowledged does nothing, because gRPC can configure plain connections itself.
func limitUnacknowledged(string, string, syscall.RawConn) error { return nil }

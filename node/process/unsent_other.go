//go:build !linux

package process

import "net"

// limitUnsent returns l. Only the Linux build limits the bytes that the kernel buffers for a slow client.
func limitUnsent(l net.Listener) net.Listener { return l }

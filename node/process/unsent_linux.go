package process

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// maxUnsent is how many bytes of a response the kernel may buffer in addition to those in flight.
const maxUnsent = 32 << 10

// limitUnsent returns a listener that sets TCP_NOTSENT_LOWAT on its connections. Without it, the kernel buffers megabytes
// for each client that does not read. A few hundred such clients would exhaust the kernel's TCP memory, and the kernel would drop
// the packets of all other connections.
func limitUnsent(l net.Listener) net.Listener { return unsentLimiter{l} }

// unsentLimiter sets TCP_NOTSENT_LOWAT on each accepted connection. Setting it once on the listener would not work: Go's
// listeners use Multipath TCP, and their connections do not inherit the option.
type unsentLimiter struct{ net.Listener }

// Accept implements net.Listener.
func (l unsentLimiter) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	socket, isReal := c.(syscall.Conn) // a simulated network has no sockets
	if !isReal {
		return c, err
	}

	// Errors are ignored: the connection is either already closed or still works, with larger buffers.
	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent) })
	}
	return c, nil
}

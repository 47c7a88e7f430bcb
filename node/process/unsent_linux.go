package process

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// maxUnsent is how many bytes of a response the kernel takes beyond those that are in flight.
const maxUnsent = 32 << 10

// limitUnsent returns a listener whose connections have TCP_NOTSENT_LOWAT. Without it, the kernel buffers megabytes for each client
// that does not read. A few hundred of them would use up its memory for TCP, and it would drop the packets of all others.
func limitUnsent(l net.Listener) net.Listener { return unsentLimiter{l} }

// unsentLimiter sets the option on each connection. They would not inherit it from Go's listeners, which use Multipath TCP.
type unsentLimiter struct{ net.Listener }

// Accept implements net.Listener.
func (l unsentLimiter) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	socket, isReal := c.(syscall.Conn) // a simulated network has no sockets
	if !isReal {
		return c, err
	}

	// A connection on which this fails is closed already, or works with larger buffers.
	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent) })
	}
	return c, nil
}

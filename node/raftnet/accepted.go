package raftnet

import (
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Anyone who reaches the port can connect. So connections are limited in number, duration, bytes and concurrent
// requests, until the other side has proved that it is a member.
const (
	// handshakeTime is the timeout of a TLS handshake, and maxHandshakes the maximum number at the same time.
	handshakeTime = 5 * time.Second
	maxHandshakes = 64
	// strangerTime is the maximum duration of a connection from a stranger, and maxStrangers the maximum number at the
	// same time.
	strangerTime = 10 * time.Second
	maxStrangers = 16
	// strangerBytes is the maximum number of bytes that are read from a stranger.
	strangerBytes = 64 << 10
)

// connLimit limits the number of connections in a stage, such as the handshake. A new connection beyond the limit
// closes the oldest one. So idle connections cannot block members, which pass within milliseconds.
type connLimit struct {
	limit int

	mu    sync.Mutex
	conns []io.Closer // oldest first
}

func (l *connLimit) add(c io.Closer) {
	l.mu.Lock()
	l.conns = append(l.conns, c)
	var oldest io.Closer
	if len(l.conns) > l.limit {
		oldest = l.conns[0]
	}
	l.mu.Unlock()

	if oldest != nil {
		l.remove(oldest)
		_ = oldest.Close()
	}
}

func (l *connLimit) remove(c io.Closer) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.conns, c); i >= 0 {
		l.conns = slices.Delete(l.conns, i, i+1)
	}
}

// acceptedConn is a connection that another program has opened. It has limits until that program is known as a member.
type acceptedConn struct {
	net.Conn
	raw   net.Conn // below TLS
	limit *connLimit
	end   *time.Timer

	left   int // bytes that a stranger can still send; only used by Read
	busy   atomic.Bool
	member chan struct{} // closed when the other side has proved that it is a member
	closed chan struct{}
	once   struct{ member, closed sync.Once }
}

func newAcceptedConn(conn, raw net.Conn, limit *connLimit) *acceptedConn {
	c := &acceptedConn{Conn: conn, raw: raw, limit: limit, left: strangerBytes, member: make(chan struct{}), closed: make(chan struct{})}
	c.end = time.AfterFunc(time.Hour, func() {
		if !c.isMember() {
			_ = c.Close()
		}
	})

	c.end.Reset(strangerTime) // not before c.end is set: Close uses it
	limit.add(c)
	return c
}

func (c *acceptedConn) isMember() bool {
	select {
	case <-c.member:
		return true
	default:
		return false
	}
}

// admit removes the limits for strangers.
func (c *acceptedConn) admit() {
	c.once.member.Do(func() {
		close(c.member)
		c.end.Stop()
		c.limit.remove(c)
	})
}

// Read implements net.Conn. When a stranger has sent its maximum number of bytes, Read waits until it is identified as
// a member. It does not fail, because a member may send megabytes before its first request is checked.
func (c *acceptedConn) Read(b []byte) (int, error) {
	if c.isMember() {
		return c.Conn.Read(b)
	}

	if c.left == 0 {
		select {
		case <-c.member:
			return c.Conn.Read(b)
		case <-c.closed:
			return 0, net.ErrClosed
		}
	}

	n, err := c.Conn.Read(b[:min(len(b), c.left)])
	c.left -= n
	return n, err
}

// Close implements net.Conn. It does not send TLS's close message, because that may have to wait for the other side.
func (c *acceptedConn) Close() error {
	c.once.closed.Do(func() {
		close(c.closed)
		c.end.Stop()
		c.limit.remove(c)
	})
	return c.raw.Close()
}

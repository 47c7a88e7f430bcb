package raftnet

import (
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Anyone who can reach the peer port can connect to it. These limits therefore apply until the remote end has
// authenticated as a cluster member. They cover the number of connections, their lifetime, bytes read and concurrent calls.
const (
	// handshakeTimeout bounds a TLS handshake, and maxHandshakes the number of concurrent handshakes.
	handshakeTimeout = 5 * time.Second
	maxHandshakes    = 64
	// unauthTimeout bounds the lifetime of an unauthenticated connection, and maxUnauthConns the number of such
	// connections.
	unauthTimeout  = 10 * time.Second
	maxUnauthConns = 16
	// maxUnauthBytes is the maximum number of bytes read from an unauthenticated connection.
	maxUnauthBytes = 64 << 10
)

// connLimit caps the number of connections in one stage, such as the TLS handshake. When the cap is exceeded, it evicts
// the oldest connection instead of rejecting the new one. Members pass each stage within milliseconds, so an attacker
// cannot lock them out by holding idle connections.
type connLimit struct {
	limit int

	mu    sync.Mutex
	conns []io.Closer // oldest first
}

// add tracks c, and closes the oldest connection if the limit is now exceeded.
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

// acceptedConn is an incoming connection. The limits on unauthenticated connections apply to it until admit is called.
type acceptedConn struct {
	net.Conn
	raw    net.Conn // the connection underneath TLS
	limit  *connLimit
	expiry *time.Timer // closes the connection after unauthTimeout

	budget     int           // bytes that may still be read before authentication; used only by Read
	callActive atomic.Bool   // an unauthenticated call is in progress
	admitted   chan struct{} // closed once the remote end has authenticated as a member
	closed     chan struct{} // closed by Close
	admitOnce  sync.Once
	closeOnce  sync.Once
}

func newAcceptedConn(conn, raw net.Conn, limit *connLimit) *acceptedConn {
	c := &acceptedConn{Conn: conn, raw: raw, limit: limit, budget: maxUnauthBytes, admitted: make(chan struct{}), closed: make(chan struct{})}

	// The callback reads c.expiry through Close, so the timer must not fire before that field is assigned. Start it with a
	// placeholder duration, and then reset it to the real timeout.
	c.expiry = time.AfterFunc(time.Hour, func() {
		if !c.isMember() {
			_ = c.Close()
		}
	})
	c.expiry.Reset(unauthTimeout)

	limit.add(c)
	return c
}

func (c *acceptedConn) isMember() bool {
	select {
	case <-c.admitted:
		return true
	default:
		return false
	}
}

// admit lifts the limits after the remote end has authenticated as a member.
func (c *acceptedConn) admit() {
	c.admitOnce.Do(func() {
		close(c.admitted)
		c.expiry.Stop()
		c.limit.remove(c)
	})
}

// Read implements net.Conn. Once the byte budget is used up, Read blocks until the connection is admitted or closed. It
// does not fail at that point, because a member may send megabytes before its first request has been authenticated.
func (c *acceptedConn) Read(b []byte) (int, error) {
	if c.isMember() {
		return c.Conn.Read(b)
	}

	if c.budget == 0 {
		select {
		case <-c.admitted:
			return c.Conn.Read(b)
		case <-c.closed:
			return 0, net.ErrClosed
		}
	}

	n, err := c.Conn.Read(b[:min(len(b), c.budget)])
	c.budget -= n
	return n, err
}

// Close implements net.Conn. It skips the TLS close_notify alert, because writing the alert can block on the remote end.
func (c *acceptedConn) Close() error {
	c.closeOnce.Do(func() {
		close(c.closed)
		c.expiry.Stop()
		c.limit.remove(c)
	})
	return c.raw.Close()
}

// Package memnet provides in-memory connections for tests. They work in testing/synctest bubbles.
//
// It wraps gRPC's bufconn, in which a cleared deadline can still fail a later read. The net/http server sets and clears a
// deadline after each request, so with plain bufconn it would occasionally close a healthy connection.
package memnet

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/test/bufconn"
)

// Listener accepts the connections that its DialContext makes.
type Listener struct{ inner *bufconn.Listener }

// Listen returns a Listener whose connections buffer size bytes in each direction.
func Listen(size int) *Listener { return &Listener{bufconn.Listen(size)} }

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) { return wrap(l.inner.Accept()) }

// Close implements net.Listener.
func (l *Listener) Close() error { return l.inner.Close() }

// Addr implements net.Listener.
func (l *Listener) Addr() net.Addr { return l.inner.Addr() }

// DialContext connects to the listener.
func (l *Listener) DialContext(ctx context.Context) (net.Conn, error) {
	return wrap(l.inner.DialContext(ctx))
}

func wrap(inner net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	return &conn{Conn: inner}, nil
}

type conn struct {
	net.Conn
	mu           sync.Mutex
	readDeadline time.Time
}

func (c *conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.readDeadline = t
	return c.Conn.SetReadDeadline(t)
}

func (c *conn) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if failure, ok := errors.AsType[net.Error](err); !ok || !failure.Timeout() || !c.renewDeadline() {
			return n, err
		}
	}
}

// renewDeadline clears a timeout that came from an earlier deadline. It returns false if the current deadline has passed.
func (c *conn) renewDeadline() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.readDeadline.IsZero() && !time.Now().Before(c.readDeadline) {
		return false
	}
	return c.Conn.SetReadDeadline(c.readDeadline) == nil
}

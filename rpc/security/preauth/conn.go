package preauth

import (
	"container/list"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// maxUnauthenticatedBytes is how many bytes an unauthenticated connection may send, including the TLS handshake. The allowance is
	// renewed whenever its last outstanding request completes.
	maxUnauthenticatedBytes = 64 << 10
	// trustTimeout is how long a connection that has sent maxUnauthenticatedBytes may wait for its credential to be checked.
	trustTimeout = 5 * time.Second
	// idleTimeout is how long an unauthenticated connection stays open after it was accepted, or after its last outstanding
	// request completed.
	idleTimeout = 2 * time.Minute
)

// Conn is a connection accepted by a Listener.
type Conn struct {
	net.Conn
	l             *Listener
	trusted       atomic.Bool
	readAllowance atomic.Int64  // bytes that may still be read while unauthenticated
	dequeued      chan struct{} // closed when the connection stops being unauthenticated: it is trusted or closed
	allowed       sleep.Wakeup  // wakes Read after Allow

	// Guarded by l.mu.
	from       *address      // nil if the address has no limits, or the connection is closed
	elem       *list.Element // position in l.unauthenticated; nil once the connection is trusted or closed
	lastActive time.Time     // when it was accepted, or its last request ended
	idleTimer  *time.Timer
	requests   int  // in progress
	served     bool // the connection has carried at least one request
}

// Trusted reports whether the limits for unauthenticated clients have been lifted.
func (c *Conn) Trusted() bool { return c.trusted.Load() }

// Trust lifts the limits for unauthenticated clients. The cost of the connection and of its in-flight requests is refunded
// to the address's rate limit.
func (c *Conn) Trust() {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()

	if c.elem != nil {
		c.trusted.Store(true)
		c.l.charge(c.from, -connectionCost-c.requests)
		c.dequeue()
	}
}

// Allow lets an unauthenticated client send the given number of additional bytes, until its outstanding requests complete. The caller
// must account for the memory that those bytes use.
func (c *Conn) Allow(bytes int64) {
	c.readAllowance.Add(bytes)
	c.allowed.Signal()
}

// Begin reports whether a request may start. An unauthenticated connection is subject to its address's rate limit, and may
// have at most maxInFlight requests in flight. If Begin returns true, the caller must call End.
func (c *Conn) Begin(maxInFlight int) bool {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()

	switch {
	case c.Trusted():
	case c.elem == nil:
		return false
	case c.requests >= maxInFlight:
		c.l.onReject("streams")
		return false
	case !c.l.charge(c.from, 1):
		c.l.onReject("rate")
		return false
	}

	c.requests++
	c.served = true
	return true
}

// End records that a request has completed.
func (c *Conn) End() {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()

	c.requests--
	if c.requests == 0 && c.elem != nil {
		c.lastActive = time.Now()
		c.l.unauthenticated.MoveToBack(c.elem)
		c.readAllowance.Store(maxUnauthenticatedBytes)
		c.idleTimer.Reset(idleTimeout)
	}
}

// Read implements net.Conn. After maxUnauthenticatedBytes it waits for Trust or Allow, because a client with a valid credential may send a
// large request before the server has looked at its headers.
func (c *Conn) Read(b []byte) (int, error) {
	for !c.Trusted() && c.readAllowance.Load() <= 0 {
		select {
		case <-c.allowed:
			continue
		case <-c.dequeued:
		case <-time.After(trustTimeout):
			c.timeOut("bytes")
		}

		if !c.Trusted() {
			return 0, net.ErrClosed
		}
	}

	if c.Trusted() {
		return c.Conn.Read(b)
	}

	n, err := c.Conn.Read(b[:min(len(b), int(c.readAllowance.Load()))])
	c.readAllowance.Add(-int64(n))
	return n, err
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()
	return c.close()
}

// timeOut closes the connection if it is still unauthenticated.
func (c *Conn) timeOut(reason string) {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()
	if c.elem != nil {
		c.evict(reason)
	}
}

// The methods below require l.mu to be held.

func (c *Conn) evict(reason string) {
	c.l.onReject(reason)
	_ = c.close()
}

func (c *Conn) close() error {
	if c.elem != nil {
		c.dequeue()
	}

	if a := c.from; a != nil {
		a.open--
		if a.open == 0 {
			delete(c.l.addresses, a.key)
		}
		c.from = nil
	}
	return c.Conn.Close()
}

// dequeue removes the connection from the lists of unauthenticated connections.
func (c *Conn) dequeue() {
	c.l.unauthenticated.Remove(c.elem)
	c.elem = nil
	c.idleTimer.Stop()
	close(c.dequeued)

	if c.from != nil {
		c.from.unauthenticated = slices.DeleteFunc(c.from.unauthenticated, func(x *Conn) bool { return x == c })
	}
}

package preauth

import (
	"container/list"
	"net"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// maxBytes is how much is read from a stranger until all its requests are answered. It includes the TLS handshake.
	maxBytes = 64 << 10
	// trustWait is how long a connection that has sent maxBytes may wait for its credential to be checked.
	trustWait = 5 * time.Second
	// maxInactive is how long a stranger may stay without all its requests being answered.
	maxInactive = 2 * time.Minute
)

// Conn is a connection of a Listener.
type Conn struct {
	net.Conn
	l       *Listener
	trusted atomic.Bool
	unread  atomic.Int64  // what is left of maxBytes
	settled chan struct{} // closed when a stranger is trusted or closed
	allowed chan struct{} // wakes Read after Allow

	// Guarded by l.mu.
	from     *address      // nil if the address has no limits, or the connection is closed
	place    *list.Element // nil unless this is an open connection of a stranger
	active   time.Time     // when it was accepted, or its last request ended
	idle     *time.Timer
	requests int // in progress
	served   bool
}

// Trusted reports whether the limits for strangers no longer apply.
func (c *Conn) Trusted() bool { return c.trusted.Load() }

// Trust ends the limits for strangers. The address gets back what the connection and its current requests have cost.
func (c *Conn) Trust() {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()

	if c.place != nil {
		c.trusted.Store(true)
		c.l.charge(c.from, -connectionCost-c.requests)
		c.settle()
	}
}

// Allow lets a stranger send more bytes until its requests are answered. The caller must account for their memory.
func (c *Conn) Allow(bytes int64) {
	c.unread.Add(bytes)
	select {
	case c.allowed <- struct{}{}:
	default:
	}
}

// Begin reports whether a request may start. A stranger may have the given number at a time. If so, End must follow.
func (c *Conn) Begin(concurrent int) bool {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()

	switch {
	case c.Trusted():
	case c.place == nil:
		return false
	case c.requests >= concurrent:
		c.l.refused("streams")
		return false
	case !c.l.charge(c.from, 1):
		c.l.refused("rate")
		return false
	}

	c.requests++
	c.served = true
	return true
}

// End is called when a request is answered.
func (c *Conn) End() {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()

	if c.requests--; c.requests == 0 && c.place != nil {
		c.active = time.Now()
		c.l.strangers.MoveToBack(c.place)
		c.unread.Store(maxBytes)
		c.idle.Reset(maxInactive)
	}
}

// Read implements net.Conn. After maxBytes it waits for Trust or Allow, because a client with a valid credential may send a
// large request before the server has looked at its headers.
func (c *Conn) Read(b []byte) (int, error) {
	for !c.Trusted() && c.unread.Load() <= 0 {
		select {
		case <-c.allowed:
			continue
		case <-c.settled:
		case <-time.After(trustWait):
			c.timeOut("bytes")
		}

		if !c.Trusted() {
			return 0, net.ErrClosed
		}
	}

	if c.Trusted() {
		return c.Conn.Read(b)
	}

	n, err := c.Conn.Read(b[:min(len(b), int(c.unread.Load()))])
	c.unread.Add(-int64(n))
	return n, err
}

// Close implements net.Conn.
func (c *Conn) Close() error {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()
	return c.close()
}

func (c *Conn) timeOut(reason string) {
	c.l.mu.Lock()
	defer c.l.mu.Unlock()
	if c.place != nil {
		c.expel(reason)
	}
}

// The callers of the following methods hold l.mu.

func (c *Conn) expel(reason string) {
	c.l.refused(reason)
	_ = c.close()
}

func (c *Conn) close() error {
	if c.place != nil {
		c.settle()
	}

	if a := c.from; a != nil {
		if a.open--; a.open == 0 {
			delete(c.l.addresses, a.key)
		}
		c.from = nil
	}
	return c.Conn.Close()
}

// settle gives up the place among the strangers.
func (c *Conn) settle() {
	c.l.strangers.Remove(c.place)
	c.place = nil
	c.idle.Stop()
	close(c.settled)

	if c.from != nil {
		c.from.strangers = slices.DeleteFunc(c.from.strangers, func(x *Conn) bool { return x == c })
	}
}

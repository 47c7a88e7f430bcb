package budget

import (
	"context"
	"io"
	"net/http"
	"slices"
	"time"
)

// Limiting the public pool protects clients with API keys, but a few idle sockets could still occupy the whole pool for
// minutes. So when the pool is full, a public request may evict others that are only waiting for their clients, much as a
// network switch drops packets from its longest queue.

const (
	// A request body is stalled if fewer than minProgressBytes bytes of it have arrived within stallTimeout.
	stallTimeout     = 500 * time.Millisecond
	minProgressBytes = 4 << 10

	// slowBodyTimeout is how long a body that is making progress is protected from eviction by accounts that use less memory. One part of
	// an upload normally takes less.
	slowBodyTimeout = 6 * time.Second
)

// clientState is the state of an evictable request. The budget's mutex guards it.
type clientState struct {
	interrupt context.CancelFunc
	// blocked is the number of response writes and Reservation.MarkIdle calls in progress.
	blocked int
	// busy is the number of Reservation.MarkBusy calls whose resume function has not been called yet.
	busy int
	// receiving is true while the body is being read, from the first read until EOF or an error.
	receiving bool
	// receivingSince is when the request began to read its body, or last resumed reading it after MarkBusy.
	receivingSince time.Time
	// progressAt is when the body last made progress, and received is the number of bytes since then.
	progressAt time.Time
	received   int
}

func (cl *clientState) isStalled(now time.Time) bool {
	return cl.receiving && cl.busy == 0 && now.Sub(cl.progressAt) >= stallTimeout
}

// isSlow reports whether a body has stalled, or has held its memory for slowBodyTimeout by trickling in.
func (cl *clientState) isSlow(now time.Time) bool {
	return cl.isStalled(now) || (cl.receiving && cl.busy == 0 && now.Sub(cl.receivingSince) >= slowBodyTimeout)
}

// resetTimers resets the stall and slowness timers.
func (cl *clientState) resetTimers() {
	cl.receivingSince = time.Now()
	cl.progressAt = cl.receivingSince
}

// fitOrEvict reports whether a reservation may grow by n bytes. For a public reservation, it evicts other requests if that is necessary
// and allowed. The caller must hold b.mu.
func (b *Budget) fitOrEvict(c *Reservation, n int64) bool {
	if c.evicted {
		return false
	}

	for !b.fits(c.share, n) {
		victim := b.victimFor(c, n)
		if victim == nil {
			return false
		}
		b.evict(victim)
	}
	return true
}

// retryEviction repeats fitOrEvict for a reservation that is still waiting.
func (b *Budget) retryEviction(w *waiter) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if slices.Contains(b.waiting, w) && b.fitOrEvict(w.reservation, w.bytes) {
		b.grantWaiters()
	}
}

// victimFor returns the reservation that c should evict to get n bytes, or nil. Among those it may evict, it picks the oldest
// reservation of the account with the highest usage.
func (b *Budget) victimFor(c *Reservation, n int64) *Reservation {
	if !c.share.account.Public {
		return nil
	}

	var victim *Reservation
	now := time.Now()
	for other := range b.evictable {
		if !c.mayEvict(other, n, now) {
			continue
		}
		if victim == nil || other.isEvictedBefore(victim) {
			victim = other
		}
	}
	return victim
}

// isEvictedBefore orders victims: reservations of the account with the highest usage first, and then the oldest reservation.
func (c *Reservation) isEvictedBefore(other *Reservation) bool {
	if c.share.used != other.share.used {
		return c.share.used > other.share.used
	}
	return c.id < other.id
}

// mayEvict reports whether c, which needs n more bytes, may evict other.
func (c *Reservation) mayEvict(other *Reservation, n int64, now time.Time) bool {
	switch {
	case other == c, !other.share.account.Public:
		return false
	case !other.client.receiving && other.client.blocked == 0:
		return false // the request is executing, so eviction would not free its memory promptly
	case other.share == c.share:
		return other.client.isStalled(now)
	case other.share.used >= c.share.used+n:
		// A body that is arriving quickly will soon free its memory anyway, and evicting it would only make the client
		// resend it.
		return other.client.blocked > 0 || other.client.isSlow(now)
	}

	// The other account does not use clearly more memory than c's. Its request may be evicted only if it has stalled and c's account uses
	// very little.
	return other.client.isStalled(now) && c.share.used <= guaranteedBytes
}

// evict interrupts a request. Its memory counts as free immediately, because its handler has nothing left to do but return.
func (b *Budget) evict(c *Reservation) {
	c.add(-c.held)
	c.addLongLived(-c.longLived)
	c.evicted = true
	delete(b.evictable, c)
	b.evicted++
	c.client.interrupt()

	// Fail the reservation's own waiting Reserve calls. Other waiters are not woken, so that the freed memory goes to the request
	// that caused the eviction.
	for i, w := range slices.Backward(b.waiting) {
		if w.reservation == c {
			b.removeWaiter(i)
			w.err = ErrFull
			close(w.done)
		}
	}
}

// Attach ties a reservation to its HTTP request, and returns the writer and request to pass to the handler. The request's context
// carries the reservation. The caller must call detach before returning to the HTTP server.
//
// While the reservation is public, the request can be evicted whenever it is waiting for its client. Its context is then canceled,
// and its reads and writes fail with ErrFull.
func (c *Reservation) Attach(w http.ResponseWriter, r *http.Request) (_ http.ResponseWriter, _ *http.Request, detach func()) {
	ctx := NewContext(r.Context(), c)
	if !c.Account().Public {
		return w, r.WithContext(ctx), func() {}
	}

	// The budget's mutex is held during an eviction, so the deadlines are set in another goroutine.
	ctx, cancel := context.WithCancel(ctx)
	evicted, interrupt := context.WithCancel(context.Background())
	interrupted := make(chan struct{})
	stop := context.AfterFunc(evicted, func() {
		defer close(interrupted)
		control := http.NewResponseController(w)
		_ = control.SetReadDeadline(time.Now()) // an error means that the connection has no deadlines
		_ = control.SetWriteDeadline(time.Now())
		cancel()
	})

	c.budget.mu.Lock()
	c.client = &clientState{interrupt: interrupt}
	c.budget.evictable[c] = struct{}{}
	c.budget.mu.Unlock()

	r = r.WithContext(ctx)
	if r.Body != nil && r.Body != http.NoBody {
		r.Body = evictableBody{r.Body, c}
	}
	return evictableWriter{w, c}, r, func() {
		if !stop() {
			<-interrupted
		}
		interrupt()
		cancel()
	}
}

// update calls f with the state of an evictable request. It returns ErrFull if the request was evicted.
func (c *Reservation) update(f func(*clientState)) error {
	if !c.lock() {
		return nil
	}
	defer c.budget.mu.Unlock()

	if c.evicted {
		return ErrFull
	}
	if c.client != nil {
		f(c.client)
	}
	return nil
}

// MarkIdle marks a long poll or a stream as waiting for its client until resume is called. A public request can be evicted meanwhile.
func (c *Reservation) MarkIdle() (resume func()) {
	// An evicted request finds out through its context.
	_ = c.update(func(cl *clientState) { cl.blocked++ })
	return func() { _ = c.update(func(cl *clientState) { cl.blocked-- }) }
}

// MarkBusy marks a request as waiting for the node, not for its client, while its body is only partly read. The mark lasts until resume
// is called. The body does not count as stalled meanwhile, because its client cannot send what the handler does not read.
func (c *Reservation) MarkBusy() (resume func()) {
	// An evicted request finds out on its next read.
	_ = c.update(func(cl *clientState) { cl.busy++ })
	return func() {
		_ = c.update(func(cl *clientState) {
			cl.busy--
			cl.resetTimers()
		})
	}
}

// evictableBody records the progress of a request body.
type evictableBody struct {
	io.ReadCloser
	reservation *Reservation
}

// Read implements io.Reader.
func (b evictableBody) Read(p []byte) (int, error) {
	err := b.reservation.update(func(cl *clientState) {
		if !cl.receiving {
			cl.receiving = true
			cl.resetTimers()
		}
	})
	if err != nil {
		return 0, err
	}

	n, readErr := b.ReadCloser.Read(p)
	err = b.reservation.update(func(cl *clientState) {
		cl.receiving = readErr == nil
		cl.received += n
		if cl.received >= minProgressBytes {
			cl.received = 0
			cl.progressAt = time.Now()
		}
	})
	if err != nil {
		return n, err
	}
	return n, readErr
}

// evictableWriter records when a response waits for its client.
type evictableWriter struct {
	http.ResponseWriter
	reservation *Reservation
}

// Write implements http.ResponseWriter.
func (w evictableWriter) Write(p []byte) (int, error) {
	if err := w.reservation.update(func(cl *clientState) { cl.blocked++ }); err != nil {
		return 0, err
	}
	defer w.reservation.update(func(cl *clientState) { cl.blocked-- }) //nolint:errcheck // the next write reports an eviction

	return w.ResponseWriter.Write(p)
}

// Unwrap is for http.ResponseController.
func (w evictableWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// Package timeskip lets a test skip time forward in a cluster that runs in its process. It implements holdfasttest's Advance.
//
// The nodes of such a cluster share one Clock. They add its offset wherever they read the time for data: shard time, and
// everything that is compared with shard time or stored. Timeouts, Raft, TLS and the detection of clock skew do not use it.
//
// A node gets its Clock from the context that starts it, and a client of the SDK from the context that dials it. Other modules cannot
// import this package, so they cannot provide one. All other nodes and clients have a nil Clock, which is valid: it shows the real time
// and tracks nothing.
package timeskip

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// MaxOffset limits the total time that a Clock skips.
const MaxOffset = 100 * 365 * 24 * time.Hour

// Clock is the real time plus an offset. It also tracks the background work that depends on the time, so that a test can wait for the
// effects of a skip. It is safe for concurrent use.
type Clock struct {
	offset atomic.Int64

	mu      sync.Mutex
	wakers  map[*func()]bool
	working map[*Work]bool
}

// New returns a Clock that shows the real time.
func New() *Clock { return &Clock{wakers: make(map[*func()]bool), working: make(map[*Work]bool)} }

type clockKey struct{}

// NewContext returns a context that carries c.
func NewContext(ctx context.Context, c *Clock) context.Context {
	if c == nil {
		return ctx
	}
	return context.WithValue(ctx, clockKey{}, c)
}

// FromContext returns the Clock of a context, or nil.
func FromContext(ctx context.Context) *Clock {
	c, _ := ctx.Value(clockKey{}).(*Clock)
	return c
}

// Offset returns the total time that has been skipped.
func (c *Clock) Offset() time.Duration {
	if c == nil {
		return 0
	}
	return time.Duration(c.offset.Load())
}

// Now returns the real time plus the offset.
func (c *Clock) Now() time.Time { return time.Now().Add(c.Offset()) }

// Skip moves the clock forward by d. It wakes nothing; see Settle.
func (c *Clock) Skip(d time.Duration) { c.offset.Add(int64(d)) }

// OnWake registers a function for Settle to call. It must make its component check the time again, and must either finish the work
// that is due or call Begin for it. It may still be called shortly after stop.
func (c *Clock) OnWake(wake func()) (stop func()) {
	if c == nil {
		return func() {}
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.wakers[&wake] = true
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.wakers, &wake)
	}
}

// Work is background work that Settle waits for. A nil Work is valid.
type Work struct {
	clock *Clock
	ended chan struct{}
}

// Begin records the start of background work. Work that causes more work must begin that before it ends.
func (c *Clock) Begin() *Work {
	if c == nil {
		return nil
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	w := &Work{clock: c, ended: make(chan struct{})}
	c.working[w] = true
	return w
}

// End records the end of the work. It reports whether this call ended it, and is safe to repeat.
func (w *Work) End() bool {
	if w == nil {
		return false
	}

	w.clock.mu.Lock()
	defer w.clock.mu.Unlock()

	if !w.clock.working[w] {
		return false
	}

	delete(w.clock.working, w)
	close(w.ended)
	return true
}

// maxRounds limits the length of a chain of work that Settle follows. Under constant load there may never be a moment without work.
const maxRounds = 64

// Settle wakes all components, and waits for their work and for the work that it causes. It fails only if ctx ends.
func (c *Clock) Settle(ctx context.Context) error {
	c.mu.Lock()
	wakers := slices.Collect(maps.Keys(c.wakers))
	c.mu.Unlock()

	for _, wake := range wakers {
		(*wake)()
	}

	for range maxRounds {
		c.mu.Lock()
		working := slices.Collect(maps.Keys(c.working))
		c.mu.Unlock()

		if len(working) == 0 {
			break
		}

		for _, w := range working {
			select {
			case <-w.ended:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	return nil
}

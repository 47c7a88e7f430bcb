package sleep

import (
	"context"
	"sync/atomic"
	"time"
)

// Coalescer lets concurrent callers share the runs of a function. Unlike with singleflight, a caller never relies on a run that began
// before its call, so the function can be a linearizable read. It is safe for concurrent use.
type Coalescer struct {
	pause     time.Duration
	running   chan struct{} // a semaphore with one slot, which guards succeeded
	started   atomic.Uint64 // the number of runs that have begun
	succeeded uint64        // the number of the last run without an error
}

// NewCoalescer returns a Coalescer. A caller that had to wait for another's run sleeps for pause before it starts the next one, so
// that more callers can share it. Calls that do not overlap are not delayed.
func NewCoalescer(pause time.Duration) *Coalescer {
	return &Coalescer{pause: pause, running: make(chan struct{}, 1)}
}

// Do returns nil once a run that began after the call has succeeded. If no other caller's run does, it runs f and returns its error.
// It returns the context's error if ctx ends while it waits.
func (c *Coalescer) Do(ctx context.Context, f func() error) error {
	earlier := c.started.Load()

	var pause time.Duration
	select {
	case c.running <- struct{}{}:
	default:
		pause = c.pause
		select {
		case c.running <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	defer func() { <-c.running }()

	if c.succeeded > earlier {
		return nil
	}
	if err := For(ctx, pause); err != nil {
		return err
	}

	run := c.started.Add(1)
	if err := f(); err != nil {
		return err
	}

	c.succeeded = run
	return nil
}

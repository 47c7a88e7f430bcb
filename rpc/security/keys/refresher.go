package keys

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// stepTimeout is how long a request waits for one step of its authentication.
const stepTimeout = 2 * time.Second

// refresher runs a function on demand, with a minimum pause between runs. As with singleflight, concurrent requests share one run, so
// unauthenticated clients cannot amplify the work.
type refresher struct {
	do          func(context.Context) error
	minInterval time.Duration // between the end of one round and the start of the next
	requested   sleep.Wakeup
	first       *refreshRound                // the first round after startup
	next        atomic.Pointer[refreshRound] // the round that new requests join
	lastStart   atomic.Pointer[time.Time]
}

// refreshRound is one run of a refresher.
type refreshRound struct {
	done chan struct{}
	err  error
}

func newRefresher(minInterval time.Duration, do func(context.Context) error) *refresher {
	f := &refresher{do: do, minInterval: minInterval, requested: sleep.NewWakeup(), first: &refreshRound{done: make(chan struct{})}}
	f.next.Store(f.first)
	return f
}

// run serves requests until ctx is done.
func (f *refresher) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.requested:
		}

		f.lastStart.Store(new(time.Now()))
		r := f.next.Swap(&refreshRound{done: make(chan struct{})})
		r.err = f.do(ctx)
		close(r.done)

		if sleep.For(ctx, f.minInterval) != nil {
			return
		}
	}
}

// request schedules a round and returns it. The round is guaranteed to start after the call.
func (f *refresher) request() *refreshRound {
	r := f.next.Load()
	f.requested.Signal()
	return r
}

// requestIfOlderThan requests a round, unless one has started within the last interval.
func (f *refresher) requestIfOlderThan(interval time.Duration) {
	if lastStart := f.lastStart.Load(); lastStart == nil || time.Since(*lastStart) >= interval {
		f.request()
	}
}

// wait reports whether the round succeeds within stepTimeout.
func (r *refreshRound) wait(ctx context.Context) bool { return await(ctx, r.done) && r.err == nil }

// refresh requests a round and reports whether it succeeds in time. The timeout is stepTimeout plus minInterval.
func (f *refresher) refresh(ctx context.Context) bool {
	r := f.request()
	return awaitFor(ctx, r.done, f.minInterval+stepTimeout) && r.err == nil
}

// await reports whether done is closed within stepTimeout.
func await(ctx context.Context, done <-chan struct{}) bool { return awaitFor(ctx, done, stepTimeout) }

func awaitFor(ctx context.Context, done <-chan struct{}, wait time.Duration) bool {
	select {
	case <-done:
		return true
	default:
	}

	select {
	case <-done:
		return true
	case <-ctx.Done():
	case <-time.After(wait):
	}
	return false
}

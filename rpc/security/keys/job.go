package keys

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// maxWait is how long a request waits for one step of its authentication.
const maxWait = 2 * time.Second

// job runs a function on demand, with a minimum pause between runs. As with singleflight, concurrent requests share one run, so
// unauthenticated clients cannot amplify the work.
type job struct {
	do     func(context.Context) error
	pause  time.Duration
	wanted chan struct{}
	first  *round
	next   atomic.Pointer[round]
	began  atomic.Pointer[time.Time]
}

// round is one run of a job.
type round struct {
	done chan struct{}
	err  error
}

func newJob(pause time.Duration, do func(context.Context) error) *job {
	j := &job{do: do, pause: pause, wanted: make(chan struct{}, 1), first: &round{done: make(chan struct{})}}
	j.next.Store(j.first)
	return j
}

// run serves requests until ctx is done.
func (j *job) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-j.wanted:
		}

		j.began.Store(new(time.Now()))
		r := j.next.Swap(&round{done: make(chan struct{})})
		r.err = j.do(ctx)
		close(r.done)

		if sleep.For(ctx, j.pause) != nil {
			return
		}
	}
}

// request schedules a round and returns it. The round is guaranteed to start after the call.
func (j *job) request() *round {
	r := j.next.Load()
	select {
	case j.wanted <- struct{}{}:
	default:
	}
	return r
}

// repeat requests a round, unless one has started within the last interval.
func (j *job) repeat(interval time.Duration) {
	if began := j.began.Load(); began == nil || time.Since(*began) >= interval {
		j.request()
	}
}

// wait reports whether the round succeeds in time.
func (r *round) wait(ctx context.Context) bool { return await(ctx, r.done) && r.err == nil }

// refresh requests a round and reports whether it succeeds in time. It also waits for the pause before the round.
func (j *job) refresh(ctx context.Context) bool {
	r := j.request()
	return awaitFor(ctx, r.done, j.pause+maxWait) && r.err == nil
}

// await reports whether done is closed within maxWait.
func await(ctx context.Context, done <-chan struct{}) bool { return awaitFor(ctx, done, maxWait) }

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

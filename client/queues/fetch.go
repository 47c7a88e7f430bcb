package queues

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// slotHoldTimeout is how long a pending lease request may hold concurrency slots that other queues could use.
	slotHoldTimeout = 500 * time.Millisecond
	maxErrorPause   = 2 * time.Second
	maxEmptyPause   = 100 * time.Millisecond
)

// fetch leases and starts the tasks of one queue until the worker stops. While the queue is empty or unavailable, it
// waits without holding slots.
func (r *run) fetch(queue string, slots *queueSlots) {
	request := LeaseRequest{Queue: queue, Types: r.types, Labels: r.cfg.Labels, WorkerID: r.cfg.ID, Duration: r.cfg.Lease}
	misses, failures := 0, 0 // consecutive rounds without tasks, and with an error
	for {
		var n int
		var err error
		if misses > 0 {
			err = r.q.Wait(r.leasing, request)
		}

		if errors.Is(err, conn.ErrExhausted) { // too many queues are waiting, so this one polls
			_ = sleep.For(r.leasing, time.Second+rand.N(time.Second))
			err = nil
		}

		if err == nil {
			n, err = r.lease(request, slots)
		}
		if misses++; n > 0 {
			misses = 0
		}

		switch {
		case r.leasing.Err() != nil:
			return
		case isNonRetryable(err):
			r.abort(fmt.Errorf("queue %q: %w", queue, err))
			return
		case err != nil:
			if failures++; failures == 2 { // a single error is normal when the leader changes
				r.cfg.Logger.Warn("cannot lease tasks, retrying", "queue", queue, "error", err)
			}
			_ = sleep.For(r.leasing, backoff(failures, maxErrorPause))
			continue
		case failures >= 2:
			r.cfg.Logger.Info("queue is available again", "queue", queue)
		case misses > 1: // other workers were faster
			_ = sleep.For(r.leasing, backoff(misses-2, maxEmptyPause))
		}
		failures = 0
	}
}

// lease reserves concurrency slots, requests that many tasks and starts them. It returns the number of tasks.
func (r *run) lease(request LeaseRequest, slots *queueSlots) (int, error) {
	request.Max = slots.reserve(r.leasing)
	if err := r.leasing.Err(); err != nil {
		return 0, err
	}

	yielded := make(chan struct{})
	late := time.AfterFunc(slotHoldTimeout, func() {
		slots.start(0)
		close(yielded)
	})

	asked := time.Now()

	// A stop does not cancel this call: the cluster may grant the leases anyway, and their expiry would use up attempts.
	tasks, err := r.q.Lease(r.reporting, request)
	if !late.Stop() {
		<-yielded
	}

	started := slots.start(len(tasks))
	for i, t := range tasks {
		r.work.Go(func() {
			defer slots.reported()
			var outcome error = postponed(0)
			if i < started {
				outcome = r.attempt(t, asked)
				slots.handled()
			}

			r.report(t, outcome)
		})
	}

	return len(tasks), err
}

// isNonRetryable reports whether retrying the call would fail with the same error.
func isNonRetryable(err error) bool {
	return errors.Is(err, conn.ErrInvalid) || errors.Is(err, conn.ErrClosed) || conn.Denied(err)
}

// backoff returns a jittered delay that doubles with n, up to limit.
func backoff(n int, limit time.Duration) time.Duration {
	d := min(10*time.Millisecond<<min(n, 10), limit)
	return d/2 + rand.N(d/2)
}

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
	maxErrorBackoff = 2 * time.Second
	maxEmptyBackoff = 100 * time.Millisecond
)

// fetch leases and starts the tasks of one queue until the worker stops. While the queue is empty or unavailable, it
// waits without holding slots.
func (r *run) fetch(queue string, slots *queueSlots) {
	emptyRounds, failures := 0, 0 // consecutive rounds that leased no task; consecutive rounds that failed
	for {
		var n int
		var err error
		if emptyRounds > 0 {
			err = r.service.Wait(r.leasingCtx, queue, r.leaseOptions(0))
		}

		if errors.Is(err, conn.ErrExhausted) { // the client has too many long polls, so fall back to periodic polling
			_ = sleep.For(r.leasingCtx, time.Second+rand.N(time.Second))
			err = nil
		}

		if err == nil {
			n, err = r.lease(queue, slots)
		}
		if emptyRounds++; n > 0 {
			emptyRounds = 0
		}

		switch {
		case r.leasingCtx.Err() != nil:
			return
		case isNonRetryable(err):
			r.abort(fmt.Errorf("queue %q: %w", queue, err))
			return
		case err != nil:
			if failures++; failures == 2 { // a single error is normal when the leader changes
				r.opts.Logger.Warn("cannot lease tasks, retrying", "queue", queue, "error", err)
			}
			_ = sleep.For(r.leasingCtx, backoff(failures, maxErrorBackoff))
			continue
		case failures >= 2:
			r.opts.Logger.Info("queue is available again", "queue", queue)
		case emptyRounds > 1: // other workers leased the tasks first
			_ = sleep.For(r.leasingCtx, backoff(emptyRounds-2, maxEmptyBackoff))
		}
		failures = 0
	}
}

// lease reserves concurrency slots, requests that many tasks and starts them. It returns the number of tasks.
func (r *run) lease(queue string, slots *queueSlots) (int, error) {
	reserved := slots.reserve(r.leasingCtx)
	if err := r.leasingCtx.Err(); err != nil {
		return 0, err
	}

	// If the request is slow, give up the reserved slots so that other queues can use them.
	slotsReleased := make(chan struct{})
	holdTimer := time.AfterFunc(slotHoldTimeout, func() {
		slots.start(0)
		close(slotsReleased)
	})

	requestedAt := time.Now()

	// Stopping the worker does not cancel this call: the cluster may grant the leases anyway, and each lease that expired unused
	// would cost its task an attempt.
	tasks, err := r.service.Lease(r.reportCtx, queue, r.leaseOptions(reserved))
	if !holdTimer.Stop() {
		<-slotsReleased
	}

	// Tasks for which there is no longer a free slot are released immediately.
	started := slots.start(len(tasks))
	for i, t := range tasks {
		r.wg.Go(func() {
			defer slots.outcomeReported()
			var outcome error = postponed(0)
			if i < started {
				outcome = r.attempt(t, requestedAt)
				slots.handlerReturned()
			}

			r.report(t, outcome)
		})
	}

	return len(tasks), err
}

// runOne runs the first ready task of the worker's queues and reports its outcome. It returns the task's id, or "" if no task is
// ready.
func (r *run) runOne(queues []string) (id string, _ error) {
	for _, queue := range queues {
		if err := r.leasingCtx.Err(); err != nil {
			return "", fmt.Errorf("%w: %w", conn.ErrUnavailable, err)
		}

		// As in lease, stopping the worker must not cancel the call.
		requestedAt := time.Now()
		tasks, err := r.service.Lease(r.reportCtx, queue, r.leaseOptions(1))
		if err != nil {
			return "", fmt.Errorf("queue %q: %w", queue, err)
		}

		if len(tasks) > 0 {
			t := tasks[0]
			r.report(t, r.attempt(t, requestedAt))
			return t.ID, nil
		}
	}
	return "", nil
}

// leaseOptions returns the options with which the worker asks for up to n tasks.
func (r *run) leaseOptions(n int) *LeaseOptions {
	return &LeaseOptions{Types: r.types, Labels: r.opts.Labels, WorkerID: r.opts.ID, Max: n, Duration: r.opts.Lease}
}

// isNonRetryable reports whether retrying the call would fail with the same error.
func isNonRetryable(err error) bool {
	return errors.Is(err, conn.ErrInvalid) || errors.Is(err, conn.ErrClosed) || conn.IsAuthError(err)
}

// backoff returns a jittered delay that doubles with n, up to limit.
func backoff(n int, limit time.Duration) time.Duration {
	return sleep.Backoff{Min: 10 * time.Millisecond, Max: limit, Jitter: 0.5}.Delay(n)
}

package queues

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// timeoutMargin is how long before the task's timeout the handler's context is cancelled. The lease is then still valid, so
	// the failure can be reported and the backoff applies.
	timeoutMargin        = 100 * time.Millisecond
	minHeartbeatInterval = 50 * time.Millisecond
	// A handler that keeps running after its context is done is logged after overdueTimeout, and is considered hung after hungTimeout.
	overdueTimeout, hungTimeout = 10 * time.Second, time.Minute
)

// attempt runs the handler of a task and keeps its lease alive. It returns nil if the task should be completed, a postponed error
// if it should be released, and otherwise the failure.
//
// The lease and the timeout are measured on the monotonic clock from the moment the lease was requested. They therefore expire in the
// worker before they expire in the cluster, regardless of clock skew.
func (r *run) attempt(t *Task, requestedAt time.Time) error {
	ctx, cancel := context.WithCancelCause(r.handlerCtx)
	defer cancel(nil)
	if t.TimeoutLeft > 0 {
		var stop context.CancelFunc
		ctx, stop = context.WithDeadline(ctx, requestedAt.Add(t.TimeoutLeft-timeoutMargin))
		defer stop()
	}

	// Release the task without running it if the worker is stopping or the task's time has already run out.
	expiry := requestedAt.Add(t.LeaseLeft)
	if r.leasingCtx.Err() != nil || ctx.Err() != nil || time.Until(expiry) <= 0 {
		return postponed(0)
	}

	// Run at most one handler per task. Otherwise the redeliveries of one hung task would fill all concurrency slots.
	overdue := new(atomic.Bool)
	if earlierOverdue, busy := r.running.LoadOrStore(t.ID, overdue); busy {
		if earlierOverdue.(*atomic.Bool).Load() {
			return errStillRunning
		}
		return postponed(time.Second)
	}
	defer r.running.Delete(t.ID)

	heartbeatCtx, stopHeartbeat := context.WithCancel(r.awaitCtx)
	defer stopHeartbeat()
	r.wg.Go(func() { cancel(r.heartbeat(heartbeatCtx, t, expiry)) })

	taskCopy := *t // the handler may change its copy
	done := make(chan error, 1)
	go r.invoke(ctx, &taskCopy, done)
	returned, err := r.await(ctx, t, done, overdue)
	if !returned {
		r.abandoned.Add(1)
		return postponed(0)
	}

	switch cause := context.Cause(ctx); {
	case err == nil: // report success even after cancellation: the cluster may still accept it
		t.Result, t.FollowUps = taskCopy.Result, withTraceContext(taskCopy.FollowUps, taskCopy.TraceContext)
	case errors.Is(cause, context.DeadlineExceeded):
		return fmt.Errorf("timeout of %v: %w", t.Timeout, err)
	case cause != nil && !isExplicitOutcome(err):
		return postponed(0)
	}
	return err
}

var errStillRunning = errors.New("an earlier attempt ignores its context, and is still running in this worker")

// await waits for the handler's result, unless the worker stops first. It logs a handler that keeps running after ctx
// is done, and stops the worker once all handlers are hung.
func (r *run) await(ctx context.Context, t *Task, done <-chan error, overdue *atomic.Bool) (returned bool, _ error) {
	ctxDone := ctx.Done()
	var overdueTimer, hungTimer <-chan time.Time
	for {
		select {
		case err := <-done:
			if overdue.Load() && hungTimer == nil {
				r.hung.Add(-1)
			}
			return true, err
		case <-r.awaitCtx.Done():
			return false, nil
		case <-ctxDone:
			ctxDone, overdueTimer, hungTimer = nil, time.After(overdueTimeout), time.After(hungTimeout)
		case <-overdueTimer:
			overdue.Store(true)
			r.opts.Logger.Error("handler ignores its context and still holds a slot", "queue", t.Queue, "type", t.Type, "task", t.ID)
		case <-hungTimer:
			if hungTimer = nil; r.hung.Add(1) == int64(r.opts.Concurrency) {
				r.abort(fmt.Errorf("%w, because all its handlers ignore their context", ErrStopped))
			}
		}
	}
}

// isExplicitOutcome reports whether a handler's error came from Permanent, RetryAfter or Postpone.
func isExplicitOutcome(err error) bool {
	return errors.As(err, new(*failure)) || errors.As(err, new(postponed))
}

// withTraceContext returns tasks with every missing TraceContext set to trace. It does not modify its argument.
func withTraceContext(tasks []NewTask, trace map[string]string) []NewTask {
	if trace == nil {
		return tasks
	}

	tasks = slices.Clone(tasks)
	for i := range tasks {
		if tasks[i].Options.TraceContext == nil {
			tasks[i].Options.TraceContext = trace
		}
	}
	return tasks
}

var errGoexit = errors.New("the handler called runtime.Goexit")

// invoke calls the handler and sends its error to done, even if the handler panics or calls runtime.Goexit.
func (r *run) invoke(ctx context.Context, t *Task, done chan<- error) {
	err := errGoexit
	defer func() {
		if v := recover(); v != nil {
			stack := string(debug.Stack())
			r.opts.Logger.Error("handler panicked", "queue", t.Queue, "type", t.Type, "task", t.ID, "stack", stack)
			err = fmt.Errorf("panic: %v\n\n%s", v, stack)
		}
		done <- err
	}()
	err = r.handler(ctx, t)
	isExplicitOutcome(err) // called only to unwrap err under the recover above, because a typed nil error may panic
}

// heartbeat renews a lease until ctx ends. It returns ErrCancelled or ErrLeaseLost if the handler must stop.
func (r *run) heartbeat(ctx context.Context, t *Task, expiry time.Time) error {
	for ctx.Err() == nil {
		if time.Until(expiry) <= 0 {
			return ErrLeaseLost
		}

		leaseCtx, cancel := context.WithDeadline(ctx, expiry)
		var err error

		if sleep.For(leaseCtx, max(time.Until(expiry)/3, minHeartbeatInterval)) == nil {
			requestedAt := time.Now()
			var remaining time.Duration
			if remaining, err = r.service.Extend(leaseCtx, t, nil); err == nil {
				expiry = requestedAt.Add(remaining)
			}
		}

		cancel()
		if errors.Is(err, ErrCancelled) || errors.Is(err, ErrLeaseLost) {
			return err
		}
	}

	return nil
}

// report sends the outcome of an attempt to the cluster. It retries until the cluster responds: the cluster extends leases during an
// outage, so a late report can still be accepted.
func (r *run) report(t *Task, outcome error) {
	for failures := 0; ; failures++ {
		err := r.sendOutcome(t, outcome)
		released := errors.As(outcome, new(postponed))

		switch {
		case err == nil:
			return
		case errors.Is(err, ErrLeaseLost):
			r.opts.Logger.Warn("task was cancelled or its lease was lost", "queue", t.Queue, "type", t.Type, "task", t.ID)
			if !released {
				_, _ = r.service.Release(r.reportCtx, t, nil) // unblocks a cancelled task's FIFO group without waiting for lease expiry
			}
			return
		case outcome == nil && (errors.Is(err, conn.ErrInvalid) || errors.Is(err, conn.ErrPermission)):
			// Another attempt would repeat the work and be rejected again.
			outcome = Permanent(fmt.Errorf("the handler succeeded, but its result or follow-ups were rejected: %w", err))
		case errors.Is(err, conn.ErrInvalid) && failures == 0:
			outcome = fmt.Errorf("the handler's delay was rejected: %w; it returned: %s", err, fmt.Sprint(outcome))
		case isNonRetryable(err) || sleep.For(r.reportCtx, backoff(failures, maxErrorBackoff)) != nil:
			r.opts.Logger.Error("cannot report the outcome of a task; it may run again", "queue", t.Queue, "type", t.Type, "task", t.ID, "error", err)
			return
		}
	}
}

// sendOutcome makes one call to complete, release or fail a task, depending on outcome.
func (r *run) sendOutcome(t *Task, outcome error) error {
	if outcome == nil {
		_, err := r.service.Complete(r.reportCtx, t)
		return err
	}

	if delay, ok := errors.AsType[postponed](outcome); ok {
		_, err := r.service.Release(r.reportCtx, t, &ReleaseOptions{Delay: time.Duration(delay)})
		return err
	}

	o, err := r.service.Fail(r.reportCtx, t, outcome)
	if err == nil {
		r.opts.Logger.Warn("task failed", "queue", t.Queue, "type", t.Type, "task", t.ID, "attempt", t.Attempt, "state", string(o.State))
	}
	return err
}

package queues

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// LeaseOptions selects the tasks to lease.
type LeaseOptions struct {
	// Types selects tasks by type. Empty means all.
	Types []string
	// Labels describe the worker. A task is leased only if these labels satisfy its EnqueueOptions.Requires.
	Labels map[string]string
	// WorkerID appears in the timelines of the tasks.
	WorkerID string
	// Max is the maximum number of tasks, at most 1,000. The default is 1.
	Max int
	// Duration is the length of the leases, from 1 second to 24 hours. The default is 30 seconds.
	Duration time.Duration
}

func leaseRequest(queue string, opts *LeaseOptions) *queuespb.LeaseRequest {
	o := orZero(opts)
	return &queuespb.LeaseRequest{
		Queue:        queue,
		Types:        o.Types,
		Labels:       o.Labels,
		WorkerId:     o.WorkerID,
		Max:          nilIfZero(clampUint32(o.Max)),
		LeaseSeconds: nilIfZero(o.Duration.Seconds()),
	}
}

// Lease leases ready tasks of a queue, highest priority first. If there are none, it returns immediately; see [Service.Wait]. End
// each lease with Complete, Fail or Release. Most applications use a [Worker] instead.
func (s *Service) Lease(ctx context.Context, queue string, opts *LeaseOptions) ([]*Task, error) {
	var resp queuespb.LeaseResponse
	if err := s.callShard(ctx, s.c.ShardOf(queue), queuespb.FrameLease, leaseRequest(queue, opts), &resp); err != nil {
		return nil, err
	}
	return convertAll(resp.Tasks, taskOf), nil
}

const (
	longPollTimeout = 50 * time.Second
	minPollInterval = 250 * time.Millisecond // avoids a busy loop against a node that is shutting down
	maxErrorBytes   = 4096
)

// Wait blocks until Lease would find a task, or ctx ends. Another worker may take the task first. If the leader of the
// queue's shard fails, the error is a client.ErrUnavailable. With more than 200 concurrent Wait calls, the error is a
// client.ErrExhausted.
func (s *Service) Wait(ctx context.Context, queue string, opts *LeaseOptions) error {
	req := leaseRequest(queue, opts)
	req.WaitSeconds = longPollTimeout.Seconds()

	for {
		var resp *queuespb.WaitResponse
		start := time.Now()
		shard := s.c.ShardOf(queue)
		_, lastSlot, _ := s.c.SlotsOf(shard)

		err := s.c.LongPoll(ctx, shard, longPollTimeout, func(ctx context.Context, node grpc.ClientConnInterface) (err error) {
			resp, err = queuespb.NewTasksClient(node).Wait(ctx, req)
			return err
		})
		if _, newLastSlot, _ := s.c.SlotsOf(shard); newLastSlot != lastSlot && errors.Is(err, conn.ErrUnavailable) { // the shard has split
			continue
		}
		if err != nil || len(resp.Queues) > 0 {
			return err
		}
		_ = sleep.For(ctx, minPollInterval-time.Since(start))
	}
}

// Complete finishes a leased task, stores t.Result and enqueues t.FollowUps, all atomically. It is safe to call it again
// after a client.ErrOutcomeUnknown. Like Fail, Extend and Release, it identifies the lease by t.ID and t.LeaseToken, and
// returns ErrLeaseLost if the lease has ended.
func (s *Service) Complete(ctx context.Context, t *Task) (Outcome, error) {
	size := len(t.Result)
	if size > sizes.MaxPayload {
		return Outcome{}, fmt.Errorf("%w: the result has %d bytes, at most %d are allowed", conn.ErrInvalid, size, sizes.MaxPayload)
	}

	for i := range t.FollowUps {
		size += len(t.FollowUps[i].Payload)
	}

	if size > sizes.MaxTasks { // checked here because the transport would report its own, different limit
		return Outcome{}, fmt.Errorf("%w: result and follow-ups have %d bytes, at most %d are allowed", conn.ErrInvalid, size, sizes.MaxTasks)
	}

	return s.changeTask(ctx, queuespb.FrameComplete, &queuespb.CompleteRequest{
		TaskId:     t.ID,
		LeaseToken: t.LeaseToken,
		Result:     t.Result,
		FollowUps:  convertAll(t.FollowUps, NewTask.proto),
	})
}

// Fail reports that a leased task has failed, which uses up one attempt. The task is retried after its backoff, or dead-lettered if
// no attempt is left. To change that, wrap cause with Permanent or RetryAfter.
func (s *Service) Fail(ctx context.Context, t *Task, cause error) (Outcome, error) {
	text := fmt.Sprint(cause) // unlike cause.Error, this survives nil pointers
	req := &queuespb.FailRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Error: strings.ToValidUTF8(text[:min(len(text), maxErrorBytes)], "?")}
	if f, ok := errors.AsType[*failure](cause); ok {
		req.Permanent, req.RetryAfter = f.permanent, optional(f.delay, time.Duration.Seconds)
	}
	return s.changeTask(ctx, queuespb.FrameFail, req)
}

// ExtendOptions has the optional arguments of [Service.Extend].
type ExtendOptions struct {
	// Duration is the new length of the lease, counted from now. The default is the length with which the lease was granted.
	Duration time.Duration
}

// Extend renews a lease. It returns the time remaining, which is less than requested if the task's timeout comes first. After
// [ErrCancelled], stop the work and call Release.
func (s *Service) Extend(ctx context.Context, t *Task, opts *ExtendOptions) (left time.Duration, err error) {
	req := &queuespb.ExtendRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, LeaseSeconds: nilIfZero(orZero(opts).Duration.Seconds())}
	var resp queuespb.ExtendResponse
	err = s.callForTask(ctx, queuespb.FrameExtend, req, &resp)
	if resp.Cancelled {
		err = ErrCancelled
	}
	return conn.Seconds(resp.LeaseSeconds), err
}

// ReportProgress records the progress of a leased task, from 0 to 100 percent, with a note of up to 512 bytes. A handler may call
// it. Each call is a write to the cluster, so report at most about once per second.
func (s *Service) ReportProgress(ctx context.Context, t *Task, percent float64, note string) error {
	_, err := s.changeTask(ctx, queuespb.FrameProgress, &queuespb.ProgressRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Percent: &percent, Note: note})
	return err
}

// ReleaseOptions has the optional arguments of [Service.Release].
type ReleaseOptions struct {
	// Delay postpones the task. By default, it is due again at once.
	Delay time.Duration
}

// Release returns a leased task to its queue without using up an attempt.
func (s *Service) Release(ctx context.Context, t *Task, opts *ReleaseOptions) (Outcome, error) {
	req := &queuespb.ReleaseRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Delay: orZero(opts).Delay.Seconds()}
	return s.changeTask(ctx, queuespb.FrameRelease, req)
}

// Permanent marks an error as non-retryable. The task is dead-lettered immediately.
func Permanent(err error) error { return &failure{err: err, permanent: true} }

// RetryAfter wraps err so that the task is retried after d instead of its normal backoff. The failure still uses up an attempt.
func RetryAfter(err error, d time.Duration) error { return &failure{err: err, delay: new(max(d, 0))} }

// failure is a handler's error with the retry instructions from Permanent or RetryAfter.
type failure struct {
	err       error
	permanent bool
	delay     *time.Duration
}

func (f *failure) Error() string { return fmt.Sprint(f.err) }
func (f *failure) Unwrap() error { return f.err }

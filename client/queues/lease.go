package queues

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// LeaseRequest asks for tasks of one queue. Only Queue is required.
type LeaseRequest struct {
	Queue string
	// Types selects tasks by type. Empty means all.
	Types []string
	// Labels describe the worker. A task is leased only if these labels satisfy its NewTask.Requires.
	Labels   map[string]string
	WorkerID string
	// Max is the maximum number of tasks, at most 1,000. The default is 1.
	Max int
	// Duration is the length of the leases, from 1 second to 24 hours. The default is 30 seconds.
	Duration time.Duration
}

func (l *LeaseRequest) proto() *pb.LeaseRequest {
	return &pb.LeaseRequest{Queue: l.Queue, Types: l.Types, Labels: l.Labels, WorkerId: l.WorkerID, Max: nilIfZero(clampUint32(l.Max)), LeaseSeconds: nilIfZero(l.Duration.Seconds())}
}

// Lease leases ready tasks, highest priority first. If there are none, it returns immediately; see Wait. End each lease with
// Complete, Fail or Release. Most applications use a Worker instead.
func (q *Queues) Lease(ctx context.Context, l LeaseRequest) ([]*Task, error) {
	var resp pb.LeaseResponse
	if err := q.callShard(ctx, q.c.ShardOf(l.Queue), pb.FrameLease, l.proto(), &resp); err != nil {
		return nil, err
	}
	return tasksOf(resp.Tasks), nil
}

const (
	longPollTimeout = 50 * time.Second
	minPollInterval = 250 * time.Millisecond // avoids a busy loop against a node that is shutting down
	maxPayloadBytes = 200_000
	maxErrorBytes   = 4096
)

// Wait blocks until Lease would find a task, or ctx ends. Another worker may take the task first. If the leader of the
// queue's shard fails, the error is a client.ErrUnavailable. With more than 200 concurrent Wait calls, the error is a
// client.ErrExhausted.
func (q *Queues) Wait(ctx context.Context, l LeaseRequest) error {
	req := l.proto()
	req.WaitSeconds = longPollTimeout.Seconds()

	for {
		var resp *pb.WaitResponse
		start := time.Now()
		shard := q.c.ShardOf(l.Queue)
		_, lastSlot, _ := q.c.SlotsOf(shard)

		err := q.c.LongPoll(ctx, shard, longPollTimeout, func(ctx context.Context, node grpc.ClientConnInterface) (err error) {
			resp, err = pb.NewTasksClient(node).Wait(ctx, req)
			return err
		})
		if _, newLastSlot, _ := q.c.SlotsOf(shard); newLastSlot != lastSlot && errors.Is(err, conn.ErrUnavailable) { // the shard has split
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
func (q *Queues) Complete(ctx context.Context, t *Task) (Outcome, error) {
	size := len(t.Result)
	for i := range t.FollowUps {
		size += len(t.FollowUps[i].Payload)
	}

	if size > maxPayloadBytes { // checked here because the transport would report its own, different limit
		return Outcome{}, fmt.Errorf("%w: result and follow-ups have %d bytes, at most %d are allowed", conn.ErrInvalid, size, maxPayloadBytes)
	}
	return q.changeTask(ctx, pb.FrameComplete, &pb.CompleteRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Result: t.Result, FollowUps: tasksToProto(t.FollowUps)})
}

// Fail reports that a leased task has failed, which uses up one attempt. The task is retried after its backoff, or dead-lettered if
// no attempt is left. To change that, wrap cause with Permanent or RetryAfter.
func (q *Queues) Fail(ctx context.Context, t *Task, cause error) (Outcome, error) {
	text := fmt.Sprint(cause) // unlike cause.Error, this survives nil pointers
	req := &pb.FailRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Error: strings.ToValidUTF8(text[:min(len(text), maxErrorBytes)], "?")}
	if f, ok := errors.AsType[*failure](cause); ok {
		req.Permanent, req.RetryAfter = f.permanent, optional(f.delay, time.Duration.Seconds)
	}
	return q.changeTask(ctx, pb.FrameFail, req)
}

// Extend renews a lease for d from now, or for its original duration if d is 0. It returns the time remaining, which is less than
// requested if the task's timeout comes first. After ErrCancelled, stop the work and call Release.
func (q *Queues) Extend(ctx context.Context, t *Task, d time.Duration) (left time.Duration, err error) {
	var resp pb.ExtendResponse
	err = q.callForTask(ctx, pb.FrameExtend, &pb.ExtendRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, LeaseSeconds: nilIfZero(d.Seconds())}, &resp)
	if resp.Cancelled {
		err = ErrCancelled
	}
	return fromSeconds(resp.LeaseSeconds), err
}

// ReportProgress records the progress of a leased task, from 0 to 100 percent, with a note of up to 512 bytes. A handler may call
// it. Each call is a write to the cluster, so report at most about once per second.
func (q *Queues) ReportProgress(ctx context.Context, t *Task, percent float64, note string) error {
	_, err := q.changeTask(ctx, pb.FrameProgress, &pb.ProgressRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Percent: &percent, Note: note})
	return err
}

// Release returns a leased task to its queue without using up an attempt. The task is due again after delay.
func (q *Queues) Release(ctx context.Context, t *Task, delay time.Duration) (Outcome, error) {
	return q.changeTask(ctx, pb.FrameRelease, &pb.ReleaseRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Delay: delay.Seconds()})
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

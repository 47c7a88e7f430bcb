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
	// Labels are compared with NewTask.Requires.
	Labels   map[string]string
	WorkerID string
	// Max is the number of tasks, at most 1,000. The default is 1.
	Max int
	// Duration is the length of the leases, from 1 second to 24 hours. The default is 30 seconds.
	Duration time.Duration
}

func (l *LeaseRequest) proto() *pb.LeaseRequest {
	return &pb.LeaseRequest{Queue: l.Queue, Types: l.Types, Labels: l.Labels, WorkerId: l.WorkerID, Max: unlessZero(count(l.Max)), LeaseSeconds: unlessZero(l.Duration.Seconds())}
}

// Lease leases ready tasks, highest priority first. If there are none, it returns immediately; see Wait. End each lease with
// Complete, Fail or Release. Most applications use a Worker instead.
func (q *Queues) Lease(ctx context.Context, l LeaseRequest) ([]*Task, error) {
	var r pb.LeaseResponse
	if err := q.onShard(ctx, q.c.ShardOf(l.Queue), pb.FrameLease, l.proto(), &r); err != nil {
		return nil, err
	}
	return tasksOf(r.Tasks), nil
}

const (
	longPoll      = 50 * time.Second
	minPoll       = 250 * time.Millisecond // a node that is shutting down responds immediately
	maxPayload    = 200_000
	maxErrorBytes = 4096
)

// Wait blocks until Lease would find a task, or ctx ends. Another worker may take the task first. If the leader of the
// queue's shard fails, the error is a client.ErrUnavailable. Beyond 200 concurrent calls, it is a client.ErrExhausted.
func (q *Queues) Wait(ctx context.Context, l LeaseRequest) error {
	request := l.proto()
	request.WaitSeconds = longPoll.Seconds()

	for {
		var r *pb.WaitResponse
		begun := time.Now()
		shard := q.c.ShardOf(l.Queue)
		_, last, _ := q.c.SlotsOf(shard)

		err := q.c.LongPoll(ctx, shard, longPoll, func(ctx context.Context, node grpc.ClientConnInterface) (err error) {
			r, err = pb.NewTasksClient(node).Wait(ctx, request)
			return err
		})
		if _, now, _ := q.c.SlotsOf(shard); now != last && errors.Is(err, conn.ErrUnavailable) { // the shard has split
			continue
		}
		if err != nil || len(r.Queues) > 0 {
			return err
		}
		_ = sleep.For(ctx, minPoll-time.Since(begun))
	}
}

// Complete finishes a leased task, stores t.Result and enqueues t.FollowUps, all in one step. It is safe to call it again
// after a client.ErrOutcomeUnknown. Like Fail, Extend and Release, it identifies the lease by t.ID and t.LeaseToken, and
// returns ErrLeaseLost if the lease has ended.
func (q *Queues) Complete(ctx context.Context, t *Task) (Outcome, error) {
	size := len(t.Result)
	for i := range t.FollowUps {
		size += len(t.FollowUps[i].Payload)
	}

	if size > maxPayload { // the transport's error would name another limit
		return Outcome{}, fmt.Errorf("%w: result and follow-ups have %d bytes, at most %d are allowed", conn.ErrInvalid, size, maxPayload)
	}
	return q.change(ctx, pb.FrameComplete, &pb.CompleteRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Result: t.Result, FollowUps: protos(t.FollowUps)})
}

// Fail uses up an attempt of a leased task. The task is retried after its backoff, or is dead if no attempt is left. To
// change that, wrap cause with Permanent or RetryAfter.
func (q *Queues) Fail(ctx context.Context, t *Task, cause error) (Outcome, error) {
	text := fmt.Sprint(cause) // unlike cause.Error, this survives nil pointers
	request := &pb.FailRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Error: strings.ToValidUTF8(text[:min(len(text), maxErrorBytes)], "?")}
	if f, ok := errors.AsType[*failure](cause); ok {
		request.Permanent, request.RetryAfter = f.permanent, optional(f.after, time.Duration.Seconds)
	}
	return q.change(ctx, pb.FrameFail, request)
}

// Extend renews a lease for d from now, or for its original duration if d is 0. It returns the time remaining, which is less than
// requested if the task's timeout comes first. After ErrCancelled, stop the work and call Release.
func (q *Queues) Extend(ctx context.Context, t *Task, d time.Duration) (left time.Duration, err error) {
	var r pb.ExtendResponse
	err = q.onTask(ctx, pb.FrameExtend, &pb.ExtendRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, LeaseSeconds: unlessZero(d.Seconds())}, &r)
	if r.Cancelled {
		err = ErrCancelled
	}
	return duration(r.LeaseSeconds), err
}

// ReportProgress records the progress of a leased task, from 0 to 100 percent, with a note of up to 512 bytes. A handler may call
// it. Each call is a write to the cluster, so report at most about once per second.
func (q *Queues) ReportProgress(ctx context.Context, t *Task, percent float64, note string) error {
	_, err := q.change(ctx, pb.FrameProgress, &pb.ProgressRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Percent: &percent, Note: note})
	return err
}

// Release returns a leased task to its queue without using up an attempt. The task is due again after delay.
func (q *Queues) Release(ctx context.Context, t *Task, delay time.Duration) (Outcome, error) {
	return q.change(ctx, pb.FrameRelease, &pb.ReleaseRequest{TaskId: t.ID, LeaseToken: t.LeaseToken, Delay: delay.Seconds()})
}

// Permanent marks an error as non-retryable. The task is dead-lettered immediately.
func Permanent(err error) error { return &failure{err: err, permanent: true} }

// RetryAfter marks an error after which the task waits for d instead of its backoff. It uses up an attempt.
func RetryAfter(err error, d time.Duration) error { return &failure{err: err, after: new(max(d, 0))} }

type failure struct {
	err       error
	permanent bool
	after     *time.Duration
}

func (f *failure) Error() string { return fmt.Sprint(f.err) }
func (f *failure) Unwrap() error { return f.err }

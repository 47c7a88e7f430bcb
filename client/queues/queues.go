// Package queues enqueues, runs and inspects background tasks. To use it, call client.Client.Queues.
//
// Delivery is at least once: a task can run again, for example if its worker crashes, but only one run can complete it.
package queues

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Errors are wrapped, so compare them with errors.Is. Both of these errors also match client.ErrConflict.
var (
	// ErrLeaseLost means that the worker's lease on the task is no longer valid. Another worker may have leased the task since.
	ErrLeaseLost = fmt.Errorf("%w: the lease was lost", conn.ErrConflict)
	// ErrDuplicate means that another task in the queue already has the same NewTask.UniqueKey. The error is a *DuplicateError.
	ErrDuplicate = fmt.Errorf("%w: the unique key is taken", conn.ErrConflict)
)

// ErrCancelled means that a task was cancelled while it was running.
var ErrCancelled = errors.New("holdfast: the task was cancelled")

// DuplicateError is an ErrDuplicate with the id of the task that holds the unique key. Holder is empty if the client may not
// read the queue.
type DuplicateError struct{ Holder string }

func (e *DuplicateError) Error() string {
	if e.Holder == "" {
		return ErrDuplicate.Error()
	}
	return ErrDuplicate.Error() + " by task " + e.Holder
}

func (e *DuplicateError) Unwrap() error { return ErrDuplicate }

// Queues is the API of the task queues of a cluster. It is safe for concurrent use.
type Queues struct{ c *conn.Conn }

// New is used by package client. Applications call client.Client.Queues.
func New(c *conn.Conn) *Queues { return &Queues{c} }

// Enqueue adds a task and returns its id. If its unique key is taken, the error is an ErrDuplicate.
func (q *Queues) Enqueue(ctx context.Context, t NewTask) (id string, err error) {
	if len(t.Payload) > maxPayloadBytes {
		return "", fmt.Errorf("%w: the payload has %d bytes, at most %d are allowed", conn.ErrInvalid, len(t.Payload), maxPayloadBytes)
	}
	if t.TraceContext == nil {
		t.TraceContext = q.traceContext(ctx)
	}

	var resp pb.EnqueueResponse
	err = q.callShard(ctx, q.c.ShardOf(t.Queue), pb.FrameEnqueue, t.proto(), &resp)
	return resp.TaskId, err
}

// traceContext returns the default for the TraceContext of new tasks.
func (q *Queues) traceContext(ctx context.Context) map[string]string {
	if parent := q.c.Traceparent(ctx); parent != "" {
		return map[string]string{"traceparent": parent}
	}
	return nil
}

// Enqueued is the result for one task of a batch.
type Enqueued struct {
	ID  string
	Err error
}

// Limits for one chunk of a batch, which is sent as one request. They leave room in the frame for the fields that the node adds
// to each task.
const (
	maxChunkTasks = 500
	maxChunkBytes = 128 << 10
)

// EnqueueBatch adds any number of tasks to a queue, in order. The tasks' Queue field may be empty. EnqueueBatch always returns one
// result per task; its error is that of the first task that failed.
//
// A batch is not atomic. An invalid or duplicate task does not affect the others. If the cluster becomes unavailable,
// the remaining tasks are not sent, and fail with client.ErrUnavailable.
func (q *Queues) EnqueueBatch(ctx context.Context, queue string, tasks []NewTask) ([]Enqueued, error) {
	tasks = withTraceContext(tasks, q.traceContext(ctx))
	results := make([]Enqueued, len(tasks))
	for done := 0; done < len(tasks); {
		chunk := firstChunk(tasks[done:])
		err := q.enqueueChunk(ctx, queue, chunk, results[done:done+len(chunk)])
		done += len(chunk)

		if err != nil && !errors.Is(err, conn.ErrInvalid) {
			notSent := fmt.Errorf("%w: not sent, because an earlier part of the batch failed", conn.ErrUnavailable)
			for ; done < len(tasks); done++ {
				results[done].Err = notSent
			}
		}
	}

	for i, r := range results {
		if r.Err != nil {
			return results, fmt.Errorf("task %d of the batch: %w", i, r.Err)
		}
	}
	return results, nil
}

// firstChunk returns the longest prefix of tasks that fits into a frame, but at least one task.
func firstChunk(tasks []NewTask) (chunk []*pb.NewTask) {
	size := 0
	for i := range min(len(tasks), maxChunkTasks) {
		t := tasks[i].proto()
		if size += proto.Size(t); size > maxChunkBytes && i > 0 {
			break
		}
		chunk = append(chunk, t)
	}
	return chunk
}

// enqueueChunk enqueues one chunk of a batch and fills in results. It returns an error if the whole chunk failed.
func (q *Queues) enqueueChunk(ctx context.Context, queue string, chunk []*pb.NewTask, results []Enqueued) error {
	var resp pb.EnqueueBatchResponse
	err := q.callShard(ctx, q.c.ShardOf(queue), pb.FrameEnqueueBatch, &pb.EnqueueBatchRequest{Queue: queue, Tasks: chunk}, &resp)
	if err == nil && len(resp.Results) != len(chunk) {
		err = fmt.Errorf("%w: %d results for %d tasks", conn.ErrOutcomeUnknown, len(resp.Results), len(chunk))
	}

	for i := range results {
		switch {
		case err != nil:
			results[i].Err = err
		case resp.Results[i].TaskId != "":
			results[i].ID = resp.Results[i].TaskId
		default:
			results[i].Err = batchError(resp.Results[i])
		}
	}

	return err
}

func batchError(r *pb.EnqueueResult) error {
	switch r.Reason {
	case "DUPLICATE":
		return &DuplicateError{Holder: r.DuplicateOf}
	case "EXHAUSTED":
		return fmt.Errorf("%w: %s", conn.ErrExhausted, r.Error)
	}
	return fmt.Errorf("%w: %s", conn.ErrInvalid, r.Error)
}

// Task returns a task with its timeline. If there is none, the error is a client.ErrNotFound.
func (q *Queues) Task(ctx context.Context, id string) (*Task, error) {
	resp, err := pb.NewTasksClient(q.c.Retrying()).GetTask(ctx, &pb.TaskRequest{TaskId: id})
	if err != nil {
		return nil, err
	}
	return taskOf(resp), nil
}

// Await blocks until a task is finished and returns it with its Result or Error. Check its State, which need not be Completed.
// Await keeps retrying during cluster outages until ctx is done. With more than 200 concurrent calls of Await and Wait, the error
// is a client.ErrExhausted.
func (q *Queues) Await(ctx context.Context, id string) (*Task, error) {
	parsed, ok := pb.ParseID(id)
	if !ok {
		return nil, fmt.Errorf("%w: %q is not the id of a task", conn.ErrInvalid, id)
	}

	req := &pb.AwaitTaskRequest{TaskId: id, WaitSeconds: new(longPollTimeout.Seconds())}
	for {
		var t *pb.Task
		start := time.Now()

		err := q.c.LongPoll(ctx, q.c.ShardAt(parsed.Slot()), longPollTimeout, func(ctx context.Context, node grpc.ClientConnInterface) (err error) {
			t, err = pb.NewTasksClient(node).AwaitTask(ctx, req)
			return err
		})

		switch {
		case err == nil && t.FinishedAt != nil:
			return taskOf(t), nil
		case err != nil && !errors.Is(err, conn.ErrUnavailable) && !errors.Is(err, conn.ErrOutcomeUnknown):
			return nil, err
		}

		if sleep.For(ctx, minPollInterval-time.Since(start)) != nil || ctx.Err() != nil {
			return nil, fmt.Errorf("holdfast: wait for task %s: %w", id, ctx.Err())
		}
	}
}

// Outcome is the state of a task after a change.
type Outcome struct {
	State State
	// RunAt is the time at which the task is due again.
	RunAt time.Time
	// Repeated reports that an earlier Complete with the same lease was accepted, so this one had no effect.
	Repeated bool
}

// Cancel cancels an unfinished task. If the task is running, its worker is notified in the response to its next heartbeat.
func (q *Queues) Cancel(ctx context.Context, id string) (Outcome, error) {
	return q.changeTask(ctx, pb.FrameCancel, &pb.TaskRequest{TaskId: id})
}

// Retry makes a task due now, and resets the attempts of a finished task. Running and completed tasks are rejected.
func (q *Queues) Retry(ctx context.Context, id string) (Outcome, error) {
	return q.changeTask(ctx, pb.FrameRetry, &pb.TaskRequest{TaskId: id})
}

// Update describes changes to a task. A zero field leaves the task's current value unchanged.
type Update struct {
	Priority int
	// RunAt is the new earliest start. A time in the past makes the task due now.
	RunAt time.Time
}

// Update changes an unfinished task that is not running. Other tasks are rejected with a client.ErrConflict.
func (q *Queues) Update(ctx context.Context, id string, u Update) (Outcome, error) {
	return q.changeTask(ctx, pb.FrameUpdateTask, &pb.UpdateTaskRequest{TaskId: id, Priority: nilIfZero(clampUint32(u.Priority)), RunAt: conn.Timestamp(u.RunAt)})
}

// EndLease revokes the lease of a running task whose worker is known to be dead, and makes the task due now. It requires the admin
// role. If the worker is alive after all, the task runs twice at the same time.
func (q *Queues) EndLease(ctx context.Context, id string) (Outcome, error) {
	return q.changeTask(ctx, pb.FrameRetry, &pb.TaskRequest{TaskId: id, Force: true})
}

// DeleteTask deletes a task that is not running.
func (q *Queues) DeleteTask(ctx context.Context, id string) error {
	_, err := q.changeTask(ctx, pb.FrameDeleteTask, &pb.TaskRequest{TaskId: id})
	return err
}

type taskRequest interface {
	proto.Message
	GetTaskId() string
}

// changeTask executes an operation that modifies one task, and returns the task's new state.
func (q *Queues) changeTask(ctx context.Context, op uint32, req taskRequest) (Outcome, error) {
	var resp pb.Outcome
	err := q.callForTask(ctx, op, req, &resp)
	return Outcome{State: State(resp.State), RunAt: conn.TimeOf(resp.RunAt), Repeated: resp.Repeated}, err
}

// callForTask executes an operation on the shard that owns the task. The task's ID contains its hash slot.
func (q *Queues) callForTask(ctx context.Context, op uint32, req taskRequest, resp proto.Message) error {
	id, ok := pb.ParseID(req.GetTaskId())
	if !ok {
		return fmt.Errorf("%w: %q is not the id of a task", conn.ErrInvalid, req.GetTaskId())
	}
	return q.callShard(ctx, q.c.ShardAt(id.Slot()), op, req, resp)
}

func (q *Queues) callShard(ctx context.Context, shard, op uint32, req, resp proto.Message) error {
	return convertError(q.c.ExecuteInto(ctx, shard, conn.Op{Type: pb.TypeID, Number: op}, req, resp))
}

// convertError converts a rejection from the cluster to ErrLeaseLost or a *DuplicateError, if it is one of those.
func convertError(err error) error {
	if rejected, ok := errors.AsType[*conn.RejectedError](err); ok {
		switch rejected.Reason {
		case "LEASE_LOST":
			return ErrLeaseLost
		case "DUPLICATE":
			return &DuplicateError{Holder: rejected.Holder}
		}
	}
	return err
}

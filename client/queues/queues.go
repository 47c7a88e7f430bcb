package queues

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/apierror"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// These errors also match client.ErrConflict. Compare them with errors.Is.
var (
	// ErrLeaseLost means that the worker's lease on the task is no longer valid. Another worker may have leased the task since.
	ErrLeaseLost error = conn.FromReason("LEASE_LOST", "the lease was lost")
	// ErrDuplicate means that another task in the queue has the same [EnqueueOptions.UniqueKey]. The error is a [*DuplicateError].
	ErrDuplicate error = conn.FromReason("DUPLICATE", "the unique key is taken")
	// ErrCancelled means that a task was cancelled while it was running.
	ErrCancelled error = &apierror.Error{Reason: "CANCELLED", Message: "the task was cancelled", Kind: conn.ErrConflict}
)

// DuplicateError is an ErrDuplicate with the id of the task that holds the unique key. Holder is empty if the client may not
// read the queue.
type DuplicateError struct{ Holder string }

func (e *DuplicateError) Error() string {
	if e.Holder == "" {
		return ErrDuplicate.Error()
	}
	return ErrDuplicate.Error() + " by task " + e.Holder
}

// Unwrap returns a *client.Error that has the holder, and ErrDuplicate.
func (e *DuplicateError) Unwrap() []error {
	withHolder := conn.FromReason("DUPLICATE", "the unique key is taken")
	withHolder.Holder = e.Holder
	return []error{withHolder, ErrDuplicate}
}

// Service is the API of the task queues of a cluster. It is safe for concurrent use.
//
// A method that takes the id of a task, or the name of a schedule or workflow, returns a client.ErrNotFound if there is none.
type Service struct{ c *conn.Conn }

// New returns the service for the connection of a client. Applications call client.Client.Queues instead.
func New(cc grpc.ClientConnInterface) *Service { return &Service{c: conn.Of(cc)} }

// Get returns a task with its timeline. Finished tasks are kept for a limited time; see [QueueConfig.Retention].
func (s *Service) Get(ctx context.Context, id string) (*Task, error) {
	resp, err := queuespb.NewTasksClient(s.c.Retrying()).GetTask(ctx, &queuespb.TaskRequest{TaskId: id})
	if err != nil {
		return nil, err
	}
	return taskOf(resp), nil
}

// ListOptions selects the tasks that match all filters that are set.
type ListOptions struct {
	State       State
	Type        string
	Group       string
	FairnessKey string
	// ErrorContains selects tasks whose Error contains this text.
	ErrorContains string
	CreatedAfter  time.Time
	CreatedBefore time.Time

	// NewestFirst reverses the order.
	NewestFirst bool
	// OmitPayload leaves out payloads, attributes, results and trace contexts.
	OmitPayload bool
}

// List yields the matching tasks of a queue, oldest first. It includes finished tasks.
func (s *Service) List(ctx context.Context, queue string, opts *ListOptions) iter.Seq2[*Task, error] {
	o := orZero(opts)
	return conn.Convert(conn.Pages("", func(token string) ([]*queuespb.Task, string, error) {
		resp, err := s.listTasks(ctx, queue, o, token, 0)
		return resp.GetTasks(), resp.GetNextPageToken(), err
	}), taskOf)
}

// Count returns the number of tasks that List would yield. With a filter other than State and Type, Count has to list the tasks,
// which is slow in a large queue.
func (s *Service) Count(ctx context.Context, queue string, opts *ListOptions) (int, error) {
	o := orZero(opts)
	resp, err := s.listTasks(ctx, queue, o, "", 1)
	for n := 0; err == nil; resp, err = s.listTasks(ctx, queue, o, resp.NextPageToken, 0) {
		if resp.Total != nil {
			return int(*resp.Total), nil
		}
		if n += len(resp.Tasks); resp.NextPageToken == "" {
			return n, nil
		}
	}
	return 0, err
}

func (s *Service) listTasks(ctx context.Context, queue string, opts ListOptions, token string, size uint32) (*queuespb.ListTasksResponse, error) {
	return s.queues().ListTasks(ctx, &queuespb.ListTasksRequest{
		Queue:         queue,
		State:         string(opts.State),
		Type:          opts.Type,
		Group:         opts.Group,
		FairnessKey:   opts.FairnessKey,
		ErrorContains: opts.ErrorContains,
		CreatedAfter:  conn.Timestamp(opts.CreatedAfter),
		CreatedBefore: conn.Timestamp(opts.CreatedBefore),
		NewestFirst:   opts.NewestFirst,
		OmitPayload:   opts.OmitPayload,
		PageToken:     token,
		PageSize:      size,
	})
}

// Await blocks until a task is finished and returns it with its Result or Error. Check its State, which need not be Completed.
// Await keeps retrying during cluster outages until ctx is done. With more than 200 concurrent calls of Await and Wait, the error
// is a client.ErrExhausted.
func (s *Service) Await(ctx context.Context, id string) (*Task, error) {
	parsed, ok := queuespb.ParseID(id)
	if !ok {
		return nil, fmt.Errorf("%w: %q is not the id of a task", conn.ErrInvalid, id)
	}

	req := &queuespb.AwaitTaskRequest{TaskId: id, WaitSeconds: new(longPollTimeout.Seconds())}
	for {
		var t *queuespb.Task
		start := time.Now()

		err := s.c.LongPoll(ctx, s.c.ShardAt(parsed.Slot()), longPollTimeout, func(ctx context.Context, node grpc.ClientConnInterface) (err error) {
			t, err = queuespb.NewTasksClient(node).AwaitTask(ctx, req)
			return err
		})

		switch {
		case err == nil && t.FinishedAt != nil:
			return taskOf(t), nil
		case err != nil && !errors.Is(err, conn.ErrUnavailable) && !errors.Is(err, conn.ErrOutcomeUnknown):
			return nil, err
		}

		if sleep.For(ctx, minPollInterval-time.Since(start)) != nil || ctx.Err() != nil {
			return nil, fmt.Errorf("%w: wait for task %s: %w", conn.ErrUnavailable, id, ctx.Err())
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
func (s *Service) Cancel(ctx context.Context, id string) (Outcome, error) {
	return s.changeTask(ctx, queuespb.FrameCancel, &queuespb.TaskRequest{TaskId: id})
}

// Retry makes a task due now, and resets the attempts of a finished task. Running and completed tasks are rejected.
func (s *Service) Retry(ctx context.Context, id string) (Outcome, error) {
	return s.changeTask(ctx, queuespb.FrameRetry, &queuespb.TaskRequest{TaskId: id})
}

// UpdateOptions has the changes to a task. A zero field leaves the task's current value unchanged.
type UpdateOptions struct {
	// Priority is from 1, the most urgent, to 10.
	Priority int
	// RunAt is the new earliest start. A time in the past makes the task due now.
	RunAt time.Time
	// Delay sets the earliest start relative to now, instead of RunAt. With 0, the task is due now.
	Delay *time.Duration
}

// Update changes an unfinished task that is not running. Other tasks are rejected with a client.ErrConflict.
func (s *Service) Update(ctx context.Context, id string, opts *UpdateOptions) (Outcome, error) {
	o := orZero(opts)
	return s.changeTask(ctx, queuespb.FrameUpdateTask, &queuespb.UpdateTaskRequest{
		TaskId:   id,
		Priority: nilIfZero(clampUint32(o.Priority)),
		RunAt:    conn.Timestamp(o.RunAt),
		Delay:    optional(o.Delay, time.Duration.Seconds),
	})
}

// EndLease revokes the lease of a running task whose worker is known to be dead, and makes the task due now. It requires the admin
// role. If the worker is alive after all, the task runs twice at the same time.
func (s *Service) EndLease(ctx context.Context, id string) (Outcome, error) {
	return s.changeTask(ctx, queuespb.FrameRetry, &queuespb.TaskRequest{TaskId: id, Force: true})
}

// Delete deletes a task that is not running.
func (s *Service) Delete(ctx context.Context, id string) error {
	_, err := s.changeTask(ctx, queuespb.FrameDeleteTask, &queuespb.TaskRequest{TaskId: id})
	return err
}

type taskRequest interface {
	proto.Message
	GetTaskId() string
}

// changeTask executes an operation that modifies one task, and returns the task's new state.
func (s *Service) changeTask(ctx context.Context, op uint32, req taskRequest) (Outcome, error) {
	var resp queuespb.Outcome
	err := s.callForTask(ctx, op, req, &resp)
	return Outcome{State: State(resp.State), RunAt: conn.TimeOf(resp.RunAt), Repeated: resp.Repeated}, err
}

// callForTask executes an operation on the shard that owns the task. The task's ID contains its hash slot.
func (s *Service) callForTask(ctx context.Context, op uint32, req taskRequest, resp proto.Message) error {
	id, ok := queuespb.ParseID(req.GetTaskId())
	if !ok {
		return fmt.Errorf("%w: %q is not the id of a task", conn.ErrInvalid, req.GetTaskId())
	}
	return s.callShard(ctx, s.c.ShardAt(id.Slot()), op, req, resp)
}

func (s *Service) callShard(ctx context.Context, shard, op uint32, req, resp proto.Message) error {
	return convertError(s.c.ExecuteInto(ctx, shard, conn.Op{Type: queuespb.TypeID, Number: op}, req, resp))
}

// convertError converts a rejection from the cluster to ErrLeaseLost or a *DuplicateError, if it is one of those.
func convertError(err error) error {
	if rejected, ok := errors.AsType[*apierror.Error](err); ok {
		switch rejected.Reason {
		case "LEASE_LOST":
			return ErrLeaseLost
		case "DUPLICATE":
			return &DuplicateError{Holder: rejected.Holder}
		}
	}
	return err
}

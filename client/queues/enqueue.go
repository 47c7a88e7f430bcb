package queues

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
)

// EnqueueOptions has the optional settings of a task.
type EnqueueOptions struct {
	// Priority is from 1, the most urgent, to 10. The default is 5.
	Priority int

	// The task does not start before RunAt, or before Delay has passed. Set at most one.
	RunAt time.Time
	Delay time.Duration
	// No attempt starts at or after ExpiresAt, or after ExpiresIn has passed. Set at most one.
	ExpiresAt time.Time
	ExpiresIn time.Duration

	// MaxAttempts is the number of failures and expired leases after which the task is dead. The default is the queue's
	// setting, or 25.
	MaxAttempts int
	// Backoff is the delay after a failure. The default is the queue's setting, or from 1 second to 1 hour with a jitter
	// of 0.2.
	Backoff *Backoff
	// Timeout limits one attempt, from 1 second to 24 hours. The default is the queue's setting, or 24 hours.
	Timeout time.Duration

	// UniqueKey deduplicates tasks: the queue rejects other tasks with this key while this task is unfinished. After completion,
	// the key stays taken until UniqueWindow has passed since the task was enqueued. If the task is cancelled or replaced while
	// it runs, the next task with the key waits until the lease has ended.
	UniqueKey    string
	UniqueWindow time.Duration
	// Replace applies when an existing task has the same UniqueKey. If the existing task is not running, it is overwritten with
	// this task's contents, settings and start time, and Enqueue returns its id. If it is running, this task is added and takes
	// over the key. Combine Replace with a Delay to debounce a task.
	Replace bool

	// Tasks of a queue with the same Group run one at a time, in the order in which they were enqueued.
	Group string
	// FairnessKey usually identifies a customer. Tasks of the same priority are leased round-robin across the queue's fairness keys.
	FairnessKey string
	// Requires lists the labels that a worker must have to lease the task; see [WorkerOptions.Labels].
	Requires map[string]string

	// DependsOn lists the tasks that must finish first: their ids, or in a workflow also their names.
	DependsOn []string
	// OnFailure applies if a dependency finishes in a state other than Completed. The default is Fail.
	OnFailure Policy
	// OnUnknown applies if a dependency does not exist. The default is Fail.
	OnUnknown Policy

	// Attributes are passed to the worker. They correspond to SQS message attributes. A task may have 16, and they count towards
	// the size of its payload.
	Attributes map[string]Attribute
	// TraceContext is passed to the worker. It can be an OpenTelemetry propagation.MapCarrier. If it is nil, a client
	// with a Tracer passes the traceparent of the call's context.
	TraceContext map[string]string
}

// Backoff is the delay after a failure or an expired lease: Initial × Multiplier^(attempt - 1), plus Jitter, and at most Max in
// total. A field that is not set takes the queue's setting, or the default.
type Backoff struct {
	// Initial defaults to a second. With 0, tasks are retried at once.
	Initial *time.Duration
	// Multiplier is from 1 to 1,000. The default is 2.
	Multiplier float64
	// Max defaults to an hour, or to Initial if that is longer.
	Max *time.Duration
	// Jitter is the largest fraction of the delay that is added at random, from 0 to 1. The default is 0.2.
	Jitter *float64
}

// Policy says what happens to a task whose dependency was not completed.
type Policy string

// The policies for dependencies.
const (
	Fail     Policy = "fail"     // the task ends in the state Failed
	Skip     Policy = "skip"     // the task ends in the state Skipped
	Continue Policy = "continue" // the task runs anyway
)

// NewTask describes a task of a batch, a workflow or a schedule, or a follow-up. Its fields are the arguments of [Service.Enqueue].
type NewTask struct {
	// Name identifies the task in its workflow. It is required there, and must be empty elsewhere.
	Name string
	// Queue is required in a workflow. Batches, schedules and follow-ups have a default.
	Queue   string
	Type    string
	Payload []byte
	Options EnqueueOptions
}

// Enqueue adds a task to a queue and returns its id. The first task creates the queue. taskType selects the worker's handler, and
// may be empty. The payload has at most 256 KiB. If the task's unique key is taken, the error is an [ErrDuplicate].
func (s *Service) Enqueue(ctx context.Context, queue, taskType string, payload []byte, opts *EnqueueOptions) (id string, err error) {
	if len(payload) > sizes.MaxPayload {
		return "", fmt.Errorf("%w: the payload has %d bytes, at most %d are allowed", conn.ErrInvalid, len(payload), sizes.MaxPayload)
	}

	t := NewTask{Queue: queue, Type: taskType, Payload: payload, Options: orZero(opts)}
	if t.Options.TraceContext == nil {
		t.Options.TraceContext = s.traceContext(ctx)
	}

	var resp queuespb.EnqueueResponse
	err = s.callShard(ctx, s.c.ShardOf(queue), queuespb.FrameEnqueue, t.proto(), &resp)
	return resp.TaskId, err
}

// EnqueueJSON is like [Service.Enqueue], but encodes the payload with json.Marshal. A handler made with [JSON] decodes it. If the
// payload cannot be encoded, the error is a client.ErrInvalid.
func (s *Service) EnqueueJSON(ctx context.Context, queue, taskType string, payload any, opts *EnqueueOptions) (id string, err error) {
	encoded, err := json.Marshal(payload)
	if err != nil {
		return "", fmt.Errorf("%w: encode the payload: %w", conn.ErrInvalid, err)
	}
	return s.Enqueue(ctx, queue, taskType, encoded, opts)
}

// traceContext returns the default for the TraceContext of new tasks.
func (s *Service) traceContext(ctx context.Context) map[string]string {
	if parent := s.c.Traceparent(ctx); parent != "" {
		return map[string]string{"traceparent": parent}
	}
	return nil
}

// Enqueued is the result for one task of a batch.
type Enqueued struct {
	// ID is the id of the task, or empty if Err is set.
	ID string
	// Err is the error that Enqueue would have returned for the task.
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
func (s *Service) EnqueueBatch(ctx context.Context, queue string, tasks []NewTask) ([]Enqueued, error) {
	tasks = withTraceContext(tasks, s.traceContext(ctx))
	results := make([]Enqueued, len(tasks))
	for done := 0; done < len(tasks); {
		chunk := firstChunk(tasks[done:])
		err := s.enqueueChunk(ctx, queue, chunk, results[done:done+len(chunk)])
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
func firstChunk(tasks []NewTask) (chunk []*queuespb.NewTask) {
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
func (s *Service) enqueueChunk(ctx context.Context, queue string, chunk []*queuespb.NewTask, results []Enqueued) error {
	var resp queuespb.EnqueueBatchResponse
	err := s.callShard(ctx, s.c.ShardOf(queue), queuespb.FrameEnqueueBatch, &queuespb.EnqueueBatchRequest{Queue: queue, Tasks: chunk}, &resp)
	if err == nil && len(resp.Results) != len(chunk) {
		err = fmt.Errorf("%w: %d results for %d tasks", conn.ErrInternal, len(resp.Results), len(chunk))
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

// batchError converts the error of one task of a batch.
func batchError(r *queuespb.EnqueueResult) error {
	err := conn.FromReason(r.Reason, r.Error)
	err.Holder = r.DuplicateOf
	return convertError(err)
}

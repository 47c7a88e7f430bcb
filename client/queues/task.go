package queues

import (
	"math"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// NewTask describes a task to enqueue. Only Queue is required.
type NewTask struct {
	// Queue is the name of the queue. The first task creates the queue.
	Queue string
	// Type selects the worker's handler.
	Type string
	// Payload has at most 200,000 bytes. If it is JSON, the REST API shows it as such.
	Payload []byte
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
	// Tasks of a queue with the same Group run one at a time, in the order in which they were enqueued.
	Group string
	// UniqueKey deduplicates tasks: the queue rejects other tasks with this key while this task is unfinished. After completion,
	// the key stays taken until UniqueWindow has passed since the task was enqueued.
	UniqueKey    string
	UniqueWindow time.Duration
	// Replace applies when an existing task has the same UniqueKey. If the existing task is not running, it is overwritten with
	// this task's contents, settings and start time, and Enqueue returns its id. If it is running, this task is added and takes
	// over the key. Combine Replace with a Delay to debounce a task.
	Replace bool
	// FairnessKey usually identifies a customer. Tasks of the same priority are leased round-robin across the queue's fairness keys.
	FairnessKey string
	// Attributes are passed to the worker. They correspond to SQS message attributes.
	Attributes map[string]*Attribute
	// Requires lists the labels that a worker must have to lease the task.
	Requires map[string]string
	// DependsOn lists the tasks that must finish first: their ids, or in a workflow also their names.
	DependsOn []string
	// OnFailure applies if a dependency finishes in a state other than Completed. OnUnknown applies if a dependency does not exist.
	// The default is Fail.
	OnFailure, OnUnknown Policy
	// Name identifies the task in its workflow.
	Name string
	// TraceContext is passed to the worker. It can be an OpenTelemetry propagation.MapCarrier. If it is nil, a client
	// with a Tracer passes the traceparent of the call's context.
	TraceContext map[string]string
}

// Policy says what happens to a task whose dependency was not completed.
type Policy string

// The policies for dependencies.
const (
	Fail     Policy = "fail"     // the task ends in the state Failed
	Skip     Policy = "skip"     // the task ends in the state Skipped
	Continue Policy = "continue" // the task runs anyway
)

// Backoff is the delay after a failure or an expired lease: Initial × Multiplier^(attempt - 1), at most Max. Fields that
// are 0 take the queue's setting, or the default.
type Backoff struct {
	Initial    time.Duration // the default is a second; with a negative value, tasks are retried at once
	Multiplier float64       // the default is 2
	Max        time.Duration // the default is an hour, or Initial if that is longer
	Jitter     float64       // the largest fraction added at random, up to 1; the default is 0.2, and a negative value means none
}

// State is the state of a task.
type State string

// The states of unfinished tasks.
const (
	Waiting   State = "waiting" // for dependencies or for its group
	Scheduled State = "scheduled"
	Ready     State = "ready"
	Running   State = "running"
	Retrying  State = "retrying"
)

// The states of finished tasks.
const (
	Completed State = "completed"
	Dead      State = "dead" // dead-lettered: no attempts are left, or it failed permanently
	Cancelled State = "cancelled"
	Expired   State = "expired"
	Failed    State = "failed"  // because of a dependency
	Skipped   State = "skipped" // because of a dependency
)

// Task is a stored task. Fields that also appear in NewTask are documented there.
type Task struct {
	ID       string
	Queue    string
	Type     string
	Payload  []byte
	Priority int
	State    State
	// Attempt is the number of the running or completed attempt, from 1. In other states, it is the number of attempts used so far.
	Attempt     int
	MaxAttempts int
	Timeout     time.Duration
	Group       string
	UniqueKey   string
	FairnessKey string
	Attributes  map[string]*Attribute

	Requires, TraceContext                  map[string]string
	CreatedAt, RunAt, FinishedAt, ExpiresAt time.Time

	// LeaseToken identifies the lease. It is set only on leased tasks.
	LeaseToken string
	// Fence is a fencing token that increases with each lease of the task. Other systems can use it to reject writes from an
	// earlier worker.
	Fence uint32
	// LeaseLeft and TimeoutLeft are the time remaining on the lease and on the attempt when the cluster responded.
	LeaseLeft, TimeoutLeft time.Duration
	LeaseExpiresAt         time.Time
	WorkerID               string
	// CancelRequested reports that the task was cancelled while it was running.
	CancelRequested bool
	// Progress is the progress that the latest attempt last reported, or nil.
	Progress *Progress

	// Result is stored by Complete. A handler may set it.
	Result []byte
	// FollowUps are enqueued by Complete, by default in the same queue. A handler may add up to 1,000. FollowUps and Result
	// together are limited to 200,000 bytes. A follow-up whose unique key is taken is dropped.
	FollowUps []NewTask
	// Error is the last failure, or the reason why the task ended without completion.
	Error string

	WorkflowID, Name string
	Dependencies     []*Dependency
	// Schedule is the schedule that enqueued the task, and Occurrence is the scheduled time. Occurrence is zero for a task from
	// RunSchedule.
	Schedule   string
	Occurrence time.Time
	// Timeline lists the task's first state transition and its most recent ones. It is not set on tasks returned by Lease.
	Timeline []*Transition
}

// Parts of a task. task.proto describes their fields.
type (
	Attribute  = pb.Attribute
	Dependency = pb.Dependency
	Progress   = pb.Progress
	Transition = pb.Transition
)

func (t *NewTask) proto() *pb.NewTask {
	return &pb.NewTask{
		Queue: t.Queue, Type: t.Type, Payload: t.Payload, Priority: nilIfZero(clampUint32(t.Priority)),
		RunAt: conn.Timestamp(t.RunAt), Delay: t.Delay.Seconds(), ExpiresAt: conn.Timestamp(t.ExpiresAt), ExpiresIn: nilIfZero(t.ExpiresIn.Seconds()),
		MaxAttempts: nilIfZero(clampUint32(t.MaxAttempts)), Backoff: t.Backoff.proto(), Timeout: nilIfZero(t.Timeout.Seconds()),
		Group: t.Group, UniqueKey: t.UniqueKey, UniqueWindow: t.UniqueWindow.Seconds(), Requires: t.Requires,
		DependsOn: t.DependsOn, OnFailure: string(t.OnFailure), OnUnknown: string(t.OnUnknown), Name: t.Name,
		TraceContext: t.TraceContext, Replace: t.Replace, FairnessKey: t.FairnessKey, Attributes: t.Attributes,
	}
}

func tasksToProto(tasks []NewTask) []*pb.NewTask {
	list := make([]*pb.NewTask, len(tasks))
	for i := range tasks {
		list[i] = tasks[i].proto()
	}
	return list
}

func (b *Backoff) proto() *pb.Backoff {
	if b == nil {
		return nil
	}

	atLeastZero := func(v float64) float64 { return max(v, 0) }
	return &pb.Backoff{
		Initial: optional(nilIfZero(b.Initial.Seconds()), atLeastZero), Multiplier: nilIfZero(b.Multiplier),
		Max: nilIfZero(b.Max.Seconds()), Jitter: optional(nilIfZero(b.Jitter), atLeastZero),
	}
}

func taskOf(t *pb.Task) *Task {
	return &Task{
		ID: t.TaskId, Queue: t.Queue, Type: t.Type, Payload: t.Payload, Priority: int(t.Priority), State: State(t.State),
		Attempt: int(t.Attempt), MaxAttempts: int(t.MaxAttempts), Timeout: fromSeconds(t.Timeout), Group: t.Group, UniqueKey: t.UniqueKey,
		Requires: t.Requires, TraceContext: t.TraceContext,
		CreatedAt: conn.TimeOf(t.CreatedAt), RunAt: conn.TimeOf(t.RunAt), FinishedAt: conn.TimeOf(t.FinishedAt), ExpiresAt: conn.TimeOf(t.ExpiresAt),
		LeaseToken: t.LeaseToken, Fence: t.Fence, LeaseLeft: fromSeconds(t.LeaseSeconds), TimeoutLeft: fromSeconds(t.TimeoutSecondsLeft),
		LeaseExpiresAt: conn.TimeOf(t.LeaseExpiresAt), WorkerID: t.WorkerId, CancelRequested: t.CancelRequested,
		Result: t.Result, Error: t.Error, WorkflowID: t.WorkflowId, Name: t.Name, Dependencies: t.Dependencies,
		Schedule: t.Schedule, Occurrence: conn.TimeOf(t.Occurrence), Timeline: t.Timeline,
		FairnessKey: t.FairnessKey, Attributes: t.Attributes, Progress: t.Progress,
	}
}

func tasksOf(tasks []*pb.Task) []*Task {
	list := make([]*Task, len(tasks))
	for i, t := range tasks {
		list[i] = taskOf(t)
	}
	return list
}

// clampUint32 converts n to a uint32. Negative and too large values become math.MaxUint32 instead of wrapping around to a small number.
func clampUint32(n int) uint32 { return uint32(min(uint64(n), math.MaxUint32)) }

func nilIfZero[T uint32 | float64](v T) *T {
	if v == 0 {
		return nil
	}
	return new(v)
}

// optional returns a pointer to convert(*v), or nil if v is nil.
func optional[T, U any](v *T, convert func(T) U) *U {
	if v == nil {
		return nil
	}
	return new(convert(*v))
}

func fromSeconds(seconds float64) time.Duration {
	return time.Duration(math.Round(seconds*1000)) * time.Millisecond
}

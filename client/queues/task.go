package queues

import "time"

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

// Unknown is the state of a [Dependency] that does not exist.
const Unknown State = "unknown"

// Task is a stored task. Fields that also appear in [EnqueueOptions] are documented there.
type Task struct {
	ID       string
	Queue    string
	Type     string
	Payload  []byte
	Priority int
	State    State
	// Attempt is the number of the running or completed attempt, from 1. In other states, it is the number of attempts used so far.
	Attempt      int
	MaxAttempts  int
	Timeout      time.Duration
	Group        string
	UniqueKey    string
	FairnessKey  string
	Attributes   map[string]Attribute
	Requires     map[string]string
	TraceContext map[string]string
	// MessageID is the id that SQS clients see, if one has sent or received the task. It stays the same when the message moves to
	// another queue, where it is a new task.
	MessageID string

	CreatedAt time.Time
	// RunAt is when the task is due, for example after a delay or a backoff.
	RunAt time.Time
	// FinishedAt is zero while the task is unfinished.
	FinishedAt time.Time
	ExpiresAt  time.Time

	// LeaseToken identifies the lease. It is set only on tasks that Lease returns or a handler receives.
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
	// together are limited to 384 KiB. A follow-up whose unique key is taken is dropped.
	FollowUps []NewTask
	// Error is the last failure, or the reason why the task ended without completion.
	Error string

	// WorkflowID and Name identify a task of a workflow.
	WorkflowID, Name string
	// Dependencies are the tasks on which this task depends. To read their results, use [Service.GetDependency].
	Dependencies []Dependency
	// Dependents has the ids of up to 100 tasks that depend on this task. Only Get sets it, and only until this task is completed.
	Dependents []string
	// Schedule is the schedule that enqueued the task, and Occurrence is the scheduled time. Occurrence is zero for a task from
	// RunSchedule.
	Schedule   string
	Occurrence time.Time
	// Timeline lists the task's first state transition and its most recent ones. It is not set on tasks returned by Lease.
	Timeline []Transition
}

// Attribute is a metadata value that accompanies the payload of a task.
type Attribute struct {
	// Type is "String" (the default), "Number" or "Binary", optionally followed by a dot and a custom label.
	Type string
	// Value must not be empty. It is in base64 if the type is Binary.
	Value string
}

// Progress is what a worker has reported with [Service.ReportProgress].
type Progress struct {
	// Percent is from 0 to 100.
	Percent float64
	Note    string
	At      time.Time
}

// Dependency is a task on which another one depends.
type Dependency struct {
	ID string
	// Name is the task's name in its workflow.
	Name string
	// State is empty while the dependency is unfinished. Afterwards it is the final state, or Unknown if the task does not exist.
	State  State
	Result []byte
	Error  string
	// ResultOmitted reports that Result was left out of the response. [Service.GetDependency] fetches it.
	ResultOmitted bool
}

// Transition is an entry in the timeline of a task.
type Transition struct {
	At    time.Time
	Event Event
	// State is the state after the event.
	State State
	// By is the worker or client that caused the event. It is empty if a timer caused it.
	By      string
	Attempt int
	Error   string
}

// Event is the cause of a [Transition].
type Event string

// The events in the timeline of a task.
const (
	EventEnqueued          Event = "enqueued"
	EventDue               Event = "due"       // its delay or backoff has passed
	EventUnblocked         Event = "unblocked" // its group or dependencies no longer hold it back
	EventLeased            Event = "leased"
	EventCompleted         Event = "completed"
	EventFailed            Event = "failed" // an attempt has failed
	EventLeaseExpired      Event = "lease_expired"
	EventLeaseRevoked      Event = "lease_revoked" // by EndLease
	EventReleased          Event = "released"
	EventCancelled         Event = "cancelled"
	EventRetried           Event = "retried"
	EventExpired           Event = "expired"
	EventUpdated           Event = "updated"
	EventReplaced          Event = "replaced" // by a task with the same unique key
	EventBuried            Event = "buried"   // by a beanstalk client
	EventDependencyFailed  Event = "dependency_failed"
	EventDependencyRetried Event = "dependency_retried"
)

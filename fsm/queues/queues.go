// Package queues is the state machine of task queues.
//
// The key of every row begins with a table byte and a hash slot, and a command touches the rows of one slot only. Every
// change of a task's state goes through queue.move, which keeps the ordered sets, the counts and the timeline in step.
package queues

// TypeID is the number of the data type.
const TypeID = 4

// The numbers of the operations, with their messages in package queuestate. They are stored and must not change.
const (
	OpEnqueue      = 1  // Enqueue with one task → Enqueued; a refusal is an error
	OpEnqueueBatch = 2  // Enqueue → EnqueueResults
	OpLease        = 3  // LeaseTasks → Leased
	OpComplete     = 4  // Complete → Outcome
	OpFail         = 5  // Fail → Outcome
	OpExtend       = 6  // Extend → Extended
	OpRelease      = 7  // Release → Outcome
	OpCancel       = 8  // TaskRef → Outcome
	OpRetry        = 9  // TaskRef → Outcome
	OpDeleteTask   = 10 // TaskRef → Outcome
	OpAdvance      = 11 // QueueRef → Available, for a worker without labels
	OpConfigure    = 12 // Configure → Empty
	OpPause        = 13 // Pause → Empty
	OpDeleteQueue  = 14 // QueueRef → Empty
	OpStartJob     = 15 // StartJob → Job
	OpStopJob      = 16 // JobRef → Job

	OpGetTask    = 64 // TaskRef → TaskInfo
	OpGetLeased  = 65 // TaskIDs → TaskList, without results and without the tasks that are gone
	OpAvailable  = 66 // Selector → Available
	OpGetQueue   = 67 // QueueRef → QueueInfo
	OpListQueues = 68 // ListQueues → QueueList
	OpListTasks  = 69 // ListTasks → TaskList
	OpGetJob     = 70 // JobRef → Job
)

// Defaults and limits. Replicas must agree on them, so a change needs a new feature level.
const (
	DefaultMaxAttempts = 25
	DefaultLeaseMs     = 30_000
	DefaultTimeoutMs   = day
	DefaultRetentionMs = day

	// MaxLanes limits the combinations of type and required labels in a queue.
	MaxLanes = 1000
	// MaxJobs limits the jobs of a queue that are not done.
	MaxJobs = 16
	// MaxTasks limits the tasks of a lease and of a page.
	MaxTasks = 1000
	// MaxBytes is the size of tasks at which a lease or a page ends.
	MaxBytes = 2 << 20

	day = 24 * 3600 * 1000
)

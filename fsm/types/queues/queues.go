// Package queues is the state machine of task queues.
//
// The key of every row begins with a table byte and a hash slot, and a command touches the rows of one slot only. Every
// change of a task's state goes through queue.move, which keeps the ordered sets, the task counts and the task's timeline consistent.
package queues

import (
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
)

// TypeID is the number of the data type.
const TypeID = 4

// FairnessLevel is the feature level that adds fairness keys, attributes, updates of waiting tasks, and the SQS protocol.
const FairnessLevel = 12

// Operation numbers, which are stored in the Raft log and must not change. The request and result messages are in package
// queuestate. Packages outbox, workflows and schedules define further operations, in the ranges 30 to 49, 80 to 89, and 101 to 102.
const (
	OpEnqueue      = 1  // Enqueue with one task → Enqueued; a rejection is an error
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

	OpSetDefaultQuota = 17 // Settings → Settings
	OpUpdateTask      = 18 // UpdateTask → Outcome
	OpProgress        = 19 // ReportProgress → Outcome
	OpDropQueue       = 20 // StartJob → Job
	OpSQSChange       = 21 // SQSChanges → SQSOutcomes
	OpStartMoveTask   = 22 // StartMoveTask → MoveTask
	OpCancelMoveTask  = 23 // JobRef → MoveTask

	OpGetTask         = 64  // TaskRef → TaskInfo
	OpGetLeased       = 65  // TaskIDs → TaskList, without results; deleted tasks are omitted
	OpAvailable       = 66  // Selector → Available
	OpGetQueue        = 67  // QueueRef → QueueInfo
	OpListQueues      = 68  // ListQueues → QueueList
	OpListTasks       = 69  // ListTasks → TaskList
	OpGetJob          = 70  // JobRef → Job
	OpGetDefaultQuota = 100 // Empty → Settings
	OpGetParent       = 82  // ParentRef → Parent
	OpGetStates       = 83  // TaskIDs → TaskStates
	OpGetSQSQueue     = 92  // QueueRef → SQSQueue
	OpListMoveTasks   = 93  // QueueRef → MoveTasks
)

// Defaults and limits. Replicas must agree on them, so a change needs a new feature level.
const (
	DefaultMaxAttempts = 25
	DefaultLeaseMs     = 30_000
	DefaultTimeoutMs   = day
	DefaultRetentionMs = day

	// MaxSubqueues limits the combinations of type and required labels in a queue.
	MaxSubqueues = 1000
	// MaxJobs limits the number of unfinished jobs in a queue.
	MaxJobs = 16
	// MaxTags limits the number of tags of a queue.
	MaxTags = 50
	// MaxTasks limits the number of tasks in one lease result or one page of a list.
	MaxTasks = 1000
	// MaxBytes is a soft limit on the total size of the tasks in one lease result or one page of a list.
	MaxBytes = 2 << 20

	day = 24 * 3600 * 1000
)

// Type returns the data type.
func Type() fsm.Type {
	ops := []fsm.Op{
		message.Command(OpEnqueue, "enqueue", enqueue).Bulk(),
		message.Command(OpEnqueueBatch, "enqueue_batch", onQueue[*fsm.Tx](enqueueBatch)).Bulk(),
		message.Command(OpLease, "lease", lease).Essential(),
		message.Command(OpComplete, "complete", complete).Essential(),
		message.Command(OpFail, "fail", fail).Essential(),
		message.Command(OpExtend, "extend", extend).Essential(),
		message.Command(OpRelease, "release", release).Essential(),
		message.Command(OpCancel, "cancel", onTask(unlessMoved((*queue).cancel))).Essential(),
		message.Command(OpRetry, "retry", onTask((*queue).retry)),
		message.Command(OpDeleteTask, "delete_task", deleteTask).Essential(),
		message.Command(OpAdvance, "advance", onQueue[*fsm.Tx](advance)).Essential(),
		message.Command(OpConfigure, "configure", onQueue[*fsm.Tx](configure)).Essential(),
		message.Command(OpPause, "pause", pause).Essential(),
		message.Command(OpDeleteQueue, "delete_queue", onQueue[*fsm.Tx](deleteQueue)).Essential(),
		message.Command(OpStartJob, "start_job", onQueue[*fsm.Tx]((*queue).startJob)).Essential(),
		message.Command(OpStopJob, "stop_job", onQueue[*fsm.Tx](stopJob)).Essential(),
		message.Command(OpSetDefaultQuota, "set_default_quota", setDefaultQuota).Essential().WholeShard().Since(fsm.FairShareLevel),
		message.Query(OpGetDefaultQuota, "get_default_quota", getDefaultQuota).WholeShard().Since(fsm.FairShareLevel),
		message.Command(OpUpdateTask, "update_task", updateTask).Essential().Since(FairnessLevel),
		message.Command(OpProgress, "progress", reportProgress).Since(FairnessLevel),
		message.Command(OpDropQueue, "drop_queue", onQueue[*fsm.Tx](dropQueue)).Essential().Since(FairnessLevel),
		message.Command(OpSQSChange, "sqs_change", onQueue[*fsm.Tx](changeMessages)).Essential().Since(FairnessLevel),
		message.Query(OpGetSQSQueue, "get_sqs_queue", onQueue[*fsm.View](getSQSQueue)).Since(FairnessLevel),
		message.Command(OpStartMoveTask, "start_move_task", onQueue[*fsm.Tx](startMoveTask)).Since(fsm.MessagesLevel),
		message.Command(OpCancelMoveTask, "cancel_move_task", onQueue[*fsm.Tx](cancelMoveTask)).Essential().Since(fsm.MessagesLevel),
		message.Query(OpListMoveTasks, "list_move_tasks", onQueue[*fsm.View](listMoveTasks)).Since(fsm.MessagesLevel),
		message.Query(OpGetTask, "get_task", getTask),
		message.Query(OpGetLeased, "get_leased", getLeased),
		message.Query(OpAvailable, "available", onQueue[*fsm.View]((*queue).available)),
		message.Query(OpGetQueue, "get_queue", getQueue),
		message.Scan(OpListQueues, "list_queues", listQueues).WholeShard(),
		message.Scan(OpListTasks, "list_tasks", onQueue[*fsm.View](listTasks)), // a Scan, because a slow Query would block commands
		message.Query(OpGetJob, "get_job", onQueue[*fsm.View](getJob)),
		message.Query(OpGetParent, "get_parent", getParent),
		message.Query(OpGetStates, "get_states", getStates),
	}

	ops = append(ops, beanstalkOps()...)
	ops = slices.Concat(ops, outbox.Ops(outbox.Receiver{Apply: receive, Cost: receiveCost}), workflows.Ops(), schedules.Ops())
	return fsm.Type{ID: TypeID, Name: "queues", Ops: ops, Sweep: sweep, CanSweep: sweeps, Rewind: rewind, Slot: rowSlot, Load: loadRow, CallSlots: touches, Check: check}
}

// keyHeader is the length of the table byte and the hash slot with which a row key begins.
const keyHeader = 3

func sweep(tx *fsm.Tx, key []byte) error {
	switch key[0] {
	case queueRows.Prefix:
		return sweepQueue(tx, string(key[keyHeader:]))
	case uniques.Prefix:
		return uniques.Sweep(tx, key)
	case windows.Prefix:
		return windows.Sweep(tx, key)
	case workflows.Prefix:
		return workflows.Sweep(tx, key)
	case jobs.Prefix:
		return jobs.Sweep(tx, key)
	}
	return fmt.Errorf("%w: table %d in the expiry index", fsm.ErrCorrupt, key[0])
}

// sweeps reports whether sweep recognizes the format of a key.
func sweeps(key []byte) bool {
	switch key[0] {
	case queueRows.Prefix, uniques.Prefix, windows.Prefix, workflows.Prefix, jobs.Prefix:
		return len(key) >= keyHeader
	}
	return false
}

package queues

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// defaults has one row in each shard, with the default quota for queues that do not set one. The row has no hash slot, so its
// key is shorter than keyHeader.
var defaults = message.Table[state.Settings, *state.Settings]{Prefix: 'd'}

// taskOverhead is roughly what a task needs on disk without its payload, in bytes.
const taskOverhead = 256

// BuiltinMaxBytes is the quota of a queue that was created at fsm.IsolationLevel or later, unless an operator has set one.
const BuiltinMaxBytes = 20 << 30

// FollowUpFactor is the multiple of its quota at which a queue stops accepting follow-ups. If they were rejected at the quota
// itself, a full queue whose tasks have follow-ups could never drain.
const FollowUpFactor = 2

func setDefaultQuota(tx *fsm.Tx, s *state.Settings) (*state.Settings, error) {
	old, err := defaults.GetNoCopy(tx, "")
	if err != nil {
		return nil, err
	}
	next := withDefaults(s, old)

	// Setting only MaxTasks must leave MaxBytes unset, because a stored 0 would disable BuiltinMaxBytes.
	if tx.Level() >= fsm.IsolationLevel && s.MaxBytes == nil && !hasMaxBytes(old) {
		next.MaxBytes = nil
	}
	defaults.Put(tx, "", next)
	return next, nil
}

func getDefaultQuota(v *fsm.View, _ *state.Empty) (*state.Settings, error) {
	stored, err := defaults.Get(v, "")
	quota := withDefaults(stored, nil)
	if !hasMaxBytes(stored) {
		quota.MaxBytes = nil
	}
	return quota, err
}

// hasMaxBytes reports whether settings, which may be nil, set MaxBytes explicitly, even if to 0 (unlimited).
func hasMaxBytes(s *state.Settings) bool { return s != nil && s.MaxBytes != nil }

// withDefaults returns the quota in own, with unset limits taken from fallback. Both may be nil.
func withDefaults(own, fallback *state.Settings) *state.Settings {
	own = cmp.Or(own, &state.Settings{})
	return &state.Settings{
		MaxTasks: new(*cmp.Or(own.MaxTasks, new(fallback.GetMaxTasks()))),
		MaxBytes: new(*cmp.Or(own.MaxBytes, new(fallback.GetMaxBytes()))),
	}
}

// quota returns the maximum number of unfinished tasks and of stored bytes for the queue. 0 means unlimited.
func (q *queue) quota() (tasks, bytes uint64, _ error) {
	fallback, err := defaults.GetNoCopy(q.r, "")
	tasks, bytes = fallback.GetMaxTasks(), fallback.GetMaxBytes()
	if q.HasBuiltinQuota && !hasMaxBytes(fallback) {
		bytes = BuiltinMaxBytes
	}
	if q.Settings.MaxTasks != nil {
		tasks = *q.Settings.MaxTasks
	}
	if q.Settings.MaxBytes != nil {
		bytes = *q.Settings.MaxBytes
	}
	return tasks, bytes, err
}

// checkQuota returns an error if the queue's usage has reached factor times its quota.
func (q *queue) checkQuota(factor uint64) error {
	tasks, bytes, err := q.quota()
	if err != nil {
		return err
	}
	return checkUsage(q.Queue, tasks, bytes, factor)
}

// CheckQuota returns an error if the usage in info, a result of OpGetQueue, has reached factor times the queue's quota.
func CheckQuota(info *state.QueueInfo, factor uint64) error {
	return checkUsage(info.Queue, info.Queue.Settings.GetMaxTasks(), info.Queue.Settings.GetMaxBytes(), factor)
}

func checkUsage(q *state.Queue, maxTasks, maxBytes, factor uint64) error {
	var tasks uint64
	for s, n := range q.Depth {
		if unfinished(state.State(s)) {
			tasks += uint64(n)
		}
	}

	switch {
	case maxTasks != 0 && tasks >= factor*maxTasks:
		return fsm.Errorf(fsm.Exhausted, "queue %s has reached its quota of %d unfinished tasks: wait for its workers, or raise max_tasks", q.Name, maxTasks)
	case maxBytes != 0 && q.Bytes >= factor*maxBytes:
		return fsm.Errorf(fsm.Exhausted, "queue %s has reached its quota of %d bytes, finished tasks included: delete tasks, shorten retention and dead_retention, or raise max_bytes", q.Name, maxBytes)
	}
	return nil
}

// updateByteCount updates the queue's byte count after a task has changed state.
func (q *queue) updateByteCount(t *state.Task) {
	if q.tx.Level() < fsm.FairShareLevel && t.CountedBytes == 0 {
		return
	}

	q.Bytes -= uint64(t.CountedBytes)
	t.CountedBytes = 0
	if t.State != state.State_NONE {
		t.CountedBytes = taskOverhead + t.BodyBytes + t.ResultBytes + t.DependencyBytes + uint32(len(t.Error))
	}

	q.Bytes += uint64(t.CountedBytes)
}

// reclaimBytes deletes the oldest tasks whose body was dropped, as long as the queue is at its byte quota. SQS clients can neither
// see nor delete these tasks, so they must not keep new messages out.
func (q *queue) reclaimBytes() error {
	_, maxBytes, err := q.quota()
	if err != nil || maxBytes == 0 {
		return err
	}

	for q.Bytes >= maxBytes && q.effort < maxEffort {
		oldest, found, err := q.set(setBodiless).First(q.r)
		if !found {
			return err
		}

		t, err := q.task(oldest.ID)
		if err != nil {
			return err
		}

		q.effort += effortPerTask
		if err := q.move(t, state.State_NONE, change{event: state.Transition_PURGED}); err != nil {
			return err
		}
	}

	return nil
}

// checkFollowUps returns an error if a task's follow-ups would exceed a limit. Once they are accepted, their target queues cannot
// reject them.
func (q *queue) checkFollowUps(req *state.Complete) error {
	if req.FullQueue != "" && req.FullQueue != q.Name {
		return fsm.Errorf(fsm.Exhausted, "queue %s of a follow-up is far beyond its quota: complete the task later", req.FullQueue)
	}

	own := 0
	for _, n := range req.FollowUps {
		if n.Queue == "" || n.Queue == q.Name {
			own++
		} else if err := outbox.CheckCapacity(q.tx, q.slot, routing.Slot(n.Queue)); err != nil {
			return err
		}
	}

	if own == 0 {
		return nil
	}

	tasks, bytes, err := q.quota()
	if err != nil {
		return err
	}
	if own == 1 { // a single follow-up replaces the completed task, so the number of unfinished tasks does not grow
		tasks = 0
	}
	return checkUsage(q.Queue, tasks, bytes, FollowUpFactor)
}

// addQuota adds the effective quota and the outbox backlog to info.
func (q *queue) addQuota(info *state.QueueInfo) error {
	tasks, bytes, err := q.quota()
	if err != nil {
		return err
	}

	if tasks != 0 || bytes != 0 { // otherwise leave the fields unset, because older nodes do not know them
		info.Queue.Settings.MaxTasks = &tasks
		info.Queue.Settings.MaxBytes = &bytes
	}

	info.Outbox, err = outbox.PendingCount(q.r, q.slot)
	return err
}

package queues

import (
	"cmp"
	"errors"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func enqueue(tx *fsm.Tx, req *state.Enqueue) (*state.Enqueued, error) {
	if len(req.Tasks) != 1 {
		return nil, fsm.Errorf(fsm.Invalid, "enqueue takes one task, not %d", len(req.Tasks))
	}

	q, err := openQueue(tx, req.Queue)
	if err != nil {
		return nil, err
	}
	return q.enqueue(req.Tasks[0], req.By)
}

func enqueueBatch(q *queue, req *state.Enqueue) (*state.EnqueueResults, error) {
	resp := &state.EnqueueResults{Results: make([]*state.Enqueued, len(req.Tasks))}
	for i, n := range req.Tasks {
		if n.Sqs {
			if err := q.reclaimBytes(); err != nil {
				return nil, err
			}
		}

		result, err := q.enqueue(n, req.By)
		if rejection, ok := errors.AsType[*fsm.Error](err); ok {
			result = &state.Enqueued{Code: uint32(rejection.Code), Error: rejection.ForResult()}
		} else if err != nil {
			return nil, err
		}
		resp.Results[i] = result
	}

	return resp, nil
}

func (q *queue) enqueue(n *state.NewTask, by string) (*state.Enqueued, error) {
	if n.Sqs && q.isGone() {
		return nil, fsm.Errorf(fsm.NotFound, "the queue %s does not exist", q.Name)
	}
	if first, err := q.findDuplicateSend(n); first != nil || err != nil {
		return first, err
	}
	if start, end := q.timesOf(n); q.atRulesLevel() && start > q.now && end != 0 && end <= start {
		return nil, fsm.Errorf(fsm.Invalid, "%s", ExpiresBeforeStart)
	}

	old, err := q.taskToReplace(n)
	if err != nil {
		return nil, err
	}

	if old != nil {
		if err := cmp.Or(checkReplace(old, n), q.checkGrowth(old, n)); err != nil {
			return nil, err
		}
		return q.replaceHolder(old, n, by)
	}

	if err := q.admit(n); err != nil {
		return nil, err
	}

	t, err := q.add(n, by)
	if err == nil {
		q.recordDedupID(n, t)
	}
	return &state.Enqueued{Id: t.GetId(), State: t.GetState(), MessageTime: t.GetMessageTime()}, err
}

// admit returns an error if the queue cannot accept a new task.
func (q *queue) admit(n *state.NewTask) error {
	if err := q.checkLane(n.Type, n.Requires); err != nil {
		return err
	}
	if err := q.checkUnique(n.UniqueKey); err != nil {
		return err
	}
	return q.checkQuota(1)
}

// baseTime returns the time that a new task's delay, expiry and unique window are relative to. This is the planned time of the
// run if a schedule created the task, and otherwise now.
func (q *queue) baseTime(n *state.NewTask) int64 {
	if at := n.Origin.GetOccurrenceAt(); at != 0 && q.atRulesLevel() {
		return at
	}
	return q.now
}

// timesOf returns when a new task is due and when it expires. end is 0 if the task never expires.
func (q *queue) timesOf(n *state.NewTask) (start, end int64) {
	start = max(n.RunAt, q.baseTime(n)+n.DelayMs, q.now)
	end = n.ExpiresAt
	if n.ExpiresInMs > 0 {
		end = q.baseTime(n) + n.ExpiresInMs
	}
	if end != 0 {
		end = max(end, 1) // the expiry is used as a rank in an ordered set, and ranks are unsigned
	}
	return start, end
}

// add stores a new task whose unique key is free.
func (q *queue) add(n *state.NewTask, by string) (*state.Task, error) {
	t, err := q.newTask(n)
	if err != nil {
		return nil, err
	}

	if err := q.place(t, change{event: state.Transition_ENQUEUED, by: by}); err != nil || n.Dependencies == nil {
		return t, err
	}
	return t, q.applyDependencies(t, n.Dependencies)
}

// newTask allocates an id and stores the task's body and dependencies. The caller must then call move, which stores the task
// itself. The task shares the slices and messages in n, so they must not change.
func (q *queue) newTask(n *state.NewTask) (*state.Task, error) {
	id, err := nextID(q.tx, q.slot)
	if err != nil {
		return nil, err
	}

	t := &state.Task{
		Id: id, Queue: q.Name, Type: n.Type, Priority: n.Priority, Requires: n.Requires, Lane: noLane, Origin: n.Origin,
		CreatedAt: q.now, Group: n.Group, UniqueKey: n.UniqueKey, FairnessKey: n.FairnessKey, TtrMs: n.TtrMs, FromSqs: n.Sqs,
		Timeline: make([]*state.Transition, 0, 3),
	}

	q.fill(t, n)
	if n.Sqs && q.atMessagesLevel() {
		t.MessageTime = q.now
		t.RetainedFrom = q.now
		t.ExpiresAt = 0
	}

	if n.Dependencies != nil {
		err = q.linkParents(t, n.Dependencies)
	}
	return t, err
}

// fill sets the times and settings of t from n, and stores the body.
func (q *queue) fill(t *state.Task, n *state.NewTask) {
	t.Backoff = mergeBackoff(n.Backoff, q.Settings.Backoff)
	t.RunAt, t.ExpiresAt = q.timesOf(n)
	t.DelayMs = t.RunAt - q.now
	if q.atRulesLevel() {
		t.Inherited = inheritedBy(n)
	}

	if n.TtrMs == 0 {
		t.MaxAttempts = cmp.Or(n.MaxAttempts, q.Settings.GetMaxAttempts(), DefaultMaxAttempts)
		t.TimeoutMs = cmp.Or(n.TimeoutMs, q.Settings.GetTimeoutMs(), DefaultTimeoutMs)
	}

	if n.UniqueWindowMs > 0 {
		t.UniqueUntil = q.baseTime(n) + n.UniqueWindowMs
	}

	body := newBody(n)
	if t.BodyBytes = uint32(body.SizeVT()); t.BodyBytes > 0 {
		bodies.PutNoCopy(q.tx, idKey(t.Id), body)
	}
}

func newBody(n *state.NewTask) *state.Body {
	return &state.Body{Payload: n.Payload, TraceContext: n.TraceContext, Attributes: n.Attributes}
}

// action changes a task on behalf of a client, or returns an error without changing anything.
type action func(q *queue, t *state.Task, by string) error

// onTask returns the command that applies an action to one task.
func onTask(act action) func(*fsm.Tx, *state.TaskRef) (*state.Outcome, error) {
	return func(tx *fsm.Tx, req *state.TaskRef) (*state.Outcome, error) {
		q, t, err := openTask(tx, req.Id, req.Queue, req.Within...)
		if err != nil {
			return nil, err
		}
		q.forced = req.Force
		return outcome(t, act(q, t, req.By))
	}
}

func deleteTask(tx *fsm.Tx, req *state.TaskRef) (*state.Outcome, error) {
	if found, err := deleteWindow(tx, req); found || err != nil {
		return &state.Outcome{Id: req.Id}, err
	}
	return onTask(unlessMoved((*queue).delete))(tx, req)
}

func outcome(t *state.Task, err error) (*state.Outcome, error) {
	o := &state.Outcome{Id: t.Id, State: t.State, LeasedAt: t.Lease.GetStartedAt()}
	if unfinished(t.State) {
		o.RunAt = t.RunAt
	}
	return o, err
}

func (q *queue) cancel(t *state.Task, by string) error {
	revivable := q.atRulesLevel() && (t.State == state.State_FAILED || t.State == state.State_SKIPPED) // retrying its parent would revive it
	if finished(t.State) && t.State != state.State_CANCELLED && !revivable {
		return fsm.Errorf(fsm.Conflict, "cannot cancel task %d: it is already %s%s", t.Id, stateName(t.State), q.errorHint("; delete it if no retry must revive it"))
	}

	if t.State != state.State_CANCELLED {
		t.CancelRequested = q.hasValidLease(t)
		if err := q.move(t, state.State_CANCELLED, change{event: state.Transition_CANCELLED, by: by}); err != nil {
			return err
		}
	}

	if q.forced && leased(t) {
		return q.revoke(t, by)
	}
	return nil
}

// revoke ends a lease on behalf of an operator. This does not count as an attempt.
func (q *queue) revoke(t *state.Task, by string) error {
	c := change{event: state.Transition_LEASE_REVOKED, by: by}
	t.Lease.Sqs = false // invalidates the SQS receipt handle, which could otherwise still delete the task
	if t.State == state.State_CANCELLED {
		return q.move(t, t.State, c)
	}
	return q.place(t, c)
}

func (q *queue) retry(t *state.Task, by string) error {
	switch {
	case q.hasValidLease(t):
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: a worker is still running it%s", t.Id, q.errorHint("; if that worker is dead, use force"))
	case t.State == state.State_COMPLETED:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: it is completed; enqueue a new one", t.Id)
	case t.Withdrawn:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: its workflow was cancelled; submit a new one", t.Id)
	case t.ReplacedBy != 0:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: task %d has replaced it", t.Id, t.ReplacedBy)
	case t.MovedTo != 0:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: its message has moved to task %d of another queue", t.Id, t.MovedTo)
	case t.BodyDropped:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: its payload was deleted at the end of its retention period", t.Id)
	case t.Moving && !q.forced:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: it is moving to another queue; if that queue has lost data, use force", t.Id)
	case t.State == state.State_READY:
		return nil
	case finished(t.State):
		if err := q.checkUnique(t.UniqueKey); err != nil {
			return err
		}
		if err := q.checkLane(t.Type, t.Requires); err != nil {
			return err
		}
		if err := q.checkParents(t); err != nil {
			return err
		}
	}

	keepsStart := q.atRulesLevel() && finished(t.State) && q.startsLater(t) // it finished before its start time
	keepsDeadline := q.atRulesLevel() && t.State == state.State_RUNNING
	var err error

	switch {
	case leased(t) && q.forced:
		err = q.revoke(t, by)
	case leased(t):
		err = q.expireLease(t)
	}

	if err != nil {
		return err
	}

	return q.place(t, change{event: state.Transition_RETRIED, by: by, edit: func() {
		if !keepsStart {
			t.RunAt = q.now
		}

		t.Kicks++
		t.Moving = false
		if finished(t.State) && t.RetainedFrom != 0 {
			t.RetainedFrom = q.now
		}

		if finished(t.State) {
			t.Attempts = 0
			t.Disconnects = 0
			t.CancelRequested = false
			t.Progress = nil
			q.refreshInherited(t)
		}

		if t.ExpiresAt <= q.now && !keepsDeadline {
			t.ExpiresAt = 0
		}
	}})
}

func (q *queue) delete(t *state.Task, by string) error {
	if q.hasValidLease(t) {
		return fsm.Errorf(fsm.Conflict, "cannot delete task %d: a worker is still running it; cancel it and wait for its lease to end%s", t.Id, q.errorHint(", or use force"))
	}
	return q.move(t, state.State_NONE, change{event: state.Transition_DELETED, by: by})
}

package queues

import (
	"cmp"
	"errors"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func enqueue(tx *fsm.Tx, c *state.Enqueue) (*state.Enqueued, error) {
	if len(c.Tasks) != 1 {
		return nil, fsm.Errorf(fsm.Invalid, "enqueue takes one task, not %d", len(c.Tasks))
	}
	q, err := openQueue(tx, c.Queue)
	if err != nil {
		return nil, err
	}
	return q.enqueue(c.Tasks[0], c.By)
}

func enqueueBatch(tx *fsm.Tx, c *state.Enqueue) (*state.EnqueueResults, error) {
	q, err := openQueue(tx, c.Queue)
	if err != nil {
		return nil, err
	}
	r := &state.EnqueueResults{Results: make([]*state.Enqueued, len(c.Tasks))}
	for i, n := range c.Tasks {
		r.Results[i], err = q.enqueue(n, c.By)
		if refusal, ok := errors.AsType[*fsm.Error](err); ok {
			r.Results[i] = &state.Enqueued{Code: uint32(refusal.Code), Error: refusal.ForResult()}
		} else if err != nil {
			return nil, err
		}
	}
	return r, nil
}

func (q *queue) enqueue(n *state.NewTask, by string) (*state.Enqueued, error) {
	if err := q.admit(n); err != nil {
		return nil, err
	}
	t, err := q.add(n, by)
	return &state.Enqueued{Id: t.GetId(), State: t.GetState()}, err
}

// admit returns an error if the queue refuses a new task.
func (q *queue) admit(n *state.NewTask) error {
	if err := q.checkLane(n.Type, n.Requires); err != nil {
		return err
	}
	if err := q.checkUnique(n.UniqueKey); err != nil {
		return err
	}
	return q.checkQuota(1)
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
	return t, q.settle(t, n.Dependencies)
}

// newTask gives a task its id and stores its other rows. The caller must then move it. The task shares the slices and messages
// in n, so they must not change.
func (q *queue) newTask(n *state.NewTask) (*state.Task, error) {
	id, err := nextID(q.tx, q.slot)
	if err != nil {
		return nil, err
	}
	t := &state.Task{
		Id: id, Queue: q.Name, Type: n.Type, Priority: n.Priority, Requires: n.Requires, Lane: noLane, Origin: n.Origin,
		CreatedAt: q.now, RunAt: max(n.RunAt, q.now+n.DelayMs), ExpiresAt: n.ExpiresAt,
		Group: n.Group, UniqueKey: n.UniqueKey, TtrMs: n.TtrMs, Backoff: mergeBackoff(n.Backoff, q.Settings.Backoff),
		Timeline: make([]*state.Transition, 0, 3),
	}
	t.DelayMs = t.RunAt - q.now
	if n.TtrMs == 0 {
		t.MaxAttempts = cmp.Or(n.MaxAttempts, q.Settings.GetMaxAttempts(), DefaultMaxAttempts)
		t.TimeoutMs = cmp.Or(n.TimeoutMs, q.Settings.GetTimeoutMs(), DefaultTimeoutMs)
	}
	if n.ExpiresInMs > 0 {
		t.ExpiresAt = q.now + n.ExpiresInMs
	}
	if t.ExpiresAt != 0 {
		t.ExpiresAt = max(t.ExpiresAt, 1) // ranks are unsigned
	}
	if n.UniqueWindowMs > 0 {
		t.UniqueUntil = q.now + n.UniqueWindowMs
	}
	body := &state.Body{Payload: n.Payload, TraceContext: n.TraceContext}
	if t.BodyBytes = uint32(body.SizeVT()); t.BodyBytes > 0 {
		bodies.Keep(q.tx, idKey(id), body)
	}
	if n.Dependencies != nil {
		err = q.link(t, n.Dependencies)
	}
	return t, err
}

// action changes a task on behalf of a caller, or refuses without any change.
type action func(q *queue, t *state.Task, by string) error

// onTask returns the command that applies an action to one task.
func onTask(act action) func(*fsm.Tx, *state.TaskRef) (*state.Outcome, error) {
	return func(tx *fsm.Tx, c *state.TaskRef) (*state.Outcome, error) {
		q, t, err := openTask(tx, c.Id, c.Queue, c.Within...)
		if err != nil {
			return nil, err
		}
		return outcome(t, act(q, t, c.By))
	}
}

func outcome(t *state.Task, err error) (*state.Outcome, error) {
	o := &state.Outcome{Id: t.Id, State: t.State, LeasedAt: t.Lease.GetStartedAt()}
	if unfinished(t.State) {
		o.RunAt = t.RunAt
	}
	return o, err
}

func (q *queue) cancel(t *state.Task, by string) error {
	switch {
	case t.State == state.State_CANCELLED:
		return nil
	case finished(t.State):
		return fsm.Errorf(fsm.Conflict, "cannot cancel task %d: it is already %s", t.Id, stateName(t.State))
	}
	t.CancelRequested = q.held(t)
	return q.move(t, state.State_CANCELLED, change{event: state.Transition_CANCELLED, by: by})
}

func (q *queue) retry(t *state.Task, by string) error {
	switch {
	case q.held(t):
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: a worker is still running it", t.Id)
	case t.State == state.State_COMPLETED:
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: it is completed; enqueue a new one", t.Id)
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
	if leased(t) {
		if err := q.expireLease(t); err != nil {
			return err
		}
	}
	return q.place(t, change{event: state.Transition_RETRIED, by: by, edit: func() {
		t.RunAt = q.now
		t.Kicks++
		if finished(t.State) {
			t.Attempts, t.CancelRequested = 0, false
		}
		if t.ExpiresAt <= q.now {
			t.ExpiresAt = 0
		}
	}})
}

func (q *queue) delete(t *state.Task, by string) error {
	if q.held(t) {
		return fsm.Errorf(fsm.Conflict, "cannot delete task %d: a worker is still running it; cancel it and wait for its lease to end", t.Id)
	}
	return q.move(t, state.State_NONE, change{event: state.Transition_DELETED, by: by})
}

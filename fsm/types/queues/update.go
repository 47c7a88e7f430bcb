package queues

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func updateTask(tx *fsm.Tx, req *state.UpdateTask) (*state.Outcome, error) {
	ref := cmp.Or(req.Task, &state.TaskRef{})
	q, t, err := openTask(tx, ref.Id, ref.Queue, ref.Within...)
	if err != nil {
		return nil, err
	}
	if finished(t.State) || leased(t) {
		return nil, fsm.Errorf(fsm.Conflict, "cannot change task %d: it is %s", t.Id, stateName(t.State))
	}

	start := t.RunAt
	if req.RunAt != nil || req.DelayMs != nil {
		start = max(req.GetRunAt(), q.now+req.GetDelayMs())
	}
	if start > q.now && q.expiresBy(t, start) {
		return nil, fsm.Errorf(fsm.Conflict, "cannot change task %d: it would expire before that time", t.Id)
	}

	return outcome(t, q.place(t, change{event: state.Transition_UPDATED, by: ref.By, edit: func() {
		t.Priority = *cmp.Or(req.Priority, &t.Priority)
		if start > q.now || t.State != state.State_READY { // a task that remains ready keeps RunAt, the start of its wait
			t.RunAt = start
		}
		if req.RunAt != nil || req.DelayMs != nil {
			t.ChosenRunAt = start
		}
	}}))
}

// taskToReplace returns the task that n would replace: the unfinished holder of n's unique key. It returns nil if there is none, or
// if n.Replace is not set.
func (q *queue) taskToReplace(n *state.NewTask) (*state.Task, error) {
	if !n.Replace {
		return nil, nil
	}

	holder, taken, err := q.holderOf(n.UniqueKey, q.now)
	if !taken {
		return nil, err
	}

	t, err := tasks.GetNoCopy(q.r, idKey(holder))
	if err != nil || !unfinished(t.GetState()) {
		return nil, err
	}
	return t, nil
}

// checkGrowth returns an error if a replacement would add a task or bytes to a queue that has reached its quota.
func (q *queue) checkGrowth(t *state.Task, n *state.NewTask) error {
	if leased(t) {
		return q.checkQuota(1)
	}

	_, maxBytes, err := q.quota()
	if err != nil || newBody(n).SizeVT() <= int(t.BodyBytes) {
		return err
	}
	return checkUsage(q.Queue, 0, maxBytes, 1)
}

// checkReplace returns an error unless a new task can take the place of t.
func checkReplace(t *state.Task, n *state.NewTask) error {
	samePlace := t.Type == n.Type && t.Group == n.Group && t.FairnessKey == n.FairnessKey && slices.EqualFunc(t.Requires, n.Requires, samePair)
	if !samePlace {
		return fsm.Errorf(fsm.Conflict, "cannot replace task %d: it has another type, group, fairness key or required labels; cancel it first", t.Id)
	}
	if t.DependencyBytes > 0 {
		return fsm.Errorf(fsm.Conflict, "cannot replace task %d: it has dependencies or belongs to a workflow; cancel it first", t.Id)
	}
	return nil
}

// replace overwrites t, which must not be running, with the contents of n. The task keeps its id, so tasks that depend on it and
// clients that wait for it get the result of the new contents.
func (q *queue) replace(t *state.Task, n *state.NewTask, by string) error {
	return q.place(t, change{event: state.Transition_REPLACED, by: by, edit: func() {
		if t.BodyBytes > 0 {
			bodies.Delete(q.tx, idKey(t.Id))
		}

		since := t.RunAt
		t.Priority = n.Priority
		t.Origin = n.Origin
		t.Attempts = 0
		t.UniqueUntil = 0
		t.Error = ""
		t.Progress = nil
		q.fill(t, n)
		t.ChosenRunAt = t.RunAt
		t.FromSqs = false
		if t.Lease != nil && q.atMessagesLevel() { // a late DeleteMessage must not discard the new contents
			t.Lease.Sqs = false
		}

		if len(q.Jobs) > 0 {
			t.NewerThanJob = slices.Max(q.Jobs)
		}
		if t.State == state.State_READY && t.RunAt <= q.now {
			t.RunAt = since
		}
	}})
}

// addSuccessor adds a task that takes over the unique key of a leased task, whose worker already has its contents. Rejecting the new
// task would lose the update.
func (q *queue) addSuccessor(running *state.Task, n *state.NewTask, by string) (*state.Task, error) {
	q.guardKey(running)
	running.UniqueKey = ""
	running.UniqueUntil = 0
	t, err := q.add(n, by)
	running.ReplacedBy = t.GetId()
	tasks.PutNoCopy(q.tx, idKey(running.Id), running)
	return t, err
}

// replaceHolder puts a new task in the place of the unfinished task that holds its unique key.
func (q *queue) replaceHolder(holder *state.Task, n *state.NewTask, by string) (*state.Enqueued, error) {
	if leased(holder) {
		t, err := q.addSuccessor(holder, n, by)
		return &state.Enqueued{Id: t.GetId(), State: t.GetState()}, err
	}
	err := q.replace(holder, n, by)
	return &state.Enqueued{Id: holder.Id, State: holder.State, Replaced: true}, err
}

// startsLater reports whether a task has a start time that a client has set and that is still in the future.
func (q *queue) startsLater(t *state.Task) bool {
	return t.RunAt > q.now && (t.Fence == 0 || t.RunAt == t.ChosenRunAt)
}

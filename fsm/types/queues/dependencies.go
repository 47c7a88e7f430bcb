package queues

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/dedup"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

const (
	// inlineBytes bounds the parent outputs that are returned with a task, and those that an enqueue command copies directly.
	inlineBytes = 256 << 10
	// Later commands of an entry copy less, down to minInlineBytes, so that the whole entry stays small.
	minInlineBytes = 8 << 10
	// parentBytes is the size of a parent in a response, at most, without its name and output.
	parentBytes = 48
)

var (
	dependencies = message.Table[state.Dependencies, *state.Dependencies]{Prefix: 0xE5} // by idKey
	outputs      = message.Table[state.Output, *state.Output]{Prefix: 0xE6}             // by child and index of the parent
)

func hasDependencies(t *state.Task) bool { return t.GetDependencyBytes() > 0 }

// link stores the dependencies of a new task and subscribes it to its parents. For parents that are referenced by name, the
// workflow creates the subscription.
func (q *queue) link(t *state.Task, d *state.Dependencies) error {
	for i, p := range d.Parents {
		if uint16(p.Id) == q.slot && p.Id >= t.Id { // a guessed id could create a cycle; nodes check ids in other slots
			p.Unknown = true
		}

		if p.Name == "" && !p.Unknown {
			if err := q.follow(&state.Subscribe{Parent: p.Id, Revivals: p.Revivals, Subscriber: &state.Subscriber{Task: t.Id, Index: uint32(i)}}); err != nil {
				return err
			}
		}
	}

	q.keepDependencies(t, d)
	return nil
}

// follow subscribes to a parent, immediately if the parent is in the same slot.
func (q *queue) follow(s *state.Subscribe) error {
	if uint16(s.Parent) == q.slot {
		parent, err := tasks.Borrow(q.r, idKey(s.Parent))
		if err != nil {
			return err
		}

		s.Revivals = parent.GetRevivals()
		if n := outputSize(parent); q.copied+n <= max(inlineBytes/(q.tx.Op()+1), minInlineBytes) {
			q.copied += n
			return subscribe(q.tx, s.Parent, s.Subscriber, unknownParent(s.Parent))
		}
	}
	return outbox.Send(q.tx, q.slot, uint16(s.Parent), &state.Message{Kind: &state.Message_Subscribe{Subscribe: s}})
}

// outputBytes returns the size of the result and the error of a task, or 0 if it does not exist.
func outputBytes(r message.Reader, id uint64) (int, error) {
	t, err := tasks.Borrow(r, idKey(id))
	return outputSize(t), err
}

func outputSize(t *state.Task) int { return int(t.GetResultBytes()) + len(t.GetError()) }

func unknownParent(id uint64) *state.Parent { return &state.Parent{Id: id, Unknown: true} }

// keepDependencies stores d, and updates the fields of t that are derived from it.
func (q *queue) keepDependencies(t *state.Task, d *state.Dependencies) {
	dependencies.Keep(q.tx, idKey(t.Id), d)
	list := 1

	output := 0
	t.Blocked = d.Held
	for _, p := range d.Parents {
		list = list + parentBytes + len(p.Name)
		output += int(p.OutputBytes)
		t.Blocked = t.Blocked || verdict(d, p) != state.State_READY
	}

	t.DependencyBytes = uint32(list + min(output, inlineBytes))
}

// verdict returns the state that one parent implies for its child: waiting, ready, failed or skipped.
func verdict(d *state.Dependencies, p *state.Parent) state.State {
	policy := d.OnFailure
	switch {
	case p.Unknown:
		policy = d.OnUnknown
	case p.State == state.State_NONE:
		return state.State_WAITING
	case p.State == state.State_COMPLETED:
		return state.State_READY
	}

	switch policy {
	case state.Dependencies_CONTINUE:
		return state.State_READY
	case state.Dependencies_SKIP:
		return state.State_SKIPPED
	}
	return state.State_FAILED
}

// obstacle returns the state and the reason if a parent keeps a task from ever running, and otherwise NONE.
func obstacle(d *state.Dependencies) (end state.State, reason string) {
	i := slices.IndexFunc(d.Parents, func(p *state.Parent) bool { return finished(verdict(d, p)) })
	if i < 0 {
		return state.State_NONE, ""
	}

	p := d.Parents[i]
	name := strconv.FormatUint(p.Id, 10)
	what := "ended as " + stateName(p.State)
	if p.Name != "" {
		name = fmt.Sprintf("%s (task %s)", p.Name, name)
	}
	if p.Unknown {
		what = "does not exist"
	}

	return verdict(d, p), fmt.Sprintf("dependency %s %s", name, what)
}

// settle stores changed dependencies, and moves the task to the state that they imply.
func (q *queue) settle(t *state.Task, d *state.Dependencies) error {
	wasBlocked := t.Blocked
	q.keepDependencies(t, d)
	tasks.Keep(q.tx, idKey(t.Id), t)

	end, reason := obstacle(d)
	switch waiting := t.State == state.State_WAITING; {
	case d.Held:
		d.FailedWhileHeld = d.FailedWhileHeld || end != state.State_NONE
	case waiting && end != state.State_NONE:
		return q.move(t, end, change{event: state.Transition_DEPENDENCY_FAILED, err: reason, edit: func() {
			t.Repairable = end == state.State_SKIPPED && q.newRules() && repairable(d)
		}})
	case waiting && wasBlocked && !t.Blocked:
		return q.place(t, change{event: state.Transition_UNBLOCKED})
	case t.Repairable && !repairable(d):
		return q.giveUp(t)
	case (t.State == state.State_FAILED || t.State == state.State_SKIPPED) && end == state.State_NONE && !t.Withdrawn:
		if err := q.checkUnique(t.UniqueKey); err != nil {
			return ignoreRejection(err)
		}
		return q.place(t, change{event: state.Transition_DEPENDENCY_RETRIED, edit: func() { q.inheritAgain(t) }})
	}

	return nil
}

// repairable reports whether all parents that keep a task from running can still be retried.
func repairable(d *state.Dependencies) bool {
	return !slices.ContainsFunc(d.Parents, func(p *state.Parent) bool { return finished(verdict(d, p)) && (p.Gone || p.Unknown) })
}

// giveUp stores a finished task that will not be revived. For a skipped task, the normal retention applies from now on.
func (q *queue) giveUp(t *state.Task) error {
	before := entriesOf(t)
	t.Repairable = false
	return q.store(t, before)
}

// openDependent returns a task with its dependencies. They are nil if it does not exist or has none.
func openDependent(tx *fsm.Tx, id uint64) (*queue, *state.Task, *state.Dependencies, error) {
	q, t, err := openTask(tx, id, "")
	if err != nil {
		return nil, nil, nil, ignoreRejection(err)
	}
	d, err := dependencies.Borrow(tx, idKey(id))
	return q, t, d, err
}

// notice applies a notification that a task's parent has changed state.
func notice(tx *fsm.Tx, n *state.Notice) error {
	q, t, d, err := openDependent(tx, n.To.Task)
	if err != nil || d == nil || t.State == state.State_COMPLETED {
		return err
	}
	if int(n.To.Index) >= len(d.Parents) { // see startMember
		return nil
	}

	p, key, output := d.Parents[n.To.Index], itemKey(t.Id, n.To.Index), n.Parent.Output
	if p.Gone = n.Parent.Gone; onlyGone(n.Parent) {
		return q.settle(t, d)
	}
	if n.Parent.State == state.State_NONE && verdict(d, p) == state.State_READY {
		return nil // a task that continues does not wait again: the retried parent may now be behind it in its group
	}
	if err := dropOutput(tx, t.Id, int(n.To.Index), p); err != nil {
		return err
	}

	if dedup.Shared(n.Parent) {
		if err := dedup.Hold(tx, q.slot, n.Parent); err != nil {
			return err
		}
	} else if output.SizeVT() > 0 {
		outputs.Keep(tx, key, output)
	}

	p.Id, p.State, p.Unknown, p.OutputBytes = n.Parent.Id, n.Parent.State, n.Parent.Unknown, uint32(output.SizeVT())
	if p.Name != "" && p.State == state.State_CANCELLED && output.GetError() == workflowCancelled {
		if err := q.cancelMember(t); err != nil { // its own cancellation may still be under way
			return err
		}
	}
	return q.settle(t, d)
}

// checkParents returns an error if a retried task would wait forever.
func (q *queue) checkParents(t *state.Task) error {
	if !t.Blocked {
		return nil
	}

	d, err := dependencies.Get(q.r, idKey(t.Id))
	if err != nil {
		return err
	}

	for _, p := range d.Parents { // the notice that a parent was retried may still be under way
		if !q.newRules() || uint16(p.Id) != q.slot || p.Unknown || !finished(verdict(d, p)) {
			continue
		}

		parent, err := tasks.Borrow(q.r, idKey(p.Id))
		if err != nil {
			return err
		}
		if unfinished(parent.GetState()) {
			p.State = state.State_NONE
		}
	}

	if _, reason := obstacle(d); reason != "" {
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: %s; retry the dependency, or enqueue a new task", t.Id, reason)
	}
	return nil
}

// updateLinks notifies the children of a task that has changed state, and deletes the dependencies of a deleted task.
func (q *queue) updateLinks(t *state.Task, from, published state.State) error {
	if finished(from) && unfinished(t.State) {
		t.Revivals++
		t.RevivedFrom = from
	}

	if err := publish(q.tx, t, published); err != nil || !hasDependencies(t) {
		return err
	}
	if unfinished(t.State) && finished(from) && from != state.State_DEAD {
		t.Error = "" // it was the reason for the end
	}
	if t.State != state.State_NONE {
		return nil
	}

	d, err := dependencies.Borrow(q.r, idKey(t.Id))
	for i, p := range d.GetParents() {
		if err := dropOutput(q.tx, t.Id, i, p); err != nil {
			return err
		}
	}

	dependencies.Delete(q.tx, idKey(t.Id))
	return err
}

// outputOf returns the output of p, which is parent i of a child.
func outputOf(r message.Reader, child uint64, i int, p *state.Parent) (*state.Output, error) {
	if dedup.Shared(p) {
		return dedup.Borrow(r, uint16(child), p)
	}
	return outputs.Borrow(r, itemKey(child, uint32(i)))
}

// dropOutput removes a child's copy of the output of p, which is its parent i.
func dropOutput(tx *fsm.Tx, child uint64, i int, p *state.Parent) error {
	if dedup.Shared(p) {
		return dedup.Release(tx, uint16(child), p)
	}
	if p.OutputBytes > 0 {
		outputs.Delete(tx, itemKey(child, uint32(i)))
	}
	return nil
}

// parentsOf returns the parents of a task, with as many outputs as fit.
func parentsOf(r message.Reader, t *state.Task) ([]*state.Parent, error) {
	if !hasDependencies(t) {
		return nil, nil
	}

	d, err := dependencies.Get(r, idKey(t.Id))
	left := uint32(inlineBytes)
	for i, p := range d.GetParents() {
		if p.OutputBytes > 0 && p.OutputBytes <= left {
			left -= p.OutputBytes
			if p.Output, err = outputOf(r, t.Id, i, p); err != nil {
				return nil, err
			}
		}
	}

	return d.GetParents(), err
}

func getParent(v *fsm.View, c *state.ParentRef) (*state.Parent, error) {
	if _, _, err := openTask(v, c.Task, c.Queue, c.Within...); err != nil {
		return nil, err
	}

	d, err := dependencies.Get(v, idKey(c.Task))
	if err != nil {
		return nil, err
	}

	for i, p := range d.GetParents() {
		if p.Id == c.Parent {
			p.Output, err = outputOf(v, c.Task, i, p)
			return p, err
		}
	}
	return nil, fsm.Errorf(fsm.NotFound, "task %d does not depend on task %d", c.Task, c.Parent)
}

func getStates(v *fsm.View, c *state.TaskIDs) (*state.TaskStates, error) {
	r := &state.TaskStates{}
	for _, id := range c.Ids {
		last, err := counters.Borrow(v, slotKey(uint16(id)))
		if err != nil {
			return nil, err
		}

		t, err := tasks.Borrow(v, idKey(id))
		var d *state.Dependencies
		if t.GetBlocked() {
			d, err = dependencies.Borrow(v, idKey(id))
		}
		if err != nil {
			return nil, err
		}

		r.Entries = append(r.Entries, &state.TaskStates_Entry{
			State: t.GetState(), Issued: id <= taskID(last.GetTask(), uint16(id)), Held: d.GetHeld(), Revivals: t.GetRevivals(),
			Queue: t.GetQueue(), Withdrawn: t.GetWithdrawn(),
		})
	}

	return r, nil
}

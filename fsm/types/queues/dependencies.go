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
	// inlineBytes bounds the total size of the parent outputs that are returned with a task, or that an enqueue command copies without
	// going through the outbox.
	inlineBytes = 256 << 10
	// minInlineBytes is the smallest copy budget of a command. The budget shrinks from inlineBytes for later commands in the same
	// log entry, to bound the work of the whole entry.
	minInlineBytes = 8 << 10
	// parentBytes is an upper bound on the encoded size of a parent in a response, excluding its name and output.
	parentBytes = 48
)

var (
	dependencies = message.Table[state.Dependencies, *state.Dependencies]{Prefix: 0xE5} // by idKey
	outputs      = message.Table[state.Output, *state.Output]{Prefix: 0xE6}             // by child and index of the parent
)

func hasDependencies(t *state.Task) bool { return t.GetDependencyBytes() > 0 }

// linkParents stores the dependencies of a new task and subscribes it to its parents. For parents that are referenced by name, the
// workflow creates the subscription.
func (q *queue) linkParents(t *state.Task, d *state.Dependencies) error {
	for i, p := range d.Parents {
		if uint16(p.Id) == q.slot && p.Id >= t.Id { // a future id could create a cycle; the node has checked ids in other hash slots
			p.Unknown = true
		}

		if p.Name == "" && !p.Unknown {
			if err := q.subscribeToParent(&state.Subscribe{Parent: p.Id, Revivals: p.Revivals, Subscriber: &state.Subscriber{Task: t.Id, Index: uint32(i)}}); err != nil {
				return err
			}
		}
	}

	q.storeDependencies(t, d)
	return nil
}

// subscribeToParent subscribes a task to one of its parents. It does so immediately if the parent is in the same hash slot and its
// output fits into the command's copy budget, and otherwise through the outbox.
func (q *queue) subscribeToParent(s *state.Subscribe) error {
	if uint16(s.Parent) == q.slot {
		parent, err := tasks.GetNoCopy(q.r, idKey(s.Parent))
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
	t, err := tasks.GetNoCopy(r, idKey(id))
	return outputSize(t), err
}

func outputSize(t *state.Task) int { return int(t.GetResultBytes()) + len(t.GetError()) }

func unknownParent(id uint64) *state.Parent { return &state.Parent{Id: id, Unknown: true} }

// storeDependencies stores d, and updates the fields of t that are derived from it.
func (q *queue) storeDependencies(t *state.Task, d *state.Dependencies) {
	dependencies.PutNoCopy(q.tx, idKey(t.Id), d)
	listBytes := 1

	outputTotal := 0
	t.Blocked = d.Held
	for _, p := range d.Parents {
		listBytes = listBytes + parentBytes + len(p.Name)
		outputTotal += int(p.OutputBytes)
		t.Blocked = t.Blocked || impliedState(d, p) != state.State_READY
	}

	t.DependencyBytes = uint32(listBytes + min(outputTotal, inlineBytes))
}

// impliedState returns the state that one parent implies for its child: waiting, ready, failed or skipped.
func impliedState(d *state.Dependencies, p *state.Parent) state.State {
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

// dependencyFailure returns the final state (FAILED or SKIPPED) and the error text of a task that cannot run because of one of its
// parents. It returns NONE if there is no such parent.
func dependencyFailure(d *state.Dependencies) (end state.State, reason string) {
	i := slices.IndexFunc(d.Parents, func(p *state.Parent) bool { return finished(impliedState(d, p)) })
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

	return impliedState(d, p), fmt.Sprintf("dependency %s %s", name, what)
}

// applyDependencies stores changed dependencies, and moves the task to the state that they imply.
func (q *queue) applyDependencies(t *state.Task, d *state.Dependencies) error {
	wasBlocked := t.Blocked
	q.storeDependencies(t, d)
	tasks.PutNoCopy(q.tx, idKey(t.Id), t)

	if err := q.updatePins(t, t.State); err != nil {
		return err
	}

	end, reason := dependencyFailure(d)
	switch waiting := t.State == state.State_WAITING; {
	case d.Held:
		d.FailedWhileHeld = d.FailedWhileHeld || end != state.State_NONE
	case waiting && end != state.State_NONE:
		return q.move(t, end, change{event: state.Transition_DEPENDENCY_FAILED, err: reason, edit: func() {
			t.Repairable = end == state.State_SKIPPED && q.atRulesLevel() && repairable(d)
		}})
	case waiting && wasBlocked && !t.Blocked:
		return q.place(t, change{event: state.Transition_UNBLOCKED})
	case t.Repairable && !repairable(d):
		return q.markUnrepairable(t)
	case (t.State == state.State_FAILED || t.State == state.State_SKIPPED) && end == state.State_NONE && !t.Withdrawn:
		if err := q.checkUnique(t.UniqueKey); err != nil {
			return ignoreRejection(err)
		}
		return q.place(t, change{event: state.Transition_DEPENDENCY_RETRIED, edit: func() { q.refreshInherited(t) }})
	}

	return nil
}

// repairable reports whether all parents that keep a task from running can still be retried.
func repairable(d *state.Dependencies) bool {
	return !slices.ContainsFunc(d.Parents, func(p *state.Parent) bool { return finished(impliedState(d, p)) && (p.Gone || p.Unknown) })
}

// markUnrepairable records that a finished task can no longer be revived by retrying its parents. For a skipped task, the normal retention
// applies from now on.
func (q *queue) markUnrepairable(t *state.Task) error {
	before := entriesOf(t)
	t.Repairable = false
	return q.store(t, before)
}

// openDependent returns a task with its queue and its dependencies. The dependencies are nil if the task does not exist or has
// none.
func openDependent(tx *fsm.Tx, id uint64) (*queue, *state.Task, *state.Dependencies, error) {
	q, t, err := openTask(tx, id, "")
	if err != nil {
		return nil, nil, nil, ignoreRejection(err)
	}
	d, err := dependencies.GetNoCopy(tx, idKey(id))
	return q, t, d, err
}

// applyNotice applies a notification that a task's parent has changed state.
func applyNotice(tx *fsm.Tx, n *state.Notice) error {
	q, t, d, err := openDependent(tx, n.To.Task)
	if err != nil || d == nil || t.State == state.State_COMPLETED {
		return err
	}
	if int(n.To.Index) >= len(d.Parents) { // after a recovery, the notice can be from a lost workflow
		return nil
	}

	p, key, output := d.Parents[n.To.Index], itemKey(t.Id, n.To.Index), n.Parent.Output
	if p.Gone = n.Parent.Gone; isDeletionNotice(n.Parent) {
		return q.applyDependencies(t, d)
	}
	if n.Parent.State == state.State_NONE && impliedState(d, p) == state.State_READY {
		// The parent was retried, but t no longer waits for it (policy CONTINUE). Waiting again could deadlock, because the parent
		// may now be behind t in its task group.
		return nil
	}
	if err := dropOutput(tx, t.Id, int(n.To.Index), p); err != nil {
		return err
	}

	if dedup.IsShared(n.Parent) {
		if err := dedup.Retain(tx, q.slot, n.Parent); err != nil {
			return err
		}
	} else if output.SizeVT() > 0 {
		outputs.PutNoCopy(tx, key, output)
	}

	p.Id, p.State, p.Unknown, p.OutputBytes = n.Parent.Id, n.Parent.State, n.Parent.Unknown, uint32(output.SizeVT())
	if p.Name != "" && p.State == state.State_CANCELLED && output.GetError() == workflowCancelled {
		if err := q.cancelMember(t); err != nil { // the message that cancels t may still be in flight
			return err
		}
	}
	return q.applyDependencies(t, d)
}

// checkParents returns an error if t cannot be retried, because a failed or missing parent would block it forever.
func (q *queue) checkParents(t *state.Task) error {
	if !t.Blocked {
		return nil
	}

	d, err := dependencies.Get(q.r, idKey(t.Id))
	if err != nil {
		return err
	}

	for _, p := range d.Parents { // the notice that a parent was retried may still be in flight
		if !q.atRulesLevel() || uint16(p.Id) != q.slot || p.Unknown || !finished(impliedState(d, p)) {
			continue
		}

		parent, err := tasks.GetNoCopy(q.r, idKey(p.Id))
		if err != nil {
			return err
		}
		if unfinished(parent.GetState()) {
			p.State = state.State_NONE
		}
	}

	_, reason := dependencyFailure(d)
	switch {
	case reason == "":
		return nil
	case !repairable(d) && q.atRulesLevel():
		return fsm.Errorf(fsm.Conflict, "cannot retry task %d: %s, and a dependency no longer exists; enqueue a new task", t.Id, reason)
	}
	return fsm.Errorf(fsm.Conflict, "cannot retry task %d: %s; retry the dependency, or enqueue a new task", t.Id, reason)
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
		t.Error = "" // the error explained why the task had finished
	}
	if err := q.updatePins(t, from); err != nil {
		return err
	}
	if t.State != state.State_NONE {
		return nil
	}

	d, err := dependencies.GetNoCopy(q.r, idKey(t.Id))
	for i, p := range d.GetParents() {
		if err := dropOutput(q.tx, t.Id, i, p); err != nil {
			return err
		}
	}

	dependencies.Delete(q.tx, idKey(t.Id))
	return err
}

// outputOf returns the output of p, which is the child's parent at index i.
func outputOf(r message.Reader, child uint64, i int, p *state.Parent) (*state.Output, error) {
	if dedup.IsShared(p) {
		return dedup.GetNoCopy(r, uint16(child), p)
	}
	return outputs.GetNoCopy(r, itemKey(child, uint32(i)))
}

// dropOutput removes a child's copy of, or reference to, the output of p, which is its parent at index i.
func dropOutput(tx *fsm.Tx, child uint64, i int, p *state.Parent) error {
	if dedup.IsShared(p) {
		return dedup.Release(tx, uint16(child), p)
	}
	if p.OutputBytes > 0 {
		outputs.Delete(tx, itemKey(child, uint32(i)))
	}
	return nil
}

// parentsOf returns the parents of a task, with as many of their outputs as fit into inlineBytes.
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

func getParent(v *fsm.View, req *state.ParentRef) (*state.Parent, error) {
	if _, _, err := openTask(v, req.Task, req.Queue, req.Within...); err != nil {
		return nil, err
	}

	d, err := dependencies.Get(v, idKey(req.Task))
	if err != nil {
		return nil, err
	}

	for i, p := range d.GetParents() {
		if p.Id == req.Parent {
			p.Output, err = outputOf(v, req.Task, i, p)
			return p, err
		}
	}
	return nil, fsm.Errorf(fsm.NotFound, "task %d does not depend on task %d", req.Task, req.Parent)
}

func getStates(v *fsm.View, req *state.TaskIDs) (*state.TaskStates, error) {
	resp := &state.TaskStates{}
	for _, id := range req.Ids {
		last, err := counters.GetNoCopy(v, slotKey(uint16(id)))
		if err != nil {
			return nil, err
		}

		t, err := tasks.GetNoCopy(v, idKey(id))
		var d *state.Dependencies
		if t.GetBlocked() {
			d, err = dependencies.GetNoCopy(v, idKey(id))
		}
		if err != nil {
			return nil, err
		}

		resp.Entries = append(resp.Entries, &state.TaskStates_Entry{
			State: t.GetState(), Issued: id <= taskID(last.GetTask(), uint16(id)), Held: d.GetHeld(), Revivals: t.GetRevivals(),
			Queue: t.GetQueue(), Withdrawn: t.GetWithdrawn(),
		})
	}

	return resp, nil
}

package queues

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// fanOutNotices is the number of notifications that a fan-out sends per batch. All fan-outs advance at this same rate, so a
// later fan-out for a task never overtakes an earlier one.
const fanOutNotices = 32

var subscribers = message.Table[state.Subscriber, *state.Subscriber]{Prefix: 0xE7} // by task and number

func itemKey(id uint64, i uint32) string {
	return string(binary.BigEndian.AppendUint32([]byte(idKey(id)), i))
}

// maxChildren bounds the subscribers that childrenOf reads.
const maxChildren = 100

// childrenOf returns the ids of the tasks among the first maxChildren subscribers of t.
func childrenOf(r message.Reader, t *state.Task) (ids []uint64, err error) {
	for i := range min(t.Subscribers, maxChildren) {
		s, err := subscribers.GetNoCopy(r, itemKey(t.Id, i))
		if err != nil {
			return nil, err
		}
		if s.GetTask() != 0 {
			ids = append(ids, s.Task)
		}
	}
	return ids, nil
}

// subscribe notifies s now if the task is finished, and again whenever the task finishes or is retried. If the task does not
// exist, s is notified with the placeholder in missing.
func subscribe(tx *fsm.Tx, id uint64, s *state.Subscriber, missing *state.Parent) error {
	t, err := tasks.GetNoCopy(tx, idKey(id))
	if err != nil {
		return err
	}
	if t == nil {
		return notify(tx, s, missing)
	}

	if t.State != state.State_COMPLETED {
		subscribers.PutNoCopy(tx, itemKey(id, t.Subscribers), s)
		t.Subscribers++
		tasks.PutNoCopy(tx, idKey(id), t)
	}

	if !finished(publishedState(tx, t)) {
		return nil
	}

	p, err := asParent(tx, t)
	if err != nil {
		return err
	}
	return notify(tx, s, p)
}

// subscribeFromOutbox applies a subscription that arrived through the outbox. If the task finished and was retried while the message
// was in flight, the subscriber is notified of both events. The retry moved the task to the back of its task group. Without the
// notifications, its descendants would stay ahead of it in the group and deadlock.
func subscribeFromOutbox(tx *fsm.Tx, s *state.Subscribe) error {
	t, err := tasks.GetNoCopy(tx, idKey(s.Parent))
	if err != nil {
		return err
	}

	if unfinished(t.GetState()) && t.Revivals != s.Revivals {
		for _, missed := range []*state.Parent{{Id: t.Id, State: t.RevivedFrom, Output: &state.Output{Error: t.Error}}, {Id: t.Id}} {
			if err := notify(tx, s.Subscriber, missed); err != nil {
				return err
			}
		}
	}
	return subscribe(tx, s.Parent, s.Subscriber, unknownParent(s.Parent))
}

// asParent returns the state and output of t in the form in which they are sent to its subscribers.
func asParent(tx *fsm.Tx, t *state.Task) (*state.Parent, error) {
	switch {
	case !finished(t.State):
		return &state.Parent{Id: t.Id}, nil
	case t.State != state.State_COMPLETED:
		return &state.Parent{Id: t.Id, State: t.State, Output: &state.Output{Error: t.Error}}, nil
	}

	r, err := results.GetNoCopy(tx, idKey(t.Id))
	output := &state.Output{Result: r.GetResult()}
	return &state.Parent{Id: t.Id, State: t.State, Output: output, OutputBytes: uint32(output.SizeVT())}, err
}

func deletedParent(tx *fsm.Tx, id uint64) *state.Parent {
	return &state.Parent{Id: id, State: state.State_CANCELLED, Output: &state.Output{Error: "the task was deleted"}, Gone: tx.Level() >= fsm.RulesLevel}
}

// notify sends the state of p to a subscriber. It uses the outbox even within a hash slot, so that a long cascade is split into many
// small commands.
func notify(tx *fsm.Tx, s *state.Subscriber, p *state.Parent) error {
	target := uint16(s.Task)
	if s.Workflow != "" {
		if isDeletionNotice(p) {
			return nil
		}
		target = routing.Slot(s.Workflow)
		p = &state.Parent{Id: p.Id, State: p.State}
	}
	return outbox.Send(tx, uint16(p.Id), target, &state.Message{Kind: &state.Message_Notice{Notice: &state.Notice{To: s, Parent: p}}})
}

// isDeletionNotice reports whether a notification says only that an already finished parent was deleted.
func isDeletionNotice(p *state.Parent) bool { return p.Gone && p.State == state.State_NONE }

// publishedState returns the state of a task as its subscribers see it. A cancelled task does not count as finished while its
// worker may still be running.
func publishedState(tx *fsm.Tx, t *state.Task) state.State {
	if leased(t) && tx.Level() >= fsm.RulesLevel {
		return state.State_RUNNING
	}
	return t.State
}

// publish notifies the subscribers of a task that has finished, was retried or was deleted. from is the task's previous
// publishedState.
func publish(tx *fsm.Tx, t *state.Task, from state.State) (err error) {
	deleted := t.State == state.State_NONE
	if t.Subscribers == 0 || (!deleted && finished(from) == finished(publishedState(tx, t))) {
		return nil
	}

	f := &state.FanOut{Task: t.Id, To: t.Subscribers, Last: deleted || t.State == state.State_COMPLETED}
	if !deleted {
		if f.Parent, err = asParent(tx, t); err != nil {
			return err
		}
	} else if !finished(from) {
		f.Parent = deletedParent(tx, t.Id)
	} else if tx.Level() >= fsm.RulesLevel {
		f.Parent = &state.Parent{Id: t.Id, Gone: true}
	}

	if f.Last {
		t.Subscribers = 0
	}
	return fanOut(tx, f)
}

// fanOut sends one batch of notifications, and queues the remaining work as an outbox message to its own slot.
func fanOut(tx *fsm.Tx, f *state.FanOut) error {
	for end := min(f.To, f.From+fanOutNotices); f.From < end; f.From++ {
		k := itemKey(f.Task, f.From)
		s, err := subscribers.GetNoCopy(tx, k)
		if err == nil && s != nil && f.Parent != nil {
			err = notify(tx, s, f.Parent)
		}
		if err != nil {
			return err
		}
		if f.Last {
			subscribers.Delete(tx, k)
		}
	}

	if f.From == f.To {
		return nil
	}
	return outbox.Send(tx, uint16(f.Task), uint16(f.Task), &state.Message{Kind: &state.Message_FanOut{FanOut: f}})
}

// A failed task can only be repaired by retrying the parents that it has failed for, so it pins them. A pinned task is kept beyond its
// retention. A skipped task is kept only as long as its parents, so it pins them only on behalf of a task that has pinned it.

// pinGraceMs delays the retention of a task that has ended without success and has subscribers. It covers the round trip through
// the outbox that brings their pins.
const pinGraceMs = 10_000

// restartRetention is called for each transition of t, before t is stored.
func (q *queue) restartRetention(t *state.Task) {
	t.Outlived = false
	t.GraceEndsAt = 0
	if t.Subscribers > 0 && finished(t.State) && t.State != state.State_COMPLETED && q.atMessagesLevel() {
		t.GraceEndsAt = q.now + pinGraceMs
	}
}

// purge deletes a task whose retention has ended. A pinned task that could be retried only loses its timer.
func (q *queue) purge(t *state.Task) error {
	if t.Pins == 0 || t.Withdrawn || t.BodyDropped || t.ReplacedBy != 0 {
		return q.move(t, state.State_NONE, change{event: state.Transition_PURGED})
	}

	before := entriesOf(t)
	t.Outlived = true
	return q.store(t, before)
}

// updatePins pins the parents that t needs for a repair, and unpins the others. from is the previous state of t.
func (q *queue) updatePins(t *state.Task, from state.State) error {
	mayPin := func(s state.State) bool { return s == state.State_FAILED || s == state.State_SKIPPED }
	if !q.atMessagesLevel() || (!mayPin(from) && !mayPin(t.State)) {
		return nil
	}

	d, err := dependencies.GetNoCopy(q.r, idKey(t.Id))
	if d == nil {
		return err
	}

	awaitsRepair := mayPin(t.State) && (t.State == state.State_FAILED || t.Pins > 0) && !t.Withdrawn && repairable(d)
	for _, p := range d.Parents {
		needed := awaitsRepair && finished(impliedState(d, p))
		if needed == p.Pinned {
			continue
		}

		p.Pinned = needed
		dependencies.PutNoCopy(q.tx, idKey(t.Id), d)
		m := &state.Message{Kind: &state.Message_Unpin{Unpin: p.Id}}
		if needed {
			m.Kind = &state.Message_Pin{Pin: p.Id}
		}

		q.effort++
		if err := outbox.Send(q.tx, q.slot, uint16(p.Id), m); err != nil {
			return err
		}
	}
	return nil
}

// applyPin adds a pin to a task, or removes one if pinned is false.
func applyPin(tx *fsm.Tx, id uint64, pinned bool) error {
	q, t, err := openTask(tx, id, "")
	if err != nil {
		return ignoreRejection(err)
	}

	before := entriesOf(t)
	if pinned {
		t.Pins++
	} else if t.Pins > 0 { // a recovery may have lost the pin
		t.Pins--
	}
	t.Outlived = t.Outlived && t.Pins > 0

	if err := q.store(t, before); err != nil {
		return err
	}
	return q.updatePins(t, t.State)
}

package queues

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// workflowCancelled is the error of the tasks of a cancelled workflow. Their children recognize it, so it must not change.
const workflowCancelled = "the workflow was cancelled"

// receive applies an outbox message in its target slot.
func receive(tx *fsm.Tx, slot uint16, m *state.Message) error {
	switch m := m.Kind.(type) {
	case *state.Message_Enqueue:
		q, err := openQueue(tx, m.Enqueue.Queue)
		if err != nil {
			return err
		}
		return q.accept(m.Enqueue)
	case *state.Message_Subscribe:
		return subscribeFromOutbox(tx, m.Subscribe)
	case *state.Message_Notice:
		if m.Notice.To.Workflow != "" {
			return workflows.RecordTaskState(tx, slot, m.Notice)
		}
		return applyNotice(tx, m.Notice)
	case *state.Message_Pin:
		return applyPin(tx, m.Pin, true)
	case *state.Message_Unpin:
		return applyPin(tx, m.Unpin, false)
	case *state.Message_FanOut:
		return fanOut(tx, m.FanOut)
	case *state.Message_Create:
		return createMember(tx, m.Create)
	case *state.Message_Created:
		return workflows.RecordTaskID(tx, slot, m.Created)
	case *state.Message_Start:
		return startMember(tx, m.Start)
	case *state.Message_Skipped:
		return schedules.RecordSkippedRun(tx, slot, m.Skipped)
	case *state.Message_MoveOffer:
		return receiveOffer(tx, m.MoveOffer)
	case *state.Message_MoveReply:
		return receiveReply(tx, m.MoveReply)
	case *state.Message_Cancel:
		q, t, err := openTask(tx, m.Cancel, "")
		if err != nil {
			return ignoreRejection(err)
		}
		return q.cancelMember(t)
	}

	return fmt.Errorf("%w: empty message in the outbox", fsm.ErrCorrupt)
}

// receiveCost estimates the bytes of results and errors that receive copies for a message.
func receiveCost(tx *fsm.Tx, slot uint16, m *state.Message) (cost int, err error) {
	if f := m.GetFanOut(); f != nil {
		return fanOutNotices * f.SizeVT(), nil
	}
	if s := m.GetSubscribe(); s != nil {
		return outputBytes(tx, s.Parent)
	}

	for _, p := range cmp.Or(m.GetEnqueue(), m.GetCreate().GetTask()).GetDependencies().GetParents() {
		if uint16(p.Id) != slot {
			continue
		}

		n, err := outputBytes(tx, p.Id)
		if err != nil {
			return 0, err
		}
		cost += n
	}

	return min(cost, inlineBytes), nil
}

// ignoreRejection drops an error that is meant for a client, because an outbox message has no client to return it to.
func ignoreRejection(err error) error {
	if _, rejected := errors.AsType[*fsm.Error](err); rejected {
		return nil
	}
	return err
}

// accept adds a task that is already committed at its source, such as a follow-up, so there is no client to return a rejection
// to. If the task's unique key is taken, accept drops the task, unless it can replace the key's holder.
func (q *queue) accept(n *state.NewTask) error {
	if n.Sqs {
		if rejected, err := q.rejectsCopy(); rejected {
			return cmp.Or(err, q.drop(n))
		}
	}

	old, err := q.taskToReplace(n)
	if err != nil {
		return err
	}

	if old != nil && checkReplace(old, n) == nil {
		_, err := q.replaceHolder(old, n, "")
		return err
	}

	_, taken, err := q.holderOf(n.UniqueKey, max(q.now, q.baseTime(n))) // the schedule's shard time may be slightly ahead of ours
	switch {
	case err != nil || inject.On(inject.DropFollowUp):
		return err
	case taken:
		return q.drop(n)
	}

	_, err = q.add(n, "")
	return err
}

// drop counts a task that accept has discarded, and notifies the schedule that enqueued it, if any.
func (q *queue) drop(n *state.NewTask) error {
	if !q.atRulesLevel() {
		return nil
	}

	if q.exists {
		q.Totals.Dropped++
		if q.atMessagesLevel() {
			q.period().Events.Dropped++
		}
		q.save()
	}

	if n.Origin.GetSchedule() == "" {
		return nil
	}
	return outbox.Send(q.tx, q.slot, routing.Slot(n.Origin.Schedule), &state.Message{Kind: &state.Message_Skipped{Skipped: n.Origin}})
}

// followUp enqueues the follow-ups of a task of this queue.
func (q *queue) followUp(list []*state.NewTask) (err error) {
	for _, n := range list {
		if n.Queue == "" || n.Queue == q.Name {
			err = q.accept(n)
		} else {
			err = outbox.Send(q.tx, q.slot, routing.Slot(n.Queue), &state.Message{Kind: &state.Message_Enqueue{Enqueue: n}})
		}

		if err != nil {
			return err
		}
	}
	return nil
}

// createMember creates a task of a workflow, held back until the workflow starts. If its unique key is taken, the task is created
// as cancelled.
func createMember(tx *fsm.Tx, req *state.CreateMember) error {
	q, err := openQueue(tx, req.Task.Queue)
	if err != nil {
		return err
	}

	to := autoState
	first := change{event: state.Transition_ENQUEUED}
	holder, taken, err := q.holderOf(req.Task.UniqueKey, q.now)
	if err != nil {
		return err
	}
	if taken {
		to, first.err = state.State_CANCELLED, storedDuplicate+strconv.FormatUint(holder, 10)
	}

	t, err := q.newTask(req.Task)
	if err != nil {
		return err
	}

	if err := q.move(t, to, first); err != nil {
		return err
	}

	created := &state.MemberCreated{Workflow: t.Origin.WorkflowId, Index: req.Index, Id: t.Id}
	return outbox.Send(tx, q.slot, routing.Slot(created.Workflow), &state.Message{Kind: &state.Message_Created{Created: created}})
}

// startMember registers the subscribers of a workflow's task, fills in the ids of its parents, and stops holding the task back.
func startMember(tx *fsm.Tx, req *state.StartMember) error {
	for _, s := range req.Subscribers {
		if err := subscribe(tx, req.Id, s, deletedParent(tx, req.Id)); err != nil {
			return err
		}
	}

	q, t, d, err := openDependent(tx, req.Id)
	if err != nil || d == nil || len(req.Parents) > len(d.Parents) { // after a recovery, req can be from a lost workflow
		return err
	}

	for i, id := range req.Parents {
		d.Parents[i].Id = id
	}

	d.Held = false

	// A parent that failed and was retried in the meantime has moved to the back of its task group, possibly behind its
	// descendants. Fail t here and let applyDependencies revive it, so that the descendants are queued behind the parent again.
	if end, _ := dependencyFailure(d); end == state.State_NONE && d.FailedWhileHeld && unfinished(t.State) {
		if err := q.move(t, state.State_FAILED, change{event: state.Transition_DEPENDENCY_FAILED}); err != nil {
			return err
		}
	}
	return q.applyDependencies(t, d)
}

// cancelMember cancels a task because its workflow was cancelled, and marks it as withdrawn so that no retry revives it.
func (q *queue) cancelMember(t *state.Task) error {
	if t.State == state.State_COMPLETED || (finished(t.State) && !q.atRulesLevel()) {
		return nil
	}

	t.Withdrawn = q.atRulesLevel()
	if finished(t.State) {
		return cmp.Or(q.markUnrepairable(t), q.updatePins(t, t.State))
	}

	t.Error = workflowCancelled
	return q.cancel(t, "")
}

package queues

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// An SQS message moves to another queue when it is dead-lettered, or when a move task takes it out of a dead-letter queue. Both use
// one exchange through the outbox, which delivers exactly once:
//
//  1. The source sends a MoveOffer. Its task waits, so no consumer gets it, and keeps its place in its group.
//  2. The target adds a task, unless it is deleted or full, and sends a MoveReply.
//  3. The source cancels its task and drops the body, or makes the message visible again if the target has rejected it.

// SourceAttribute is the message attribute in which a dead letter stores the name of its source queue.
const SourceAttribute = "AWS.SourceQueue"

// Limits of move tasks. Replicas must agree on them, so a change needs a new feature level.
const (
	// MaxMoveRate is the default and the maximum number of messages that a move task moves per second.
	MaxMoveRate = 500
	// MaxMoveTasks is the number of move tasks that a queue remembers.
	MaxMoveTasks = 10
	// maxInTransit is the number of offers without a reply at which a move task waits.
	maxInTransit = 2 * MaxMoveRate
)

// bytesPerEffort is the number of copied bytes that count as one unit of maxEffort.
const bytesPerEffort = 256

// isPastPolicy reports whether a task has reached the maxReceiveCount of the queue's redrive policy.
func (q *queue) isPastPolicy(t *state.Task) bool {
	limit := q.Settings.Sqs.GetMaxReceives()
	return limit > 0 && t.Attempts >= limit
}

// isPastOwnLimit reports whether a task has reached a max_attempts that its producer set explicitly.
func isPastOwnLimit(t *state.Task) bool {
	return t.Inherited&inheritsAttempts == 0 && t.MaxAttempts > 0 && t.Attempts >= t.MaxAttempts
}

// isExhausted reports whether a lease command must dead-letter a task. The redrive policy applies only to leases over SQS.
//
// The receive count includes earlier queues. Task.Returned ensures that each queue still delivers a message once, so that two queues
// that are each other's dead-letter queue cannot pass it back and forth unseen.
func (q *queue) isExhausted(t *state.Task, overSQS bool) bool {
	return t.Returned && (isPastOwnLimit(t) || (overSQS && q.isPastPolicy(t)))
}

// deadLetterInOrder dead-letters an exhausted task, and the exhausted messages that follow in its FIFO group.
func (q *queue) deadLetterInOrder(t *state.Task, batch *leaseBatch) error {
	for {
		batch.deadLetters++
		err := q.deadLetter(t, batch.req)
		if err != nil {
			return err
		}

		t, err = q.nextInGroup(t, batch)
		if t == nil || !q.isExhausted(t, batch.req.Sqs) {
			return err
		}
	}
}

// isMovable reports whether a task can become a message of another queue without breaking a guarantee. Subscribers know a task by
// its id, a unique key excludes other tasks only within its queue, and a message has neither a deadline nor results of parents.
func isMovable(t *state.Task) bool {
	hasDeadline := t.ExpiresAt != 0 && !t.FromSqs
	return t.Subscribers == 0 && t.UniqueKey == "" && t.DependencyBytes == 0 && !hasDeadline
}

// deadLetter offers a task to the dead-letter queue. The task becomes dead in its own queue instead if there is none, if the worker
// is not an SQS consumer, or if the task is not movable.
func (q *queue) deadLetter(t *state.Task, req *state.LeaseTasks) error {
	target := q.Settings.Sqs.GetDeadLetterQueue()
	if target == "" || !req.Sqs || !isMovable(t) {
		q.effort += effortPerTask
		return q.move(t, state.State_DEAD, change{event: state.Transition_BURIED, by: req.Worker})
	}

	body, err := bodyOf(q.r, t)
	if err != nil {
		return err
	}

	// As in SQS, a dead letter keeps its times and its receive count, except that a FIFO queue restarts the retention period.
	offer := q.newOffer(t, body, target)
	offer.Task.Attributes = withSource(body.Attributes, q.Name)
	offer.CreatedAt = t.CreatedAt
	offer.FirstReceivedAt = t.FirstReceivedAt
	offer.Attempts = t.Attempts
	if !IsFIFO(q.Name) {
		offer.RetainedFrom = t.RetainedFrom
	}

	q.offeredTo = target
	return q.sendOffer(t, offer, req.Worker)
}

// withSource returns a copy of attributes in which SourceAttribute has the given value, or is absent if the value is empty.
func withSource(attributes []*state.Attribute, source string) []*state.Attribute {
	attributes = slices.DeleteFunc(slices.Clone(attributes), isSourceAttribute)
	if source == "" {
		return attributes
	}

	at, _ := slices.BinarySearchFunc(attributes, SourceAttribute, func(a *state.Attribute, name string) int { return cmp.Compare(a.Name, name) })
	return slices.Insert(attributes, at, &state.Attribute{Name: SourceAttribute, Type: "String", Value: source})
}

func isSourceAttribute(a *state.Attribute) bool { return a.Name == SourceAttribute }

// messageFor returns a new task for the queue target, with the contents of t and without SourceAttribute.
func messageFor(target string, t *state.Task, body *state.Body) *state.NewTask {
	return &state.NewTask{
		Queue: target, Type: t.Type, Priority: t.Priority, Group: t.Group, FairnessKey: t.FairnessKey, Sqs: true,
		Payload: body.Payload, TraceContext: body.TraceContext, Attributes: withSource(body.Attributes, ""),
	}
}

// newOffer returns an offer of a message that keeps its id, and otherwise starts anew in the queue target.
func (q *queue) newOffer(t *state.Task, body *state.Body, target string) *state.MoveOffer {
	offer := &state.MoveOffer{
		Task:        messageFor(target, t, body),
		Reply:       &state.MoveReply{Source: q.Name, SourceTask: t.Id, Target: target},
		MessageTime: t.MessageTime,
		MessageTask: MessageTask(t),
	}
	offer.Task.Requires = t.Requires
	return offer
}

// sendOffer starts the move of a task. If the outbox is full, the offer counts as rejected.
func (q *queue) sendOffer(t *state.Task, offer *state.MoveOffer, by string) error {
	q.effort += effortPerTask + int(t.BodyBytes)/bytesPerEffort
	if err := q.place(t, change{event: state.Transition_MOVING, by: by, edit: func() { t.Moving = true }}); err != nil {
		return err
	}

	target := routing.Slot(offer.Task.Queue)
	if err := outbox.CheckCapacity(q.tx, q.slot, target); err != nil {
		offer.Reply.Failure = state.MoveFailure_TARGET_FULL
		return cmp.Or(ignoreRejection(err), q.finishMove(offer.Reply))
	}
	return outbox.Send(q.tx, q.slot, target, &state.Message{Kind: &state.Message_MoveOffer{MoveOffer: offer}})
}

// receiveOffer adds an offered message to its target queue if possible, and replies.
func receiveOffer(tx *fsm.Tx, offer *state.MoveOffer) error {
	q, err := openQueue(tx, offer.Task.Queue)
	if err != nil {
		return err
	}

	reply := proto.CloneOf(offer.Reply)
	if reply.Failure, err = q.checkOffer(offer); err != nil {
		return err
	}

	if reply.Failure == state.MoveFailure_NO_FAILURE {
		if reply.TargetTask, err = q.takeOver(offer); err != nil {
			return err
		}
	}
	return outbox.Send(tx, q.slot, routing.Slot(reply.Source), &state.Message{Kind: &state.Message_MoveReply{MoveReply: reply}})
}

// checkOffer returns the reason, if any, why the queue cannot take an offered message.
func (q *queue) checkOffer(offer *state.MoveOffer) (state.MoveFailure, error) {
	if q.isGone() {
		return state.MoveFailure_NO_TARGET, nil
	}

	if err := q.reclaimBytes(); err != nil {
		return 0, err
	}
	if err := q.admit(offer.Task); err != nil {
		return state.MoveFailure_TARGET_FULL, ignoreRejection(err)
	}
	return state.MoveFailure_NO_FAILURE, nil
}

// takeOver adds the task for an offered message, and returns its id.
func (q *queue) takeOver(offer *state.MoveOffer) (uint64, error) {
	t, err := q.newTask(offer.Task)
	if err != nil {
		return 0, err
	}

	// The time of the source shard may be ahead of ours.
	t.CreatedAt = earlier(offer.CreatedAt, q.now)
	t.RetainedFrom = earlier(offer.RetainedFrom, q.now)
	t.FirstReceivedAt = min(offer.FirstReceivedAt, q.now)

	t.MessageTime = offer.MessageTime
	t.MessageTask = offer.MessageTask
	t.Attempts = offer.Attempts
	return t.Id, q.place(t, change{event: state.Transition_ENQUEUED, by: "queue " + offer.Reply.Source})
}

func receiveReply(tx *fsm.Tx, reply *state.MoveReply) error {
	q, err := openQueue(tx, reply.Source)
	if err != nil || !q.exists {
		return err
	}
	return q.finishMove(reply)
}

// finishMove applies the outcome of an offer in its source queue.
func (q *queue) finishMove(reply *state.MoveReply) error {
	q.countMove(reply)

	t, err := tasks.GetNoCopy(q.r, idKey(reply.SourceTask))
	if !t.GetMoving() { // an operator has deleted or retried the task
		return err
	}
	t.Moving = false

	// The task remains without its body, so that an operator can follow a message id to the new task.
	if reply.Failure == state.MoveFailure_NO_FAILURE {
		t.MovedTo = reply.TargetTask
		reason := fmt.Sprintf(storedMoved, reply.TargetTask, reply.Target)
		return q.move(t, state.State_CANCELLED, change{event: state.Transition_MOVED, err: reason, edit: func() { q.dropBody(t) }})
	}

	if finished(t.State) { // it was cancelled or has expired in the meantime
		return q.store(t, entriesOf(t))
	}

	// Consumers get a rejected dead letter once more before it is offered again, but other messages come first.
	if reply.MoveTask == 0 {
		t.Returned = false
		if err := q.sendToBack(t); err != nil {
			return err
		}
	}

	reason := fmt.Sprintf(storedTargetFull, reply.Target)
	if reply.Failure == state.MoveFailure_NO_TARGET {
		reason = fmt.Sprintf(storedNoTarget, reply.Target)
	}
	return q.place(t, change{event: state.Transition_MOVE_REJECTED, err: reason})
}

// unlessMoved returns an action that rejects a task whose message has left the queue or is leaving it, unless the command has Force
// set. A message id names the message's first task, so a client would otherwise believe that it has stopped the message.
func unlessMoved(act action) action {
	return func(q *queue, t *state.Task, by string) error {
		switch {
		case q.forced:
		case t.MovedTo != 0:
			return fsm.Errorf(fsm.Conflict, "cannot change task %d: its message has moved to task %d; use that id", t.Id, t.MovedTo)
		case t.Moving:
			return fsm.Errorf(fsm.Conflict, "cannot change task %d: it is moving to another queue; try again", t.Id)
		}
		return act(q, t, by)
	}
}

// countMove adds the outcome of an offer to its move task, or to the queue's count of dead letters.
func (q *queue) countMove(reply *state.MoveReply) {
	q.save()
	moved := reply.Failure == state.MoveFailure_NO_FAILURE
	if moved && reply.MoveTask == 0 {
		q.Totals.Dead++
		q.period().Events.Dead++
	}

	m := q.findMoveTask(reply.MoveTask)
	if m == nil {
		return
	}

	m.InTransit--
	m.Failure = cmp.Or(m.Failure, reply.Failure)
	switch {
	case moved:
		m.Moved++
	case reply.Failure == state.MoveFailure_NO_TARGET && m.Request.Destination == "": // other messages may come from other queues
	default: // stop, because later messages would fail too, or overtake this one
		m.After = m.Last
	}

	q.finishMoveTaskIfDone(m)
}

func (q *queue) findMoveTask(id uint64) *state.MoveTask {
	for _, m := range q.MoveTasks {
		if m.Id == id {
			return m
		}
	}
	return nil
}

// runningMoveTask returns the queue's unfinished move task, or nil.
func (q *queue) runningMoveTask() *state.MoveTask {
	if len(q.MoveTasks) == 0 || q.MoveTasks[0].FinishedAt != 0 {
		return nil
	}
	return q.MoveTasks[0]
}

func (q *queue) finishMoveTaskIfDone(m *state.MoveTask) {
	if m.FinishedAt == 0 && (m.Cancelled || (m.After == m.Last && m.InTransit == 0)) {
		m.FinishedAt = q.now
		m.Request.Within = nil // it can be large, and the queue's row is written often
	}
}

// startMoveTask starts to move the messages that are visible now. Sweeps do the work, in one step per second.
func startMoveTask(q *queue, req *state.StartMoveTask) (*state.MoveTask, error) {
	if q.isGone() {
		return nil, fsm.Errorf(fsm.NotFound, "the queue %s does not exist", q.Name)
	}
	if q.runningMoveTask() != nil {
		return nil, fsm.Errorf(fsm.Conflict, "a move task is already running for the queue %s: wait for it or cancel it", q.Name)
	}

	if err := q.advance(); err != nil {
		return nil, err
	}

	issued, err := editCounters(q.tx, q.slot)
	if err != nil {
		return nil, err
	}
	issued.Job++

	m := &state.MoveTask{
		Id:        issued.Job,
		Request:   proto.CloneOf(req),
		Last:      taskID(issued.Task, q.slot),
		Total:     q.Depth[state.State_READY] + q.Depth[state.State_WAITING],
		StartedAt: q.now,
		NextAt:    q.now,
	}
	if req.Rate != 0 { // a first step just before a full second would briefly double the rate
		m.NextAt = q.nextFullSecond()
	}

	q.MoveTasks = slices.Insert(q.MoveTasks[:min(len(q.MoveTasks), MaxMoveTasks-1)], 0, m)
	q.finishMoveTaskIfDone(m)
	return m, q.planSweep()
}

// cancelMoveTask ends a move task. Messages that it has already offered still move.
func cancelMoveTask(q *queue, ref *state.JobRef) (*state.MoveTask, error) {
	m := q.findMoveTask(ref.Id)
	if m == nil {
		return nil, fsm.Errorf(fsm.NotFound, "the move task does not exist")
	}
	if m.FinishedAt != 0 && !m.Cancelled {
		return nil, fsm.Errorf(fsm.Conflict, "cannot cancel the move task: it has already ended")
	}

	m.Cancelled = true
	q.finishMoveTaskIfDone(m)
	q.save()
	return m, nil
}

func listMoveTasks(q *queue, _ *state.QueueRef) (*state.MoveTasks, error) {
	return &state.MoveTasks{Tasks: q.MoveTasks}, nil
}

func (q *queue) nextFullSecond() int64 { return (q.now/1000 + 1) * 1000 }

// nextMoveStep returns when the running move task takes its next step, or 0 if there is none. After a restore, it waits until the
// queue is resumed, like all other work.
func (q *queue) nextMoveStep() int64 {
	m := q.runningMoveTask()
	if m == nil || m.After == m.Last || q.Restored {
		return 0
	}
	return m.NextAt
}

// continueMoveTask takes a step of the running move task, if one is due. It examines at most steps tasks.
func (q *queue) continueMoveTask(steps int) error {
	if at := q.nextMoveStep(); at == 0 || at > q.now {
		return nil
	}

	m := q.runningMoveTask()
	m.NextAt = q.nextFullSecond()

	// Read one extra id to find out whether another step is needed. Ids ascend within a group, so FIFO order is kept.
	ready, readyErr := q.idsAfter(state.State_READY, m.After, steps+1)
	waiting, waitingErr := q.idsAfter(state.State_WAITING, m.After, steps+1)
	if err := cmp.Or(readyErr, waitingErr); err != nil {
		return err
	}

	inTransitLimit := min(m.InTransit+cmp.Or(m.Request.Rate, MaxMoveRate), maxInTransit)
	for i, id := range slices.Sorted(slices.Values(slices.Concat(ready, waiting))) {
		if id > m.Last || m.After == m.Last {
			break
		}
		if i == steps || m.InTransit >= inTransitLimit || q.effort >= maxEffort {
			return nil
		}

		m.After = id
		if err := q.moveOut(m, id); err != nil {
			return err
		}
	}

	// Make another pass for the groups that were held back. After a failure, the message ahead of them may never leave.
	m.After = m.Last
	if m.HeldBack && m.Failure == state.MoveFailure_NO_FAILURE {
		m.After = 0
	}

	m.HeldBack = false
	q.finishMoveTaskIfDone(m)
	return nil
}

// moveOut offers a ready or waiting task to the destination of a move task, unless the task has to stay.
func (q *queue) moveOut(m *state.MoveTask, id uint64) error {
	t, err := q.task(id)
	if err != nil || !q.isVisible(t) {
		return err
	}

	overtakes, err := q.wouldOvertake(t)
	if err != nil {
		return err
	}
	if overtakes {
		m.HeldBack = true
		return nil
	}

	body, err := bodyOf(q.r, t)
	if err != nil {
		return err
	}

	target := m.Request.Destination
	if i := slices.IndexFunc(body.Attributes, isSourceAttribute); target == "" && i >= 0 {
		target = body.Attributes[i].Value
	}

	failure := state.MoveFailure_NO_FAILURE
	switch {
	case target == "":
		failure = state.MoveFailure_NO_SOURCE
	case !pattern.Allows(m.Request.Within, target):
		failure = state.MoveFailure_TARGET_DENIED
	case !isMovable(t):
		failure = state.MoveFailure_NOT_MOVABLE
	}

	if failure != state.MoveFailure_NO_FAILURE {
		q.effort += int(t.BodyBytes) / bytesPerEffort
		m.Failure = cmp.Or(m.Failure, failure)
		return nil
	}

	offer := q.newOffer(t, body, target)
	offer.Reply.MoveTask = m.Id
	m.InTransit++
	return q.sendOffer(t, offer, m.Request.By)
}

// wouldOvertake reports whether the task ahead of t in its group stays in the queue.
func (q *queue) wouldOvertake(t *state.Task) (bool, error) {
	if t.GroupPosition == 0 {
		return false, nil
	}

	keys, err := q.subset(setGroup, t.Group).Before(q.r, ordered.Key{Rank: t.GroupPosition}, 1)
	if len(keys) == 0 {
		return false, err
	}

	ahead, err := q.task(keys[0].ID)
	return !ahead.GetMoving(), err
}

// buryAndCopy dead-letters a task below fsm.MessagesLevel: the task becomes dead, and the dead-letter queue gets a copy.
func (q *queue) buryAndCopy(t *state.Task, c change) error {
	if err := q.move(t, state.State_DEAD, c); err != nil {
		return err
	}

	target := q.Settings.Sqs.GetDeadLetterQueue()
	if t.State != state.State_DEAD || target == "" { // a replaced task is cancelled instead
		return nil
	}

	body, err := bodyOf(q.r, t)
	if err != nil {
		return err
	}

	q.effort += int(t.BodyBytes) / bytesPerEffort
	n := messageFor(target, t, body)
	n.Attributes = withSource(body.Attributes, q.Name)
	return outbox.Send(q.tx, q.slot, routing.Slot(target), &state.Message{Kind: &state.Message_Enqueue{Enqueue: n}})
}

// rejectsCopy reports whether the queue cannot take a copy from buryAndCopy, because it is deleted or far beyond its quota.
func (q *queue) rejectsCopy() (bool, error) {
	err := q.checkQuota(FollowUpFactor)
	return q.isGone() || err != nil, ignoreRejection(err)
}

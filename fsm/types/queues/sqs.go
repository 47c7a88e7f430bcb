package queues

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// This file implements the behavior that is specific to SQS producers and consumers.

// SourceAttribute is the message attribute in which a dead-letter copy stores the name of its source queue.
const SourceAttribute = "AWS.SourceQueue"

// dedupWindowMs is how long a deduplication id is remembered.
const dedupWindowMs = 5 * 60 * 1000

// mergeSQSSettings returns s with its unset fields taken from fallback. Both may be nil, and neither is changed.
func mergeSQSSettings(s, fallback *state.SQSSettings) *state.SQSSettings {
	s, fallback = cmp.Or(s, &state.SQSSettings{}), cmp.Or(fallback, &state.SQSSettings{})
	return &state.SQSSettings{
		VisibilityTimeout:    cmp.Or(s.VisibilityTimeout, fallback.VisibilityTimeout),
		Delay:                cmp.Or(s.Delay, fallback.Delay),
		Retention:            cmp.Or(s.Retention, fallback.Retention),
		MaxMessageBytes:      cmp.Or(s.MaxMessageBytes, fallback.MaxMessageBytes),
		Wait:                 cmp.Or(s.Wait, fallback.Wait),
		DeduplicateByContent: cmp.Or(s.DeduplicateByContent, fallback.DeduplicateByContent),
		DeduplicateInGroup:   cmp.Or(s.DeduplicateInGroup, fallback.DeduplicateInGroup),
		MaxReceives:          cmp.Or(s.MaxReceives, fallback.MaxReceives),
		DeadLetterQueue:      cmp.Or(s.DeadLetterQueue, fallback.DeadLetterQueue),
		CreatedAt:            s.CreatedAt,
		ChangedAt:            s.ChangedAt,
	}
}

// fullSQSSettings returns s with all fields set.
func fullSQSSettings(s *state.SQSSettings) *state.SQSSettings {
	return mergeSQSSettings(s, &state.SQSSettings{
		VisibilityTimeout: new(uint32(30)), Delay: new(uint32(0)), Retention: new(uint32(4 * day / 1000)),
		MaxMessageBytes: new(uint32(200_000)), Wait: new(uint32(0)), DeduplicateByContent: new(false), DeduplicateInGroup: new(false),
		MaxReceives: new(uint32(0)), DeadLetterQueue: new(""),
	})
}

// changedSQSSettings returns the queue's SQS settings with changes applied. changes may be nil. If keep is set and the queue
// already has SQS settings, they are returned unchanged.
func (q *queue) changedSQSSettings(changes *state.SQSSettings, keep bool) *state.SQSSettings {
	old := q.Settings.Sqs
	if changes == nil || (keep && old != nil) {
		return old
	}

	s := mergeSQSSettings(changes, old)
	s.CreatedAt = cmp.Or(old.GetCreatedAt(), q.now)
	s.ChangedAt = q.now
	return s
}

func getSQSQueue(q *queue, _ *state.QueueRef) (*state.SQSQueue, error) {
	return &state.SQSQueue{Exists: q.exists, Deleting: q.Deleting, Settings: fullSQSSettings(q.Settings.Sqs)}, nil
}

// dedupKey returns the key under which a deduplication id is stored in the table of unique keys. The leading zero byte avoids
// collisions, because no unique key contains one. Unlike a unique key, the id stays taken for a fixed time, whatever happens to
// its task.
func dedupKey(n *state.NewTask) string { return "\x00" + n.DedupId }

// findDuplicateSend returns the task that was recently sent with the deduplication id of n.
func (q *queue) findDuplicateSend(n *state.NewTask) (id uint64, sent bool, _ error) {
	if n.DedupId == "" {
		return 0, false, nil
	}

	u, err := uniques.Get(q.r, q.scope+dedupKey(n))

	// Ignore a deduplication id from before the queue was deleted and recreated, so that it does not suppress a new message.
	if u == nil || u.HeldUntil-dedupWindowMs < q.Settings.Sqs.GetCreatedAt() {
		return 0, false, err
	}
	return u.Holder, true, nil
}

func (q *queue) recordDedupID(n *state.NewTask, id uint64) {
	if n.DedupId != "" {
		uniques.Put(q.tx, q.scope+dedupKey(n), &state.Unique{Holder: id, HeldUntil: q.now + dedupWindowMs})
	}
}

// endReceive ends an SQS lease and makes the task visible again immediately. The task becomes dead instead if it has reached the
// redrive policy's maxReceiveCount, or a max_attempts that its producer set explicitly.
func (q *queue) endReceive(t *state.Task, c change) error {
	t.Attempts++
	policy := q.Settings.Sqs

	pastPolicy := policy.GetMaxReceives() > 0 && t.Attempts >= policy.GetMaxReceives()
	pastOwnLimit := t.Inherited&inheritsAttempts == 0 && t.MaxAttempts > 0 && t.Attempts >= t.MaxAttempts
	if !pastPolicy && !pastOwnLimit {
		c.edit = func() { t.RunAt = q.now }
		return q.place(t, c)
	}

	if err := q.move(t, state.State_DEAD, c); err != nil {
		return err
	}
	if t.State != state.State_DEAD || policy.GetDeadLetterQueue() == "" { // a replaced task is cancelled instead
		return nil
	}
	return q.copyToDeadLetterQueue(policy.GetDeadLetterQueue(), t)
}

// copyToDeadLetterQueue sends a copy of a dead task to a dead-letter queue.
func (q *queue) copyToDeadLetterQueue(target string, t *state.Task) error {
	const bytesPerEffort = 256
	body, err := bodyOf(q.r, t)
	if err != nil {
		return err
	}

	q.effort += int(t.BodyBytes) / bytesPerEffort
	attributes := slices.DeleteFunc(slices.Clone(body.Attributes), func(a *state.Attribute) bool { return a.Name == SourceAttribute })
	at, _ := slices.BinarySearchFunc(attributes, SourceAttribute, func(a *state.Attribute, name string) int { return cmp.Compare(a.Name, name) })
	n := &state.NewTask{
		Queue: target, Type: t.Type, Payload: body.Payload, Priority: t.Priority, Group: t.Group, FairnessKey: t.FairnessKey, Sqs: true,
		TraceContext: body.TraceContext, Attributes: slices.Insert(attributes, at, &state.Attribute{Name: SourceAttribute, Type: "String", Value: q.Name}),
	}
	return outbox.Send(q.tx, q.slot, routing.Slot(target), &state.Message{Kind: &state.Message_Enqueue{Enqueue: n}})
}

// rejectsCopy reports whether the queue cannot take a dead-letter copy, because it is deleted or far beyond its quota. The
// original stays in its own queue either way.
func (q *queue) rejectsCopy() (bool, error) {
	err := q.checkQuota(FollowUpFactor)
	return q.isGone() || err != nil, ignoreRejection(err)
}

func changeMessages(q *queue, req *state.SQSChanges) (*state.SQSOutcomes, error) {
	resp := &state.SQSOutcomes{Outcomes: slices.Repeat([]state.SQSOutcomes_Outcome{state.SQSOutcomes_NO_QUEUE}, len(req.Changes))}
	if q.isGone() {
		return resp, nil
	}

	for i, one := range req.Changes {
		result, err := changeMessage(q.tx, req.Queue, one)
		if err != nil {
			return nil, err
		}
		resp.Outcomes[i] = result
	}
	return resp, nil
}

func changeMessage(tx *fsm.Tx, name string, req *state.SQSChanges_Change) (state.SQSOutcomes_Outcome, error) {
	if uint16(req.Token.GetId()) != routing.Slot(name) || req.Token == nil { // a task in another hash slot may be in another shard
		return state.SQSOutcomes_OUTDATED, nil
	}

	t, err := tasks.GetNoCopy(tx, idKey(req.Token.Id))
	if err != nil {
		return 0, err
	}

	// A task of another queue is treated as deleted, so that clients learn nothing about it.
	gone := t.GetQueue() != name || t.State == state.State_COMPLETED
	switch {
	case gone && req.VisibilityMs == nil:
		return state.SQSOutcomes_DONE, nil
	case gone:
		return state.SQSOutcomes_NOT_IN_FLIGHT, nil
	}

	q, t, err := openToken(tx, req.Token)
	if err != nil {
		return state.SQSOutcomes_OUTDATED, ignoreRejection(err)
	}
	if req.VisibilityMs == nil {
		return q.deleteMessage(t)
	}
	return q.changeVisibility(t, *req.VisibilityMs)
}

// deleteMessage completes a task. Its lease may have expired, as long as the task has not been leased again.
func (q *queue) deleteMessage(t *state.Task) (state.SQSOutcomes_Outcome, error) {
	switch {
	case t.State == state.State_CANCELLED && leased(t):
		return state.SQSOutcomes_DONE, q.endCancelled(t)
	case t.State == state.State_CANCELLED, t.State == state.State_EXPIRED:
		return state.SQSOutcomes_DONE, nil
	case finished(t.State):
		return state.SQSOutcomes_ENDED, nil
	case !q.hasValidLease(t) && !t.Lease.Sqs, t.State == state.State_WAITING:
		return state.SQSOutcomes_OUTDATED, nil
	}

	if !leased(t) { // the lease's expiry has already counted this attempt; do not count it twice
		t.Attempts -= min(t.Attempts, 1)
	}
	return state.SQSOutcomes_DONE, q.move(t, state.State_COMPLETED, change{event: state.Transition_COMPLETED, by: t.Lease.Worker})
}

func (q *queue) changeVisibility(t *state.Task, ms int64) (state.SQSOutcomes_Outcome, error) {
	switch {
	case !q.hasValidLease(t):
		return state.SQSOutcomes_NOT_IN_FLIGHT, nil
	case t.State == state.State_CANCELLED && ms == 0:
		return state.SQSOutcomes_DONE, q.endCancelled(t)
	case t.State == state.State_CANCELLED:
		return state.SQSOutcomes_ENDED, nil
	case ms == 0:
		return state.SQSOutcomes_DONE, q.endReceive(t, change{event: state.Transition_RELEASED, by: t.Lease.Worker, err: storedVisible})
	case t.TimeoutMs > 0 && q.now+ms > attemptEnd(t):
		return state.SQSOutcomes_TOO_LONG, nil
	}
	return state.SQSOutcomes_DONE, q.extend(t, ms)
}

package queues

import (
	"cmp"
	"crypto/subtle"
	"encoding/binary"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
)

// This file implements the behavior that is specific to SQS producers and consumers. Dead letters are in deadletters.go.

// Replicas must agree on these values, so a change needs a new feature level.
const (
	// dedupWindowMs is how long a deduplication id is remembered.
	dedupWindowMs             = 5 * 60 * 1000
	defaultMessageRetentionMs = 4 * day
	// receivesInFront is the number of receives after which a message of a standard queue goes to the back, as in SQS.
	receivesInFront = 3
	// maxEarlierReceipts limits the receipt handles of a message that still have an effect, besides the latest one.
	maxEarlierReceipts = 10
)

// IsFIFO reports whether a queue is a FIFO queue by the SQS naming convention.
func IsFIFO(queue string) bool { return strings.HasSuffix(queue, ".fifo") }

// MessageTask returns the id of the first task of an SQS message. It differs from t.Id if the message has moved between queues.
func MessageTask(t *state.Task) uint64 { return cmp.Or(t.MessageTask, t.Id) }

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
		Encrypted:            cmp.Or(s.Encrypted, fallback.Encrypted),
		ThroughputPerGroup:   cmp.Or(s.ThroughputPerGroup, fallback.ThroughputPerGroup),
		KeyReusePeriod:       cmp.Or(s.KeyReusePeriod, fallback.KeyReusePeriod),
		AllowAllRedrives:     cmp.Or(s.AllowAllRedrives, fallback.AllowAllRedrives),
		CreatedAt:            s.CreatedAt,
		ChangedAt:            s.ChangedAt,
	}
}

// fullSQSSettings returns s with the defaults of its unset fields.
func fullSQSSettings(s *state.SQSSettings) *state.SQSSettings {
	return mergeSQSSettings(s, &state.SQSSettings{
		VisibilityTimeout: new(uint32(30)), Delay: new(uint32(0)), Retention: new(uint32(defaultMessageRetentionMs / 1000)),
		MaxMessageBytes: new(uint32(sizes.MaxPayload)), Wait: new(uint32(0)), DeduplicateByContent: new(false), DeduplicateInGroup: new(false),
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

// findDuplicateSend returns the result of the recent send with the deduplication id of n, or nil if there was none.
func (q *queue) findDuplicateSend(n *state.NewTask) (*state.Enqueued, error) {
	if n.DedupId == "" {
		return nil, nil
	}

	u, err := uniques.Get(q.r, q.scope+dedupKey(n))
	if u == nil {
		return nil, err
	}

	// A deduplication id from before the queue was purged, or deleted and recreated, must not suppress a new message.
	if u.Holder <= q.PurgedThrough || u.HeldUntil-dedupWindowMs < q.Settings.Sqs.GetCreatedAt() {
		return nil, nil
	}
	return &state.Enqueued{Id: u.Holder, MessageTime: u.MessageTime}, nil
}

func (q *queue) recordDedupID(n *state.NewTask, t *state.Task) {
	if n.DedupId != "" {
		uniques.Put(q.tx, q.scope+dedupKey(n), &state.Unique{Holder: t.Id, HeldUntil: q.now + dedupWindowMs, MessageTime: t.MessageTime})
	}
}

// messageRetention returns the queue's MessageRetentionPeriod in milliseconds.
func (q *queue) messageRetention() int64 {
	if s := q.Settings.Sqs; s != nil && s.Retention != nil {
		return int64(*s.Retention) * 1000
	}
	return defaultMessageRetentionMs
}

// isVisible reports whether a ready or waiting task is held back by nothing but its group.
func (q *queue) isVisible(t *state.Task) bool {
	return !t.Blocked && !t.Moving && t.RunAt <= q.now && !q.expiresBy(t, q.now)
}

// dropBody deletes the body of a message that is being finished for good. It must be called in change.edit.
func (q *queue) dropBody(t *state.Task) {
	if t.BodyBytes > 0 {
		bodies.Delete(q.tx, idKey(t.Id))
	}

	t.BodyBytes = 0
	t.BodyDropped = true
	t.RetainedFrom = 0
	t.EarlierReceipts = nil
}

// endReceive ends an SQS lease and makes the task visible again immediately. If the task has no receives left, the next lease
// command dead-letters it, so that a slow consumer can delete it until then.
func (q *queue) endReceive(t *state.Task, c change) error {
	t.Attempts++
	isLast := q.isPastPolicy(t) || isPastOwnLimit(t)

	if q.atMessagesLevel() {
		t.Returned = true

		// A message that keeps failing must not starve the others. One without receives left stays in front, to leave the queue soon.
		if !isLast && (IsFIFO(q.Name) || t.Attempts >= receivesInFront) {
			if err := q.sendToBack(t); err != nil {
				return err
			}
		}
	} else if isLast {
		return q.buryAndCopy(t, c)
	}

	priority := q.priorityAfterReceive(t)
	c.edit = func() {
		t.RunAt = q.now
		t.Priority = priority
	}
	return q.place(t, c)
}

// priorityAfterReceive returns the priority of a task that becomes visible again. The back of its own priority is still ahead of all
// less urgent tasks, and SQS consumers have no last attempt. A task that has used up the attempts of other workers therefore
// drops to the priority of the least urgent ready task.
func (q *queue) priorityAfterReceive(t *state.Task) uint32 {
	if !q.atMessagesLevel() || t.Attempts < cmp.Or(t.MaxAttempts, DefaultMaxAttempts) || q.isExhausted(t, true) {
		return t.Priority
	}

	for priority := uint32(numPriorities); priority > max(t.Priority, 1); priority-- {
		if q.ReadyByPriority[priorityIndex(priority)] > 0 {
			return priority
		}
	}
	return t.Priority
}

// receiptOf returns the part of a lease's secret that Task.EarlierReceipts keeps.
func receiptOf(secret []byte) uint32 {
	var prefix [4]byte
	copy(prefix[:], secret)
	return binary.BigEndian.Uint32(prefix[:])
}

// recordReceipt is called before a task's latest lease is replaced by the one in req. It keeps the old receipt handle usable if both
// leases belong to SQS consumers of a standard queue.
func (q *queue) recordReceipt(t *state.Task, req *state.LeaseTasks) {
	if !req.Sqs || !t.Lease.GetSqs() || IsFIFO(q.Name) || !q.atMessagesLevel() {
		t.EarlierReceipts = nil
		return
	}

	if len(t.EarlierReceipts) == maxEarlierReceipts {
		t.EarlierReceipts = slices.Delete(t.EarlierReceipts, 0, 1)
	}
	t.EarlierReceipts = append(t.EarlierReceipts, receiptOf(t.Lease.Secret))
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
	case gone && tx.Level() >= fsm.MessagesLevel:
		return state.SQSOutcomes_DELETED, nil
	case gone:
		return state.SQSOutcomes_NOT_IN_FLIGHT, nil
	}

	if tx.Level() >= fsm.MessagesLevel {
		q, err := openQueue(tx, name)
		if err != nil {
			return 0, err
		}
		return q.useHandle(t, req)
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

// useHandle applies a change if its receipt handle still controls the message. In a FIFO queue, a handle expires with its visibility
// timeout. In a standard queue, a late call is never an error, but it has no effect once the message is out of the consumers' hands.
func (q *queue) useHandle(t *state.Task, req *state.SQSChanges_Change) (state.SQSOutcomes_Outcome, error) {
	isLatest := t.Lease != nil && req.Token.Fence == t.Fence && subtle.ConstantTimeCompare(t.Lease.Secret, req.Token.Secret) == 1
	if !isLatest && req.Token.Fence >= t.Fence {
		return state.SQSOutcomes_OUTDATED, nil
	}

	inFlight := q.hasValidLease(t)
	if !isLatest || !inFlight {
		if IsFIFO(q.Name) {
			return state.SQSOutcomes_HANDLE_EXPIRED, nil
		}

		isKnown := isLatest || slices.Contains(t.EarlierReceipts, receiptOf(req.Token.Secret))
		hasLeft := t.State == state.State_WAITING || (finished(t.State) && !leased(t))
		if !isKnown || !t.Lease.Sqs || hasLeft {
			return state.SQSOutcomes_DONE, nil
		}
	}

	switch {
	case req.VisibilityMs == nil:
		return q.deleteMessage(t)
	case inFlight:
		return q.changeVisibility(t, *req.VisibilityMs)
	}
	return state.SQSOutcomes_DONE, q.hideAgain(t, *req.VisibilityMs)
}

// hideAgain sets the visibility timeout of a message whose lease has expired. The task gets a backoff instead of a new lease, which
// the limits on running tasks might not allow.
func (q *queue) hideAgain(t *state.Task, ms int64) error {
	if leased(t) {
		if err := q.expireLease(t); err != nil {
			return err
		}
	}

	c := change{event: state.Transition_UPDATED, by: t.Lease.Worker, edit: func() { t.RunAt = q.now + ms }}
	switch {
	case ms == 0 && t.State == state.State_RETRYING:
		return q.move(t, state.State_READY, c)
	case ms > 0 && (t.State == state.State_READY || t.State == state.State_RETRYING):
		return q.move(t, state.State_RETRYING, c)
	}
	return nil
}

// deleteMessage completes a task and drops its body. The task's lease may have expired.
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

	c := change{event: state.Transition_COMPLETED, by: t.Lease.Worker}
	if q.atMessagesLevel() {
		c.edit = func() { q.dropBody(t) }
	}
	return state.SQSOutcomes_DONE, q.move(t, state.State_COMPLETED, c)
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

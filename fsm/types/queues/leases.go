package queues

import (
	"cmp"
	"crypto/subtle"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

func lease(tx *fsm.Tx, req *state.LeaseTasks) (*state.Leased, error) {
	q, err := openQueue(tx, req.Selector.GetQueue())
	if err != nil {
		return nil, err
	}

	if err := q.advance(); err != nil {
		return nil, err
	}

	resp := &state.Leased{Secret: req.Secret}
	if policy := q.Settings.GetRatePolicy(); policy == "" || policy == req.RatePolicy {
		if resp.Grants, err = q.lease(req); err != nil {
			return nil, err
		}
	}

	resp.DeadLetterQueue = q.offeredTo
	resp.Available, err = q.available(req.Selector)
	return resp, err
}

// leaseBatch is the result of a lease command so far.
type leaseBatch struct {
	req         *state.LeaseTasks
	grants      []*state.Grant
	bytes       int
	deadLetters int
}

// isFull reports whether a lease command has reached its limit of tasks or bytes, or maxEffort.
func (q *queue) isFull(b *leaseBatch) bool {
	maxBytes := int(min(cmp.Or(b.req.MaxBytes, MaxBytes), MaxBytes))
	hasProgress := len(b.grants) > 0 || b.deadLetters > 0
	return len(b.grants) >= int(min(b.req.Max, MaxTasks)) || b.bytes >= maxBytes || (hasProgress && q.effort >= maxEffort)
}

// lease leases ready tasks until the batch is full, and dead-letters those that have no receives left.
func (q *queue) lease(req *state.LeaseTasks) ([]*state.Grant, error) {
	batch := &leaseBatch{req: req}
	heads := q.heads(req.Selector)
	for !q.isFull(batch) {
		t, err := q.nextReady(heads)

		// A task can be past its expiry and still be ready if more timers are due than one command can fire. Stop here, and let
		// later commands fire the remaining timers.
		if t == nil || q.expiresBy(t, q.now) {
			return batch.grants, err
		}

		if !q.isExhausted(t, req.Sqs) {
			if err := q.grantInOrder(t, batch); err != nil {
				return nil, err
			}
			continue
		}

		if err := q.deadLetterInOrder(t, batch); err != nil {
			return nil, err
		}
		heads = q.heads(req.Selector) // other tasks may have become ready
		q.effort += len(heads)
	}

	return batch.grants, nil
}

// grantInOrder leases a task. For an SQS consumer of a FIFO queue, it also leases the messages that follow in the task's group.
func (q *queue) grantInOrder(t *state.Task, batch *leaseBatch) error {
	for {
		g, err := q.grant(t, batch.req)
		if err != nil {
			return err
		}

		batch.grants = append(batch.grants, g)
		batch.bytes += t.SizeVT() + int(t.BodyBytes+t.DependencyBytes)

		t, err = q.nextInGroup(t, batch)
		if t == nil || q.isExhausted(t, batch.req.Sqs) {
			return err
		}
		if allowed, err := q.mayLease(t, batch.req.Selector); !allowed || err != nil {
			return err
		}
	}
}

// nextInGroup returns the message behind t in its FIFO group, if that message is visible and the same SQS receive can handle it.
// Otherwise it returns nil. A message that is still in flight thus holds back all later ones.
func (q *queue) nextInGroup(t *state.Task, batch *leaseBatch) (*state.Task, error) {
	if t.GroupPosition == 0 || !batch.req.Sqs || !IsFIFO(q.Name) || !q.atMessagesLevel() || q.isFull(batch) {
		return nil, nil
	}

	keys, err := q.subset(setGroup, t.Group).From(q.r, ordered.Key{Rank: t.GroupPosition + 1}, 1)
	if len(keys) == 0 {
		return nil, err
	}

	next, err := q.task(keys[0].ID)
	if err != nil || next.State != state.State_WAITING || !q.isVisible(next) {
		return nil, err
	}

	if guarded, err := q.keyIsGuarded(next); guarded || err != nil {
		return nil, err
	}
	return next, nil
}

// grant leases a task to a worker; see LeaseTasks.
func (q *queue) grant(t *state.Task, req *state.LeaseTasks) (*state.Grant, error) {
	err := q.move(t, state.State_RUNNING, change{event: state.Transition_LEASED, by: req.Worker, edit: func() {
		t.Fence = max(t.Fence, uint32(q.tx.Recoveries())*fenceStride) + 1
		q.recordReceipt(t, req)
		t.Returned = false
		t.Lease = &state.Lease{Secret: req.Secret, Worker: req.Worker, StartedAt: q.now, LengthMs: cmp.Or(req.LeaseMs, t.TtrMs, DefaultLeaseMs), Sqs: req.Sqs}
		if req.Sqs {
			t.FirstReceivedAt = cmp.Or(t.FirstReceivedAt, q.now)
		}

		t.Progress = nil
		q.renew(t, t.Lease.LengthMs)
	}})
	return &state.Grant{Id: t.Id, Fence: t.Fence, ExpiresAt: t.Lease.ExpiresAt, Attempt: Attempt(t)}, err
}

// renew sets the lease to expire leaseMs from now, but no later than the attempt's timeout.
func (q *queue) renew(t *state.Task, leaseMs int64) {
	t.Lease.ExpiresAt = q.now + leaseMs
	if t.TimeoutMs > 0 {
		t.Lease.ExpiresAt = min(t.Lease.ExpiresAt, attemptEnd(t))
	}
}

// attemptEnd returns the deadline of the current attempt of a task with a timeout. The SQS protocol cannot report that a lease is
// shorter than requested, so an SQS client always gets the requested duration.
func attemptEnd(t *state.Task) int64 {
	if t.Lease.Sqs {
		return t.Lease.StartedAt + max(t.TimeoutMs, t.Lease.LengthMs)
	}
	return t.Lease.StartedAt + t.TimeoutMs
}

// hasValidLease reports whether t has an unexpired lease. It compares times, so the result does not depend on whether the lease's
// timer has fired. It is always false in a command with Force set, which may override leases.
func (q *queue) hasValidLease(t *state.Task) bool { return !q.forced && q.now < q.leaseEnd(t) }

// leaseEnd returns when the lease of t ends, or 0. A shard outage extends the lease, because during the outage the worker could
// neither report a result nor renew the lease.
func (q *queue) leaseEnd(t *state.Task) int64 {
	if q.tx == nil || !leased(t) {
		return t.Lease.GetExpiresAt()
	}
	return int64(q.tx.LastOutage().ExtendLease(fsm.Time(t.Lease.StartedAt), fsm.Time(t.Lease.ExpiresAt)))
}

// onLeaseTimer expires the lease of t, or reschedules its timer if an outage has extended the lease.
func (q *queue) onLeaseTimer(t *state.Task) error {
	if !q.hasValidLease(t) {
		return q.expireLease(t)
	}
	before := entriesOf(t)
	t.Lease.ExpiresAt = q.leaseEnd(t)
	return q.store(t, before)
}

// openToken returns the task whose latest lease has this token. The lease may have ended.
func openToken(tx *fsm.Tx, token *state.Token) (*queue, *state.Task, error) {
	t, err := tasks.GetNoCopy(tx, idKey(token.GetId()))
	switch {
	case err != nil:
		return nil, nil, err
	case !pattern.Allows(token.GetWithin(), t.GetQueue()):
		return nil, nil, LeaseLost(token.GetId())
	case t != nil && token.Queue != "" && token.Queue != t.Queue:
		return nil, nil, fsm.Errorf(fsm.NotFound, "task %d not found", t.Id)
	case inject.On(inject.StaleToken) && t != nil && leased(t):
	case t.GetLease() == nil || t.Fence != token.Fence || subtle.ConstantTimeCompare(t.Lease.Secret, token.Secret) == 0:
		return nil, nil, LeaseLost(token.GetId())
	}

	q, err := openQueue(tx, t.Queue)
	return q, t, err
}

// openLease returns the task whose valid lease has this token. The task is running or cancelled.
func openLease(tx *fsm.Tx, token *state.Token) (*queue, *state.Task, error) {
	q, t, err := openToken(tx, token)
	if err == nil && !q.hasValidLease(t) {
		return nil, nil, LeaseLost(t.Id)
	}
	return q, t, err
}

// Cancelled returns the error for the completion of a cancelled task.
func Cancelled(id uint64) error {
	return fsm.Errorf(fsm.Conflict, "%s: task %d was cancelled", leaseLostPrefix, id)
}

func complete(tx *fsm.Tx, req *state.Complete) (*state.Outcome, error) {
	q, t, err := openToken(tx, req.Token)
	switch {
	case err != nil:
		return nil, err
	case t.State == state.State_COMPLETED:
		return &state.Outcome{Id: t.Id, State: t.State, Repeated: !inject.On(inject.CompleteTwice)}, nil
	case t.State == state.State_CANCELLED && q.hasValidLease(t) && q.atRulesLevel(): // the worker has stopped, so unblock the task's group
		return &state.Outcome{Id: t.Id, State: t.State, Late: true}, q.endCancelled(t)
	case t.State == state.State_CANCELLED:
		return nil, Cancelled(t.Id)
	case !q.hasValidLease(t):
		return nil, LeaseLost(t.Id)
	}

	if err := q.checkFollowUps(req); err != nil {
		return nil, err
	}
	if t.ResultBytes = uint32(len(req.Result)); t.ResultBytes > 0 {
		results.PutNoCopy(tx, idKey(t.Id), &state.Result{Result: req.Result})
	}
	if err := q.move(t, state.State_COMPLETED, change{event: state.Transition_COMPLETED, by: t.Lease.Worker}); err != nil {
		return nil, err
	}

	return outcome(t, q.followUp(req.FollowUps))
}

func fail(tx *fsm.Tx, req *state.Fail) (*state.Outcome, error) {
	q, t, err := openToken(tx, req.Token)
	switch {
	case err != nil:
		return nil, err
	case !q.hasValidLease(t):
		return q.failLate(t, req.Error)
	case t.State == state.State_CANCELLED:
		return outcome(t, q.endCancelled(t))
	}

	delay := backoffDelay(t.Backoff, Attempt(t), req.Random, q.atRulesLevel())
	if req.RetryAfterMs != nil {
		delay = *req.RetryAfterMs
	}

	t.Error = req.Error // set here, because move ignores an empty error
	return outcome(t, q.failAttempt(t, req.Permanent, delay, change{event: state.Transition_FAILED, by: t.Lease.Worker, err: req.Error}))
}

// failLate stores the error from a worker whose lease has expired, because that error is more informative than the expiry.
func (q *queue) failLate(t *state.Task, reason string) (*state.Outcome, error) {
	overdue := t.State == state.State_RUNNING
	expired := t.State != state.State_COMPLETED && (t.Error == storedExpiry || t.Error == storedTimeout)
	if !q.atRulesLevel() || reason == "" || !(overdue || expired) {
		return nil, LeaseLost(t.Id)
	}

	if overdue {
		if err := q.expireLease(t); err != nil {
			return nil, err
		}
	}

	t.Error += ": " + reason
	q.updateByteCount(t)
	return &state.Outcome{Id: t.Id, Late: true}, q.store(t, entriesOf(t))
}

// failAttempt counts the current attempt of a running task as failed. The task becomes dead if last is set or it has no attempts
// left. Otherwise it is due again after delayMs.
func (q *queue) failAttempt(t *state.Task, last bool, delayMs int64, c change) error {
	t.Attempts++
	if last || (t.MaxAttempts > 0 && t.Attempts >= t.MaxAttempts) {
		return q.move(t, state.State_DEAD, c)
	}
	c.edit = func() { t.RunAt = q.now + delayMs }
	return q.place(t, c)
}

// byRestore is the actor that a task's timeline shows when a lease restored from a backup expires.
const byRestore = "(restore)"

// expireLease ends an overdue lease.
func (q *queue) expireLease(t *state.Task) error {
	c := change{event: state.Transition_LEASE_EXPIRED}
	if q.Restored && q.tx.Level() >= fsm.IsolationLevel {
		c.by = byRestore
	}

	switch {
	case t.State == state.State_CANCELLED:
		return q.move(t, t.State, c)
	case t.TimeoutMs > 0 && t.Lease.ExpiresAt >= attemptEnd(t):
		c.err = storedTimeout
	default:
		c.err = storedExpiry
	}
	t.Timeouts++
	if t.Lease.Sqs {
		return q.endReceive(t, c)
	}
	return q.failAttempt(t, false, q.delayAfterExpiry(t), c)
}

// endCancelled ends the lease of a cancelled task that its worker has released.
func (q *queue) endCancelled(t *state.Task) error {
	return q.move(t, t.State, change{event: state.Transition_RELEASED, by: t.Lease.Worker})
}

func extend(tx *fsm.Tx, req *state.Extend) (*state.Extended, error) {
	q, t, err := openLease(tx, req.Token)
	if err != nil {
		return nil, err
	}
	if t.State == state.State_RUNNING {
		err = q.extend(t, cmp.Or(req.LeaseMs, t.Lease.LengthMs))
	}
	return &state.Extended{ExpiresAt: t.Lease.ExpiresAt, Cancelled: t.State == state.State_CANCELLED, Now: q.now}, err
}

func (q *queue) extend(t *state.Task, leaseMs int64) error {
	before := entriesOf(t)
	q.renew(t, leaseMs)
	if err := q.store(t, before); err != nil {
		return err
	}
	return q.recheckKey(t) // a shortened lease may now sort before the cursor RecheckFrom, so recheckKeys would miss it
}

func reportProgress(tx *fsm.Tx, req *state.ReportProgress) (*state.Outcome, error) {
	q, t, err := openLease(tx, req.Token)
	if err != nil {
		return nil, err
	}
	t.Progress = &state.Progress{Percent: *cmp.Or(req.Percent, new(t.Progress.GetPercent())), Note: req.Note, At: q.now}
	return outcome(t, q.store(t, entriesOf(t)))
}

func release(tx *fsm.Tx, req *state.Release) (*state.Outcome, error) {
	q, t, err := openLease(tx, req.Token)
	if err != nil {
		return nil, err
	}
	if t.State == state.State_CANCELLED {
		return outcome(t, q.endCancelled(t))
	}

	return outcome(t, q.place(t, change{event: state.Transition_RELEASED, by: t.Lease.Worker, edit: func() {
		t.RunAt = q.now + req.DelayMs
		t.DelayMs = req.DelayMs
		t.Priority = *cmp.Or(req.Priority, &t.Priority)
		t.Releases++
	}}))
}

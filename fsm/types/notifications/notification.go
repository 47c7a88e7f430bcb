package notifications

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// The reasons why a delivery is waiting or was not sent. These values are stored, and are part of the API.
const (
	ReasonScheduled      = "scheduled"
	ReasonDigest         = "digest"
	ReasonQuietHours     = "quiet_hours"
	ReasonEarlierChannel = "earlier_channel"
	ReasonEscalation     = "escalation"
	ReasonProviderBusy   = "provider_busy"
	ReasonProviderDown   = "provider_down"
	ReasonRetry          = "retry"
	ReasonResent         = "resent"

	ReasonOptedOut     = "opted_out"
	ReasonCapped       = "capped"
	ReasonNoAddress    = "no_address"
	ReasonSuppressed   = "suppressed"
	ReasonNoProvider   = "no_provider"
	ReasonCancelled    = "cancelled"
	ReasonAcknowledged = "acknowledged"
	ReasonNotNeeded    = "not_needed"
	ReasonErased       = "erased"
	ReasonDropped      = "dropped"

	ReasonExpired  = "expired"
	ReasonRefused  = "refused"
	ReasonGone     = "gone"
	ReasonBounced  = "bounced"
	ReasonTemplate = "template"
	ReasonTooLarge = "too_large"
	ReasonNoAnswer = "no_answer"
)

// MaxUTCOffsetMillis is the largest UTC offset of any time zone, in milliseconds.
const MaxUTCOffsetMillis = 14 * 3600 * 1000

// VariantOf deterministically assigns a user to one of the plan's variants, by weight. It returns nil if there are none.
//
// A user has a fixed position in [0, 1): a hash bucket, and an offset within that bucket. The variants divide the interval by their
// shares, so scaling all weights moves nobody. By default there is one bucket per unit of weight, and the offset has no effect.
func VariantOf(plan *state.Plan, user string) *state.Variant {
	total := TotalWeight(plan)
	if total == 0 {
		return nil
	}

	buckets := cmp.Or(uint64(plan.VariantBuckets), total)
	name := plan.Template + "\x00" + user
	bucket := xxh3.HashString(name) % buckets
	offset, _ := bits.Mul64(xxh3.HashStringSeed(name, 1), total) // in [0, total)

	point := (bucket*total + offset) / buckets
	for _, v := range plan.Variants {
		if point < uint64(v.Weight) {
			return v
		}
		point -= uint64(v.Weight)
	}
	return nil
}

// TotalWeight returns the sum of the weights of a plan's variants.
func TotalWeight(plan *state.Plan) (total uint64) {
	for _, v := range plan.Variants {
		total += uint64(v.Weight)
	}
	return total
}

// addNotification stores a notification for a user, unless it already exists. single is true if the notification belongs to a single-user job.
func addNotification(tx *fsm.Tx, user string, id []byte, plan *state.Plan, single bool) error {
	key := userKey(user) + string(id)
	now := int64(tx.Now())
	if old, err := notifications.GetNoCopy(tx, key); err != nil || old != nil {
		return err
	}

	start := plan.Start
	if start == 0 {
		start = now
	}

	n := &state.Notification{
		User: user, Id: id, Single: single, Variant: VariantOf(plan, user), CreatedAt: now, KeepUntil: max(start, now) + Retention,
		Day: uint32(start / Day), Position: tx.Index()*fsm.MaxOps + uint64(tx.Op()),
		Plan: &state.Plan{
			Template: plan.Template, Version: plan.Version, Category: plan.Category, Priority: plan.Priority, Mandatory: plan.Mandatory,
			First: plan.First, Digest: plan.Digest, DigestKey: plan.DigestKey, Escalate: plan.Escalate, Variables: plan.Variables,
			Start: start, Local: plan.Local, Zone: plan.Zone, Lifetime: plan.Lifetime,
		},
	}

	if len(plan.Senders) > 0 {
		n.Plan.Senders = []string{ScopeFor(plan.Senders, user)}
	}

	if tx.Level() >= ResendLevel {
		n.Plan.Express = plan.Express
		n.Resendable = true
		indexRecipient(tx, n)
	}

	logEntries.PutNoCopy(tx, logKey(n), &state.Empty{})
	expireAt(tx, notifications.Prefix, key, n.KeepUntil)

	return updateNotification(tx, n, func() error {
		for i, channel := range plan.Channels {
			d := &state.Delivery{Channel: channel, UpdatedAt: now}
			if i == 0 || !isSequential(plan) {
				d.State = state.State_WAITING
				d.Reason = ReasonScheduled
				d.Due = start
			}

			if plan.Local {
				d.Due = max(now, start-MaxUTCOffsetMillis)
			}
			n.Deliveries = append(n.Deliveries, d)
		}

		if plan.Local || (plan.Digest != 0 && start > now) {
			return nil // the leader schedules it with a step command when it comes due
		}
		return schedule(tx, n, start)
	})
}

// isSequential reports whether a plan uses its channels one after another rather than all at once.
func isSequential(plan *state.Plan) bool { return plan.First || plan.Priority == pb.Critical }

// schedule sets a notification's expiry and the due time of its first deliveries. It must be called inside updateNotification.
func schedule(tx *fsm.Tx, n *state.Notification, start int64) (err error) {
	now := int64(tx.Now())
	n.ExpiresAt = start + n.Plan.Lifetime
	due := max(now, start+n.Variant.GetDelay())
	reason := ""

	if due > now {
		reason = ReasonScheduled
	}

	if n.Plan.Digest != 0 {
		reason = ReasonDigest
		due, err = joinDigest(tx, n, due)
	}

	for _, d := range n.Deliveries {
		if d.State == state.State_WAITING {
			setWaiting(n, d, due, reason)
		}
	}
	return err
}

// updateNotification calls edit, which may modify the deliveries of n. It then calls route, stores n, and updates the queues and
// totals to match.
func updateNotification(tx *fsm.Tx, n *state.Notification, edit func() error) error {
	type snapshot struct {
		entry queueEntry
		tally tally
	}

	key := notificationKey(n)
	now := int64(tx.Now())

	before := make([]snapshot, len(n.Deliveries), len(pb.Channels()))
	for i, d := range n.Deliveries {
		before[i] = snapshot{deliveryEntry(key, n, i), tallyOf(d)}
	}

	isNew := len(before) == 0
	if err := edit(); err != nil {
		return err
	}

	route(tx, n)

	// The variables are only needed for rendering, so discard them once nothing more can be sent.
	if !slices.ContainsFunc(n.Deliveries, mayStillBeSent) && !mayBeResent(n) {
		n.Plan.Variables = nil
	}

	notifications.PutNoCopy(tx, key, n)
	for i, d := range n.Deliveries {
		if isNew {
			before = append(before, snapshot{})
		}

		after := snapshot{deliveryEntry(key, n, i), tallyOf(d)}
		if after == before[i] {
			continue
		}

		d.UpdatedAt = now
		moveEntry(tx, before[i].entry, after.entry)
		if err := addToTotals(tx, n, d.Channel, after.tally.minus(before[i].tally), isNew && i == 0); err != nil {
			return err
		}
	}

	return nil
}

// dropNotification puts the open deliveries of a notification in a final state, and deletes the notification.
func dropNotification(tx *fsm.Tx, n *state.Notification, reason string) error {
	err := updateNotification(tx, n, func() error {
		n.Cancelled = true // keeps route from reviving a delivery
		for _, d := range n.Deliveries {
			if d.State == state.State_SENDING {
				d.Doubts++
			}
			if isOpen(d) {
				abandon(d, reason)
			}
		}
		return nil
	})

	notifications.Delete(tx, notificationKey(n))
	logEntries.Delete(tx, logKey(n))
	if err != nil {
		return err
	}
	return unindexRecipient(tx, n)
}

// DeliveryOf returns the delivery of a notification on a channel, or nil. n may be nil.
func DeliveryOf(n *state.Notification, channel string) *state.Delivery {
	for _, d := range n.GetDeliveries() {
		if d.Channel == channel {
			return d
		}
	}
	return nil
}

// isOpen reports whether a delivery has not reached a final state.
func isOpen(d *state.Delivery) bool { return d.State < state.State_SENT }

func isDue(d *state.Delivery, now int64) bool { return d.State == state.State_WAITING && d.Due <= now }

func isNotNeeded(d *state.Delivery) bool {
	return d.State == state.State_SKIPPED && d.Reason == ReasonNotNeeded
}

// mayStillBeSent reports whether a delivery is open, or was skipped as not needed and could be revived by fallBack.
func mayStillBeSent(d *state.Delivery) bool { return isOpen(d) || isNotNeeded(d) }

// setWaiting puts a delivery in the waiting state until due, or until the notification expires if that is earlier.
func setWaiting(n *state.Notification, d *state.Delivery, due int64, reason string) {
	if n.ExpiresAt != 0 {
		due = min(due, n.ExpiresAt)
	}

	d.State = state.State_WAITING
	d.Due = due
	d.Reason = reason
	d.Parked = ""
}

// finish sets a delivery's final state. If an earlier attempt was partly sent, the state is SENT, whatever outcome is. If an
// earlier attempt may have succeeded, any outcome other than SENT becomes UNKNOWN.
func finish(d *state.Delivery, outcome state.State, reason string) {
	switch {
	case d.PartlySent:
		outcome = state.State_SENT
		reason = ""
	case outcome != state.State_SENT && d.Doubts > 0:
		outcome = state.State_UNKNOWN
	}

	d.State = outcome
	d.Reason = reason
	d.Due = 0
	d.Parked = ""
	d.Tried = nil
	d.Done = nil
}

// abandon ends a delivery without a further attempt: as failed if it has expired, and otherwise as skipped.
func abandon(d *state.Delivery, reason string) {
	if reason == ReasonExpired {
		finish(d, state.State_FAILED, reason)
	} else {
		finish(d, state.State_SKIPPED, reason)
	}
}

// maxLogPageSize is the maximum number of notifications that one readLog query returns.
const maxLogPageSize = 1000

// readLog returns a page of a user's notifications, newest first, without their variables.
func readLog(v *fsm.View, req *state.ReadLog) (*state.Log, error) {
	user := userKey(req.User)
	limit := int(min(req.Limit, maxLogPageSize))
	keys, err := keysOf(v, logEntries.Prefix, user, string(req.From), limit+1)
	if err != nil {
		return nil, err
	}

	log := &state.Log{}
	size := 0
	for i, key := range keys {
		if i == limit || size >= maxResultBytes {
			log.Next = []byte(key)
			break
		}

		n, err := notifications.Get(v, user+key[max(0, len(key)-notificationIDSize):])
		if err != nil || n == nil {
			return log, err
		}

		if !req.OwnVariables || !n.Single {
			n.Plan.Variables = nil
		}
		log.Notifications = append(log.Notifications, n)
		size += n.SizeVT()
	}

	return log, nil
}

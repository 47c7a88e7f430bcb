package notifications

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// ReportTimeoutMillis is the time, in milliseconds, after which a leader considers an unreported attempt lost, unless it is still
// running the attempt itself. The timeout is long enough for a deposed leader to report the outcome of an HTTP request.
const ReportTimeoutMillis = 20_000

// otherChannelDelayMillis is how long a delivery with the route "first" is postponed while another channel is in flight.
const otherChannelDelayMillis = 1000

// SkipReason returns the reason why a plan cannot reach a user on a channel, or "" if it can.
func SkipReason(u *state.User, plan *state.Plan, channel string) string {
	hasAddress := AddressOf(u.Profile, channel) != ""
	switch channel {
	case pb.InApp, pb.Webhook:
		hasAddress = true
	case pb.Push:
		hasAddress = slices.ContainsFunc(u.Devices, (*state.Device).GetActive)
	}

	switch {
	case !plan.Mandatory && !Enabled(u, plan.Category, channel) && !inject.On(inject.IgnoreOptOut):
		return ReasonOptedOut
	case !hasAddress:
		return ReasonNoAddress
	case slices.Contains(u.Suppressed, channel):
		return ReasonSuppressed
	}
	return ""
}

// forbiddenReason returns the reason why a delivery must not start, or "" if it may. It does not check the frequency cap.
func forbiddenReason(r message.Reader, u *state.User, n *state.Notification, channel string, now int64) (reason string, _ error) {
	if !n.Single && !inject.On(inject.IgnoreJobCancel) {
		if tombstone, err := tombstones.GetNoCopy(r, string(JobOf(n.Id))); err != nil || tombstone != nil {
			return ReasonCancelled, err
		}
	}

	switch {
	case n.ExpiresAt == 0: // not scheduled yet, and the user's settings may still change
		return "", nil
	case now >= n.ExpiresAt:
		return ReasonExpired, nil
	}
	return SkipReason(u, n.Plan, channel), nil
}

// members holds the notifications that are sent as one message on a channel: a single notification, or the members of a digest.
type members struct {
	tx      *fsm.Tx
	channel string
	list    []*state.Notification
}

// membersOf returns the target's notifications that exist and whose delivery on the target's channel satisfies matches.
func membersOf(tx *fsm.Tx, t *state.Target, matches func(*state.Delivery) bool) (members, error) {
	m := members{tx: tx, channel: t.Channel}
	for _, id := range t.Notifications {
		n, err := notifications.GetNoCopy(tx, userKey(t.User)+string(id))
		if err != nil {
			return m, err
		}
		if d := DeliveryOf(n, t.Channel); d != nil && matches(d) {
			m.list = append(m.list, n)
		}
	}
	return m, nil
}

// update calls edit for the delivery of each member, inside updateNotification.
func (m members) update(edit func(*state.Notification, *state.Delivery)) error {
	for _, n := range m.list {
		err := updateNotification(m.tx, n, func() error {
			edit(n, DeliveryOf(n, m.channel))
			return nil
		})
		if err != nil {
			return err
		}
	}
	return m.alignFallbacks()
}

// first returns the first member and its delivery.
func (m members) first() (*state.Notification, *state.Delivery) {
	return m.list[0], DeliveryOf(m.list[0], m.channel)
}

// step applies the action that the leader chose for a due delivery: schedule, postpone, end or begin it. The leader decided from
// an earlier read, so step checks the preconditions again. Done is false in the result if the action was not taken.
func step(tx *fsm.Tx, req *state.Step) (*state.Stepped, error) {
	now := int64(tx.Now())
	m, err := membersOf(tx, req.Target, func(d *state.Delivery) bool { return isDue(d, now) })
	if err != nil || len(m.list) == 0 || len(m.list) < len(req.Target.Notifications) {
		return &state.Stepped{}, err
	}

	u, err := userOf(tx, req.Target.User)
	if err != nil {
		return nil, err
	}

	if reason, err := skipForbidden(m, u); err != nil || reason != "" {
		return &state.Stepped{Reason: reason}, err
	}
	// The user has changed since the leader read it, so the leader must decide again.
	if u.Revision != req.Revision {
		return &state.Stepped{}, nil
	}

	n, _ := m.first()
	switch action := req.Action.(type) {
	case *state.Step_Schedule:
		if n.ExpiresAt == 0 {
			err = updateNotification(tx, n, func() error { return schedule(tx, n, action.Schedule) })
		}
		return &state.Stepped{Done: true}, err
	case *state.Step_Postpone:
		return &state.Stepped{Done: true}, m.postpone(action.Postpone)
	case *state.Step_End:
		return &state.Stepped{Done: true, Reason: action.End.Reason}, m.update(func(_ *state.Notification, d *state.Delivery) {
			finish(d, action.End.State, action.End.Reason)
			d.Detail = action.End.Detail
		})
	}

	capped, err := m.isCapped(u)
	switch {
	case err != nil:
		return nil, err
	case capped:
		return &state.Stepped{Reason: ReasonCapped}, m.update(func(_ *state.Notification, d *state.Delivery) { abandon(d, ReasonCapped) })
	case req.Action == nil:
		return &state.Stepped{}, nil
	case m.waitsForOtherChannel():
		return &state.Stepped{}, m.postpone(&state.Postpone{Until: now + otherChannelDelayMillis, Reason: ReasonRetry})
	}

	return &state.Stepped{Done: true}, m.begin(u, req)
}

// skipForbidden abandons the deliveries that have a forbiddenReason. It returns the reason for the last of them, or "" if none has.
func skipForbidden(m members, u *state.User) (last string, _ error) {
	for _, n := range m.list {
		reason, err := forbiddenReason(m.tx, u, n, m.channel, int64(m.tx.Now()))
		if err != nil {
			return "", err
		}
		if reason == "" {
			continue
		}

		last = reason
		err = updateNotification(m.tx, n, func() error {
			n.Cancelled = reason == ReasonCancelled
			abandon(DeliveryOf(n, m.channel), reason)
			return nil
		})
		if err != nil {
			return "", err
		}
	}

	return last, nil
}

// waitsForOtherChannel reports whether the message must wait for the outcome of an attempt on another channel.
func (m members) waitsForOtherChannel() bool {
	if m.tx.Level() < DigestKeyLevel {
		return hasOtherChannelInFlight(m.list[0])
	}
	return slices.ContainsFunc(m.list, hasOtherChannelInFlight)
}

// hasOtherChannelInFlight reports whether a notification with the route "first" already has a delivery in flight.
func hasOtherChannelInFlight(n *state.Notification) bool {
	sending := slices.ContainsFunc(n.Deliveries, func(d *state.Delivery) bool { return d.State == state.State_SENDING })
	return sending && n.Plan.First && n.Plan.Priority != pb.Critical
}

func (m members) postpone(p *state.Postpone) error {
	return m.update(func(n *state.Notification, d *state.Delivery) {
		setWaiting(n, d, max(p.Until, int64(m.tx.Now())), p.Reason)
		d.Parked = p.Parked
		d.ReachedTurn = n.ExpiresAt != 0
	})
}

// begin marks the deliveries as in flight for a new attempt. If req has an inbox item, begin instead adds the item to the
// user's inbox and marks the deliveries as sent.
func (m members) begin(u *state.User, req *state.Step) error {
	now := int64(m.tx.Now())
	countedAt, err := m.countTowardCaps(u)
	if err != nil {
		return err
	}

	item := req.GetItem()
	if item != nil {
		item.Notifications = req.Target.Notifications
		if err := addItem(m.tx, u.Id, item); err != nil {
			return err
		}
	}

	return m.update(func(_ *state.Notification, d *state.Delivery) {
		d.ReachedTurn = true
		d.CountedAt = countedAt
		d.Attempts++
		if m.tx.Level() >= DigestKeyLevel {
			d.OtherMembers = uint32(len(m.list) - 1)
		}

		if item != nil {
			finish(d, state.State_SENT, "")
			d.Engagement = state.Engagement_DELIVERED
			d.InboxId = item.Id
			return
		}

		d.State = state.State_SENDING
		d.Due = now + ReportTimeoutMillis
		d.Reason = ""
		d.Parked = ""
		d.Attempt = req.GetBegin().GetAttempt()
		d.Provider = req.GetBegin().GetProvider()
		d.MessageId = req.GetBegin().GetMessageId()
		d.Address = AddressOf(u.Profile, m.channel)
	})
}

// report stores the outcome of an attempt. It is idempotent.
func report(tx *fsm.Tx, req *state.Report) (*state.Dropped, error) {
	outcome := req.End.GetState()
	m, err := membersOf(tx, req.Target, func(d *state.Delivery) bool {
		// A deposed leader may still report the outcome of an attempt that was considered lost.
		inDoubt := d.State == state.State_UNKNOWN || (d.State == state.State_WAITING && d.Doubts > 0)
		return d.Attempt == req.Attempt && (d.State == state.State_SENDING || (inDoubt && outcome == state.State_SENT))
	})
	if err != nil || len(m.list) == 0 {
		return &state.Dropped{}, err
	}

	n, d := m.first()

	// A message that definitely did not arrive does not count toward the frequency cap.
	notArrived := outcome == state.State_FAILED && d.Doubts == 0 && !d.PartlySent && !req.PartlySent
	if notArrived {
		if err := refundCap(tx, n.User, n.Plan.Category, m.channel, d.CountedAt); err != nil {
			return nil, err
		}
	}

	err = m.update(func(n *state.Notification, d *state.Delivery) {
		if notArrived {
			d.CountedAt = 0
		}
		if outcome == state.State_UNKNOWN {
			d.Doubts++
		}

		d.Detail = req.End.GetDetail()
		d.PartlySent = d.PartlySent || req.PartlySent
		if req.RetryAfter == 0 {
			finish(d, outcome, req.End.GetReason())
			return
		}

		setWaiting(n, d, int64(tx.Now())+req.RetryAfter, ReasonRetry)
		d.Tried = req.Tried
		d.Done = req.Done
	})
	if err != nil || req.Gone == nil {
		return &state.Dropped{}, err
	}

	return removeGoneAddress(tx, n.User, m.channel, req.Gone)
}

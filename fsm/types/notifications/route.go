package notifications

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// route decides which of a notification's deliveries may proceed. It runs after every change to the notification.
func route(tx *fsm.Tx, n *state.Notification) {
	now := int64(tx.Now())
	switch {
	case n.Cancelled:
		skipWaiting(n, ReasonCancelled)
	case n.Acknowledged && !inject.On(inject.IgnoreAck):
		skipWaiting(n, ReasonAcknowledged)
	case n.Plan.Priority == pb.Critical:
		escalate(n, now)
	case n.Plan.First && tx.Level() >= DigestKeyLevel && isOnlyPartlySent(n):
		skipFallbacks(n)
	case n.Plan.First:
		fallBack(n, now)
	}
}

// skipWaiting skips all deliveries that are neither in flight nor finished.
func skipWaiting(n *state.Notification, reason string) {
	for _, d := range n.Deliveries {
		if d.State == state.State_STANDBY || d.State == state.State_WAITING {
			abandon(d, reason)
		}
	}
}

// isOnlyPartlySent reports whether a push has reached some of the user's devices and is still being sent to others, while no other
// channel has succeeded.
func isOnlyPartlySent(n *state.Notification) bool {
	isPartlySent := func(d *state.Delivery) bool { return d.PartlySent && isOpen(d) }
	return slices.ContainsFunc(n.Deliveries, isPartlySent) && !slices.ContainsFunc(n.Deliveries, isSent)
}

func isSent(d *state.Delivery) bool { return d.State == state.State_SENT }

// skipFallbacks ends the route after a partial success. The push itself continues, so that the other devices get it too.
func skipFallbacks(n *state.Notification) {
	for _, d := range n.Deliveries {
		if isOpen(d) && d.State != state.State_SENDING && !d.PartlySent {
			abandon(d, ReasonNotNeeded)
		}
	}
}

// escalate schedules each channel one escalation interval after the previous channel, or immediately if the previous channel
// failed or was skipped.
func escalate(n *state.Notification, now int64) {
	for i := 1; i < len(n.Deliveries); i++ {
		previous := n.Deliveries[i-1]
		d := n.Deliveries[i]
		if d.State == state.State_STANDBY && (previous.ReachedTurn || !isOpen(previous)) {
			setWaiting(n, d, now+n.Plan.Escalate, ReasonEscalation)
		}

		previousFailed := previous.State == state.State_FAILED || previous.State == state.State_SKIPPED
		if previousFailed && d.State == state.State_WAITING && d.Reason == ReasonEscalation {
			setWaiting(n, d, min(now, d.Due), "")
		}
	}
}

// attemptsBeforeFallback is the number of attempts on one channel after which the next channel is tried as well.
const attemptsBeforeFallback = 3

// fallBack tries the channels in order until one succeeds. A bounce can undo a success, in which case the channels that were
// skipped as not needed are revived.
func fallBack(n *state.Notification, now int64) {
	if slices.ContainsFunc(n.Deliveries, isSent) {
		skipWaiting(n, ReasonNotNeeded)
		return
	}

	for _, d := range n.Deliveries {
		if isNotNeeded(d) && now < n.ExpiresAt {
			d.State = state.State_STANDBY
			d.Reason = ""
		}
	}

	nextDue := now
	reason := ""
	for _, d := range n.Deliveries {
		waiting := d.State == state.State_WAITING && !d.PartlySent
		switch {
		case d.State == state.State_STANDBY:
			setWaiting(n, d, nextDue, reason)
			return
		case waiting && d.Reason == ReasonEarlierChannel:
			setWaiting(n, d, min(nextDue, d.Due), reason)
			return
		case !isOpen(d), waiting && isUnlikelyToSend(n, d): // do not wait for this channel; consider the next one
		case waiting && (d.Reason == ReasonRetry || d.Reason == ReasonProviderBusy):
			// Give this channel half of the remaining TTL, so that the next channel can still be tried before the expiry.
			nextDue = now + (n.ExpiresAt-now)/2
			reason = ReasonEarlierChannel
		default:
			return
		}
	}
}

// isUnlikelyToSend reports whether a waiting delivery is so unlikely to succeed that the next channel should not wait for it.
func isUnlikelyToSend(n *state.Notification, d *state.Delivery) bool {
	willExpire := n.ExpiresAt != 0 && d.Due >= n.ExpiresAt
	return willExpire || d.Attempts >= attemptsBeforeFallback || d.Reason == ReasonProviderDown
}

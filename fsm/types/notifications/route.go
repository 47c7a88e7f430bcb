package notifications

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// route decides which deliveries have their turn. It runs after every change of a notification.
func route(n *state.Notification, now int64) {
	switch {
	case n.Cancelled:
		skipWaiting(n, ReasonCancelled)
	case n.Acknowledged && !inject.On(inject.IgnoreAck):
		skipWaiting(n, ReasonAcknowledged)
	case n.Plan.Priority == pb.Critical:
		escalate(n, now)
	case n.Plan.First:
		fallBack(n, now)
	}
}

func skipWaiting(n *state.Notification, reason string) {
	for _, d := range n.Deliveries {
		if d.State == state.State_STANDBY || d.State == state.State_WAITING {
			giveUp(d, reason)
		}
	}
}

// escalate gives each channel its turn a while after the previous one, or at once if that one has no chance.
func escalate(n *state.Notification, now int64) {
	for i := 1; i < len(n.Deliveries); i++ {
		previous := n.Deliveries[i-1]
		d := n.Deliveries[i]
		if d.State == state.State_STANDBY && (previous.ReachedTurn || !isOpen(previous)) {
			wait(n, d, now+n.Plan.Escalate, ReasonEscalation)
		}

		hopeless := previous.State == state.State_FAILED || previous.State == state.State_SKIPPED
		if hopeless && d.State == state.State_WAITING && d.Reason == ReasonEscalation {
			wait(n, d, min(now, d.Due), "")
		}
	}
}

// patience is the number of attempts after which the next channel is tried too.
const patience = 3

// fallBack uses the channels in their order until one succeeds. A bounce can undo a success, so the spare channels may return.
func fallBack(n *state.Notification, now int64) {
	if slices.ContainsFunc(n.Deliveries, func(d *state.Delivery) bool { return d.State == state.State_SENT }) {
		skipWaiting(n, ReasonNotNeeded)
		return
	}

	for _, d := range n.Deliveries {
		if isSpare(d) && now < n.ExpiresAt {
			d.State = state.State_STANDBY
			d.Reason = ""
		}
	}

	turn := now
	reason := ""
	for _, d := range n.Deliveries {
		waiting := d.State == state.State_WAITING && !d.PartlySent
		switch {
		case d.State == state.State_STANDBY:
			wait(n, d, turn, reason)
			return
		case waiting && d.Reason == ReasonEarlierChannel:
			wait(n, d, min(turn, d.Due), reason)
			return
		case !isOpen(d), waiting && isStruggling(n, d):
		case waiting && (d.Reason == ReasonRetry || d.Reason == ReasonProviderBusy):
			// It gets half of the time that is left, so that the next channel has a chance too.
			turn = now + (n.ExpiresAt-now)/2
			reason = ReasonEarlierChannel
		default:
			return
		}
	}
}

// isStruggling reports whether the next channel should not wait for a delivery that is waiting.
func isStruggling(n *state.Notification, d *state.Delivery) bool {
	willExpire := n.ExpiresAt != 0 && d.Due >= n.ExpiresAt
	return willExpire || d.Attempts >= patience || d.Reason == ReasonProviderDown
}

package notifications

import (
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// receipt applies a delivery receipt or an acknowledgement to a notification. A delivery receipt also applies to the other members
// of the digest that were sent in the same message.
//
// With req.UseSuppressionList, the result has the delivery's address as it was sent, its channel and its sender's scope.
func receipt(tx *fsm.Tx, req *state.Receipt) (*state.Suppression, error) {
	n, err := findNotification(tx, req.User, req.Id)
	if err != nil {
		return nil, err
	}

	d := DeliveryOf(n, req.Channel)
	switch {
	case n == nil:
		return nil, fsm.Errorf(fsm.NotFound, "the user has no notification of this job")
	case d == nil && req.Channel != "":
		return nil, fsm.Errorf(fsm.NotFound, "the notification has no delivery on the channel %s", req.Channel)
	case req.FromTicket && couldStopMandatory(n, d, req.Type):
		return nil, fsm.Errorf(fsm.Conflict, "this event could stop a mandatory delivery, so a ticket cannot report it: report it from your service")
	case req.Type == state.Receipt_ACKNOWLEDGED:
		return &state.Suppression{}, updateNotification(tx, n, func() error {
			n.Acknowledged = true
			return nil
		})
	case d == nil || !mayHaveArrived(d):
		return nil, fsm.Errorf(fsm.Conflict, "the notification has not been sent on the channel %s", req.Channel)
	case req.Attempt != 0 && req.Attempt != d.Attempt: // the receipt is for an earlier attempt
		return &state.Suppression{}, nil
	}

	if d.InboxId != 0 && engagementOf(req.Type) >= state.Engagement_READ {
		if _, err := markRead(tx, &state.MarkRead{User: req.User, Ids: []uint64{d.InboxId}}); err != nil {
			return nil, err
		}
	}

	list, err := digestMembers(tx, n, d.Channel, func(other *state.Delivery) bool {
		return mayHaveArrived(other) && other.Attempt == d.Attempt && other.InboxId == d.InboxId
	})
	if err != nil {
		return nil, err
	}

	err = members{tx, d.Channel, list}.update(func(_ *state.Notification, d *state.Delivery) { applyReceipt(d, req) })
	if err != nil {
		return nil, err
	}

	if req.UseSuppressionList {
		return &state.Suppression{Address: d.Address, Channel: d.Channel, Scope: ScopeFor(n.Plan.Senders, n.User)}, nil
	}

	switch req.Type {
	case state.Receipt_BOUNCED, state.Receipt_COMPLAINED:
		err = suppressInProfile(tx, req.User, d.Channel, d.Address)
	case state.Receipt_GONE:
		_, err = removeGoneAddress(tx, req.User, d.Channel, &state.Gone{Address: d.Address})
	}
	return &state.Suppression{}, err
}

// couldStopMandatory reports whether a receipt for d, which may be nil, could keep a mandatory message from being sent. Whoever has
// taken over a user's session must not be able to stop the warning about it.
func couldStopMandatory(n *state.Notification, d *state.Delivery, kind state.Receipt_Type) bool {
	switch {
	case !n.Plan.Mandatory:
		return false
	case kind == state.Receipt_ACKNOWLEDGED:
		return n.Plan.Priority != pb.Critical // an escalation is meant to end this way
	case d.GetChannel() == pb.InApp:
		return false
	}

	// Proof of arrival ends the retries, and prevents a fallback after a bounce.
	return d.GetState() != state.State_SENT || (n.Plan.First && d.Channel != pb.Push)
}

// findNotification returns a notification by its id or, given a job id, the job's newest notification. It returns nil if there
// is none.
func findNotification(tx *fsm.Tx, user string, id []byte) (*state.Notification, error) {
	key := userKey(user) + string(id)
	if len(id) == notificationIDSize {
		return notifications.GetNoCopy(tx, key)
	}

	// Opening an iterator is expensive, because it flushes all modified rows. Try a point lookup first, which finds the
	// notification of a single-user job.
	if n, err := notifications.GetNoCopy(tx, userKey(user)+string(notificationID(id, 0))); err != nil || n.GetSingle() {
		return n, err
	}

	runs, err := keysOf(tx, notifications.Prefix, key, "", 1)
	if err != nil || len(runs) == 0 {
		return nil, err
	}
	return notifications.GetNoCopy(tx, key+runs[0])
}

// mayHaveArrived reports whether a message was sent, or may have been.
func mayHaveArrived(d *state.Delivery) bool {
	failedLater := d.State == state.State_FAILED && d.Reason == ReasonBounced
	return d.State == state.State_SENDING || d.State == state.State_SENT || d.Doubts > 0 || d.PartlySent || failedLater
}

func engagementOf(t state.Receipt_Type) state.Engagement {
	switch t {
	case state.Receipt_DELIVERED, state.Receipt_COMPLAINED:
		return state.Engagement_DELIVERED
	case state.Receipt_READ:
		return state.Engagement_READ
	case state.Receipt_CLICKED:
		return state.Engagement_CLICKED
	}
	return state.Engagement_NONE
}

// applyReceipt updates a delivery from a delivery receipt. The result does not depend on the order of receipts: proof of arrival
// overrides a bounce, and a bounce overrides acceptance.
func applyReceipt(d *state.Delivery, req *state.Receipt) {
	failure := req.Type == state.Receipt_BOUNCED || req.Type == state.Receipt_UNDELIVERED || req.Type == state.Receipt_GONE
	d.Engagement = max(d.Engagement, engagementOf(req.Type))
	switch {
	case d.Engagement != state.Engagement_NONE:
		finish(d, state.State_SENT, "")
		d.Detail = ""
	case failure:
		d.Doubts = 0
		d.PartlySent = false
		d.Detail = req.Detail
		finish(d, state.State_FAILED, ReasonBounced)
	case d.State != state.State_FAILED:
		finish(d, state.State_SENT, "")
		d.Detail = ""
	}
}

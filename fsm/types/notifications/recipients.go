package notifications

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// A multi-user job has an index of its recipients. Each entry is in its user's hash slot, next to the notification. The outcome is not a
// part of the index, so a delivery that changes its state costs no further write, and a filtered listing scans all recipients.

var errCorruptRecipients = fmt.Errorf("%w: the index of a job's recipients refers to a missing notification", fsm.ErrCorrupt)

// UserSlot returns the hash slot of a notification.
func UserSlot(n *state.Notification) uint16 { return routing.Slot(n.GetUser()) }

func recipientKey(n *state.Notification) string { return string(JobOf(n.Id)) + userKey(n.User) }

// recipientSlot returns the hash slot in the key of an index entry.
func recipientSlot(key []byte) (slot uint16, ok bool) {
	if len(key) < JobIDSize+slotSize {
		return 0, false
	}
	return JobSlot(key[JobIDSize:]), true
}

func isValidRecipient(key string, e *state.RecipientEntry) bool {
	return len(key) > JobIDSize+slotSize && len(e.Notification) == notificationIDSize
}

// indexRecipient points the index at a new notification, which replaces that of an earlier run.
func indexRecipient(tx *fsm.Tx, n *state.Notification) {
	if !n.Single {
		recipients.PutNoCopy(tx, recipientKey(n), &state.RecipientEntry{Notification: n.Id})
	}
}

// unindexRecipient removes the index entry of a notification that is being deleted, unless it refers to another run.
func unindexRecipient(tx *fsm.Tx, n *state.Notification) error {
	if n.Single || !n.Resendable {
		return nil
	}

	entry, err := recipients.GetNoCopy(tx, recipientKey(n))
	if err != nil {
		return err
	}
	if bytes.Equal(entry.GetNotification(), n.Id) {
		recipients.Delete(tx, recipientKey(n))
	}
	return nil
}

// notificationOfEntry returns the notification that the index entry with the given key refers to.
func notificationOfEntry(r message.Reader, key string, e *state.RecipientEntry) (*state.Notification, error) {
	n, err := notifications.GetNoCopy(r, key[JobIDSize:]+string(e.Notification))
	if err != nil {
		return nil, err
	}
	if n == nil {
		return nil, errCorruptRecipients
	}
	return n, nil
}

// maxRecipientsScanned is the maximum number of notifications that one findRecipients query reads.
const maxRecipientsScanned = 2000

// findRecipients returns the matching recipients after the cursor, in slot order.
func findRecipients(v *fsm.View, req *state.FindRecipients) (*state.FoundRecipients, error) {
	found := &state.FoundRecipients{}
	if req.OnlyUser != "" {
		n, err := singleUserNotification(v, &state.Job{Id: req.Job, User: req.OnlyUser})
		if n != nil {
			addIfMatches(found, n, req)
		}
		return found, err
	}

	// A user's key ends with a NUL, so \x01 starts the scan just after the cursor's user.
	job := string(req.Job)
	from := slotKey(uint16(req.Cursor.GetSlot())) + req.Cursor.GetUser() + "\x01"
	keys, err := keysOf(v, recipients.Prefix, job, from, maxRecipientsScanned)
	if err != nil {
		return nil, err
	}

	scannedBytes := 0
	for i, key := range keys {
		entry, err := recipients.GetNoCopy(v, job+key)
		if err != nil {
			return nil, err
		}

		n, err := notificationOfEntry(v, job+key, cmp.Or(entry, &state.RecipientEntry{}))
		if err != nil {
			return nil, err
		}

		addIfMatches(found, n, req)
		scannedBytes += n.SizeVT()
		if len(found.Notifications) == int(req.Limit) || i+1 == maxRecipientsScanned || scannedBytes >= maxBytesScanned {
			found.Next = &state.Cursor{Slot: uint32(UserSlot(n)), User: n.User}
			break
		}
	}
	return found, nil
}

// addIfMatches adds a notification to found, with only those of its deliveries that match req.
func addIfMatches(found *state.FoundRecipients, n *state.Notification, req *state.FindRecipients) {
	if !pattern.Allows(req.Owners, n.User) {
		return
	}

	match := &state.Notification{User: n.User, Id: n.Id}
	for _, d := range n.Deliveries {
		hasState := len(req.States) == 0 || slices.Contains(req.States, d.State)
		if hasState && (req.Channel == "" || req.Channel == d.Channel) {
			match.Deliveries = append(match.Deliveries, d)
		}
	}

	if len(match.Deliveries) > 0 || (req.Resend != 0 && req.Resend == n.Resend) {
		found.Notifications = append(found.Notifications, match)
	}
}

// isRepeatable reports whether a delivery has an outcome that resend may undo. A bounce is final, because it arrives after the
// variables have been discarded.
func isRepeatable(d *state.Delivery) bool {
	return d.State == state.State_UNKNOWN || (d.State == state.State_FAILED && d.Reason != ReasonBounced)
}

// mayBeResent reports whether a notification has a delivery that resend may restart, and thus still needs its variables. A success on
// another channel does not rule that out, because it can still bounce.
func mayBeResent(n *state.Notification) bool {
	return n.Resendable && !n.Cancelled && !n.Acknowledged && slices.ContainsFunc(n.Deliveries, isRepeatable)
}

// resend restarts the failed deliveries of notifications. They then pass the same checks as any other delivery before they begin.
func resend(tx *fsm.Tx, req *state.Resend) (*state.Resent, error) {
	result := &state.Resent{}
	for _, ref := range req.Notifications {
		n, err := notifications.GetNoCopy(tx, notificationKey(ref))
		if err != nil {
			return nil, err
		}
		if n == nil { // erased or expired since it was listed
			continue
		}

		if n.Resend != req.Id {
			if err := restart(tx, n, req); err != nil {
				return nil, err
			}
		}
		if n.Resend == req.Id {
			result.Count++
		}
	}
	return result, nil
}

// restart puts the deliveries of n that req selects back into their queues. If there are any, it stores req.Id in n.
func restart(tx *fsm.Tx, n *state.Notification, req *state.Resend) error {
	isSelected := func(d *state.Delivery) bool {
		isWanted := req.IncludeUnknown || d.State != state.State_UNKNOWN
		return isRepeatable(d) && isWanted && (req.Channel == "" || req.Channel == d.Channel)
	}
	if !mayBeResent(n) || !slices.ContainsFunc(n.Deliveries, isSelected) {
		return nil
	}

	// Channels that are tried in sequence are alternatives. One must not be repeated while another may arrive, or may have arrived.
	mayArrive := func(d *state.Delivery) bool {
		return isOpen(d) || isSent(d) || (d.State == state.State_UNKNOWN && !req.IncludeUnknown)
	}
	if isSequential(n.Plan) && slices.ContainsFunc(n.Deliveries, mayArrive) {
		return nil
	}

	now := int64(tx.Now())
	return updateNotification(tx, n, func() error {
		n.Resend = req.Id

		// The deliveries share one expiry, which must not be extended for those that are still open.
		if !slices.ContainsFunc(n.Deliveries, isOpen) {
			n.ExpiresAt = min(now+n.Plan.Lifetime, n.KeepUntil)
		}

		isFirst := true
		for i, old := range n.Deliveries {
			if !isSelected(old) {
				continue
			}

			// Keep what identifies the last attempt and its doubt, so that a late receipt still applies.
			d := &state.Delivery{
				Channel: old.Channel, Doubts: min(old.Doubts, 1),
				Attempt: old.Attempt, Provider: old.Provider, Address: old.Address, MessageId: old.MessageId, OtherMembers: old.OtherMembers,
			}
			if isFirst || !isSequential(n.Plan) {
				setWaiting(n, d, now, ReasonResent)
			}
			n.Deliveries[i] = d
			isFirst = false
		}
		return nil
	})
}

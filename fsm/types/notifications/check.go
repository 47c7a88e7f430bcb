package notifications

import (
	"errors"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

var errCorruptQueue = fmt.Errorf("%w: the due-time queues do not match the jobs and deliveries", fsm.ErrCorrupt)

// check implements fsm.Type.Check.
func check(r kv.Reader, _ fsm.Time) error {
	v := fsm.NewView(r, pb.TypeID)
	return errors.Join(checkIndexes(v), checkSuppressions(v), checkInboxes(v), checkRecipients(v))
}

// checkIndexes checks both indexes: the due-time queues must contain exactly the open jobs and deliveries, and the per-user
// notification logs must contain exactly the stored notifications.
func checkIndexes(v *fsm.View) error {
	wantEntries := 0
	wantLogged := 0

	expect := func(e queueEntry) error {
		if e.queue == "" {
			return nil
		}

		wantEntries++
		if row, err := queueEntries.GetNoCopy(v, e.key()); row == nil {
			return errors.Join(err, errCorruptQueue)
		}
		return nil
	}

	jobsErr := openJobs.Walk(v, func(_ string, j *state.Job) error { return expect(jobEntry(j)) })
	err := notifications.Walk(v, func(key string, n *state.Notification) error {
		if !isValidNotification(n) {
			return errors.New("a notification is incomplete")
		}

		active := false
		standby := false
		for i, d := range n.Deliveries {
			if err := expect(deliveryEntry(key, n, i)); err != nil {
				return err
			}
			active = active || d.State == state.State_WAITING || d.State == state.State_SENDING
			standby = standby || d.State == state.State_STANDBY
		}

		if standby && !active {
			return errors.New("a delivery waits for a channel that has ended")
		}

		wantLogged++
		if row, err := logEntries.GetNoCopy(v, logKey(n)); row == nil {
			return errors.Join(err, errors.New("a notification is missing in its user's log"))
		}
		return nil
	})
	if err := errors.Join(jobsErr, err); err != nil {
		return err
	}

	return errors.Join(message.CheckCount(v, queueEntries.Prefix, wantEntries), message.CheckCount(v, logEntries.Prefix, wantLogged))
}

// checkInboxes checks that each inbox has all the items that were not deleted, and a correct unread count.
func checkInboxes(v *fsm.View) error {
	return inboxes.Walk(v, func(key string, head *state.InboxHead) error {
		var unread, gaps uint32
		for id := head.First; id <= head.Last; id++ {
			item, err := items.GetNoCopy(v, itemKey(key, id))
			switch {
			case err != nil:
				return err
			case item == nil:
				gaps++
			case countsAsUnread(item):
				unread++
			}
		}

		if gaps != head.Gaps {
			return fmt.Errorf("an inbox lacks %d items, but %d were deleted", gaps, head.Gaps)
		}
		if unread != head.Unread {
			return fmt.Errorf("an inbox has %d unread items, but counts %d", unread, head.Unread)
		}
		return nil
	})
}

// checkRecipients checks that each entry in the index of recipients refers to a stored notification.
func checkRecipients(v *fsm.View) error {
	return recipients.Walk(v, func(key string, e *state.RecipientEntry) error {
		_, err := notificationOfEntry(v, key, e)
		return err
	})
}

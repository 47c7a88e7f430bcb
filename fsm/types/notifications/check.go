package notifications

import (
	"errors"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

var errCorruptQueue = fmt.Errorf("%w: the due-time queues do not match the jobs and deliveries", fsm.ErrCorrupt)

// check implements fsm.Type.Check.
func check(r kv.Reader, _ fsm.Time) error {
	v := fsm.NewView(r, pb.TypeID)
	return errors.Join(checkIndexes(v), checkInboxes(v))
}

// checkIndexes checks both indexes: the due-time queues must contain exactly the open jobs and deliveries, and the per-user
// notification logs must contain exactly the stored notifications.
func checkIndexes(v *fsm.View) error {
	var violation error
	wantEntries := 0
	wantLogged := 0

	expect := func(e queueEntry) {
		if e.queue == "" {
			return
		}

		wantEntries++
		if row, err := queueEntries.GetNoCopy(v, e.key()); row == nil {
			violation = errors.Join(err, errCorruptQueue)
		}
	}

	jobsErr := openJobs.Each(v, "", func(_ string, j *state.Job) bool {
		expect(jobEntry(j))
		return violation == nil
	})

	err := notifications.Each(v, "", func(key string, n *state.Notification) bool {
		if !isValidNotification(n) {
			violation = errors.New("a notification is incomplete")
			return false
		}

		active := false
		standby := false
		for i, d := range n.Deliveries {
			expect(deliveryEntry(key, n, i))
			active = active || d.State == state.State_WAITING || d.State == state.State_SENDING
			standby = standby || d.State == state.State_STANDBY
		}

		if standby && !active {
			violation = errors.New("a delivery waits for a channel that has ended")
		}

		wantLogged++
		if row, err := logEntries.GetNoCopy(v, logKey(n)); row == nil {
			violation = errors.Join(err, errors.New("a notification is missing in its user's log"))
		}
		return violation == nil
	})
	if err := errors.Join(jobsErr, err, violation); err != nil {
		return err
	}

	return errors.Join(checkCount(v, queueEntries.Prefix, wantEntries), checkCount(v, logEntries.Prefix, wantLogged))
}

// checkCount checks that a table has exactly want rows.
func checkCount(v *fsm.View, table byte, want int) error {
	got := 0
	err := eachRow(v, table, "", "", func(string, []byte) bool {
		got++
		return true
	})
	if err == nil && got != want {
		return fmt.Errorf("the index %c has %d rows, want %d", table, got, want)
	}
	return err
}

// checkInboxes checks that each inbox has all its items and a correct unread count.
func checkInboxes(v *fsm.View) error {
	var violation error
	err := inboxes.Each(v, "", func(key string, head *state.InboxHead) bool {
		var unread uint32
		for id := head.First; id <= head.Last; id++ {
			item, err := items.GetNoCopy(v, itemKey(key, id))
			if item == nil {
				violation = errors.Join(err, errors.New("an inbox lacks an item"))
				return false
			}

			if !item.Read {
				unread++
			}
		}

		if unread != head.Unread {
			violation = fmt.Errorf("an inbox has %d unread items, but counts %d", unread, head.Unread)
		}
		return violation == nil
	})

	return errors.Join(err, violation)
}

package notifications

import (
	"errors"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

var errEntry = fmt.Errorf("%w: the lanes do not agree with the jobs and deliveries", fsm.ErrCorrupt)

// check implements fsm.Type.Check.
func check(r kv.Reader, _ fsm.Time) error {
	v := fsm.NewView(r, pb.TypeID)
	return errors.Join(checkLanes(v), checkInboxes(v))
}

// checkLanes checks both indexes: the lanes must contain exactly the open jobs and deliveries, and the users' logs exactly the
// stored notifications.
func checkLanes(v *fsm.View) error {
	var problem error
	wantEntries := 0
	wantLogged := 0

	expect := func(e laneEntry) {
		if e.lane == "" {
			return
		}

		wantEntries++
		if row, err := laneEntries.Borrow(v, e.key()); row == nil {
			problem = errors.Join(err, errEntry)
		}
	}

	jobsErr := openJobs.Each(v, "", func(_ string, j *state.Job) bool {
		expect(jobEntry(j))
		return problem == nil
	})

	err := notifications.Each(v, "", func(key string, n *state.Notification) bool {
		if !isValid(n) {
			problem = errors.New("a notification is incomplete")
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
			problem = errors.New("a delivery waits for a channel that has ended")
		}

		wantLogged++
		if row, err := logEntries.Borrow(v, logKey(n)); row == nil {
			problem = errors.Join(err, errors.New("a notification is missing in its user's log"))
		}
		return problem == nil
	})
	if err := errors.Join(jobsErr, err, problem); err != nil {
		return err
	}

	return errors.Join(checkCount(v, laneEntries.Prefix, wantEntries), checkCount(v, logEntries.Prefix, wantLogged))
}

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
	var problem error
	err := inboxes.Each(v, "", func(key string, head *state.InboxHead) bool {
		var unread uint32
		for id := head.First; id <= head.Last; id++ {
			item, err := items.Borrow(v, itemKey(key, id))
			if item == nil {
				problem = errors.Join(err, errors.New("an inbox lacks an item"))
				return false
			}

			if !item.Read {
				unread++
			}
		}

		if unread != head.Unread {
			problem = fmt.Errorf("an inbox has %d unread items, but counts %d", unread, head.Unread)
		}
		return problem == nil
	})

	return errors.Join(err, problem)
}

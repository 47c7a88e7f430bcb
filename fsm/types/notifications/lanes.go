package notifications

import (
	"encoding/binary"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// A lane is a persistent queue ordered by due time. Each priority has one lane for jobs and one for each channel. Deliveries
// that wait for a busy provider are parked in a lane for that provider, which avoids head-of-line blocking.

// SendingLane holds the deliveries that are in flight, ordered by when the leader should check that they are still running.
const SendingLane = "sending"

const jobLanePrefix = "jobs"

// IsJobLane reports whether a lane holds jobs rather than deliveries.
func IsJobLane(lane string) bool { return strings.HasPrefix(lane, jobLanePrefix) }

// laneEntry is an element of a lane. The zero value means no entry.
type laneEntry struct {
	lane string
	due  int64
	// subject is either a job id, or a notification key followed by the index of a delivery. Both begin with a slot.
	subject string
}

// key returns the lane, a NUL and the position.
func (e laneEntry) key() string { return e.lane + "\x00" + string(PositionAt(e.due)) + e.subject }

// PositionAt returns the lowest lane position with the given due time.
func PositionAt(due int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(due)) }

const timeSize = 8

// parseEntry is the inverse of entry.key.
func parseEntry(key string) (e laneEntry, ok bool) {
	lane, position, _ := strings.Cut(key, "\x00")
	if lane == "" || len(position) < timeSize+JobIDSize {
		return e, false
	}
	return laneEntry{lane, int64(binary.BigEndian.Uint64([]byte(position[:timeSize]))), position[timeSize:]}, true
}

func jobEntry(j *state.Job) laneEntry {
	if j.GetDue() == 0 {
		return laneEntry{}
	}
	return laneEntry{jobLanePrefix + strconv.Itoa(int(j.Plan.GetPriority())), j.Due, string(j.Id)}
}

// deliveryEntry returns the entry of delivery i. key is the key of its notification.
func deliveryEntry(key string, n *state.Notification, i int) laneEntry {
	switch d := n.Deliveries[i]; d.State {
	case state.State_WAITING:
		return laneEntry{strconv.Itoa(int(n.Plan.Priority)) + d.Channel + "/" + d.Parked, d.Due, key + string([]byte{byte(i)})}
	case state.State_SENDING:
		return laneEntry{SendingLane, d.Due, key + string([]byte{byte(i)})}
	}
	return laneEntry{}
}

// moveEntry replaces one lane entry with another, and emits an event to wake the leader. Either entry may be zero.
func moveEntry(tx *fsm.Tx, from, to laneEntry) {
	if from == to {
		return
	}
	if from.lane != "" {
		laneEntries.Delete(tx, from.key())
	}

	if to.lane != "" {
		laneEntries.Keep(tx, to.key(), &state.Empty{})
		tx.Emit(append(append([]byte{laneEvent}, PositionAt(to.due)...), to.lane...))
	}
}

// The first byte of an event identifies its type.
const (
	laneEvent  = 'd' // time, lane
	inboxEvent = 'i' // user
)

// LaneEvent decodes the event that is emitted when a lane gets a new entry.
func LaneEvent(body []byte) (lane string, due int64, ok bool) {
	if len(body) <= 1+timeSize || body[0] != laneEvent {
		return "", 0, false
	}
	return string(body[1+timeSize:]), int64(binary.BigEndian.Uint64(body[1:])), true
}

// InboxEvent decodes the event that is emitted when an inbox gets a new item.
func InboxEvent(body []byte) (user string, ok bool) {
	if len(body) == 0 || body[0] != inboxEvent {
		return "", false
	}
	return string(body[1:]), true
}

// listLanes returns the lanes that have entries.
func listLanes(v *fsm.View, _ *state.Empty) (*state.Lanes, error) {
	found := &state.Lanes{}
	for from := ""; ; {
		keys, err := keysOf(v, laneEntries.Prefix, "", from, 1)
		if err != nil || len(keys) == 0 {
			return found, err
		}
		lane, _, _ := strings.Cut(keys[0], "\x00")
		found.Lanes = append(found.Lanes, lane)
		from = lane + "\x01"
	}
}

// maxResultBytes is a soft limit on the size of a query result, in bytes. No more items are added once it is reached.
const maxResultBytes = 512 << 10

func findWork(v *fsm.View, req *state.FindWork) (*state.FoundWork, error) {
	positions, err := keysOf(v, laneEntries.Prefix, req.Lane+"\x00", string(req.From), int(req.Limit)+1)
	if err != nil {
		return nil, err
	}

	found := &state.FoundWork{}
	size := 0
	inDigests := make(map[string]bool) // the subjects that an earlier Work includes
	for i, position := range positions {
		e, ok := parseEntry(req.Lane + "\x00" + position)
		if !ok {
			return nil, errEntry
		}

		if e.due > req.Until || i == int(req.Limit) || size >= maxResultBytes {
			found.Next = []byte(position)
			found.NextDue = e.due
			break
		}

		if inDigests[e.subject] {
			continue
		}

		w, err := workOf(v, e, req.Until)
		if err != nil {
			return nil, err
		}

		for _, n := range w.Notifications {
			inDigests[notificationKey(n)+e.subject[len(e.subject)-1:]] = true
		}

		w.Position = []byte(position)
		found.Work = append(found.Work, w)
		size += w.SizeVT()
	}

	return found, nil
}

func workOf(v *fsm.View, e laneEntry, now int64) (*state.Work, error) {
	if IsJobLane(e.lane) {
		return jobWork(v, e.subject)
	}

	key := e.subject[:len(e.subject)-1]
	index := int(e.subject[len(e.subject)-1])
	n, err := notifications.Borrow(v, key)
	if err != nil {
		return nil, err
	}
	if index >= len(n.GetDeliveries()) {
		return nil, errEntry
	}

	d := n.Deliveries[index]
	w := &state.Work{Channel: d.Channel, Notifications: []*state.Notification{n}}

	if d.State == state.State_SENDING {
		w.Notifications, err = digestMembers(v, n, d.Channel, func(other *state.Delivery) bool {
			return other.State == state.State_SENDING && other.Attempt == d.Attempt
		})
		return w, err
	}

	w.Notifications, err = digestMembers(v, n, d.Channel, func(other *state.Delivery) bool { return isDue(other, now) })
	if err != nil {
		return nil, err
	}

	if w.User, err = userOf(v, n.User); err != nil {
		return nil, err
	}

	for _, member := range w.Notifications {
		reason, err := forbiddenReason(v, w.User, member, d.Channel, now)
		if err != nil {
			return nil, err
		}
		w.Forbidden = w.Forbidden || reason != ""
	}

	w.Capped, err = isCapped(v, w.User, n, d, now)
	return w, err
}

// waitingPage is the number of lane entries that one findWaiting query reads.
const waitingPage = 2000

// findWaiting counts the unfinished deliveries of each job. It reads the lanes, because a job is no longer open once it has
// added all its notifications.
func findWaiting(v *fsm.View, req *state.FindWaiting) (*state.Waiting, error) {
	keys, err := keysOf(v, laneEntries.Prefix, "", string(req.From), waitingPage+1)
	if err != nil {
		return nil, err
	}

	found := &state.Waiting{}
	if len(keys) > waitingPage {
		found.Next = []byte(keys[waitingPage])
		keys = keys[:waitingPage]
	}

	byID := make(map[string]*state.WaitingJob)
	for _, key := range keys {
		e, ok := parseEntry(key)
		if ok && IsJobLane(e.lane) {
			continue
		}

		// The subject ends with the id of the notification and the index of the delivery.
		start := len(e.subject) - 1 - notificationIDSize
		if !ok || start < 0 {
			return nil, errEntry
		}
		id := JobOf([]byte(e.subject[start:]))

		waiting := byID[string(id)]
		if waiting == nil {
			if waiting, err = newWaitingJob(v, id, e.due); err != nil {
				return nil, err
			}
			byID[string(id)] = waiting
			found.Jobs = append(found.Jobs, waiting)
		}
		waiting.Deliveries++
		waiting.Due = min(waiting.Due, e.due)
	}
	return found, nil
}

func newWaitingJob(v *fsm.View, id []byte, due int64) (*state.WaitingJob, error) {
	waiting := &state.WaitingJob{Id: id, Due: due}
	j, err := jobOf(v, id)
	if j != nil {
		waiting.Job = summary(j)
	}
	return waiting, err
}

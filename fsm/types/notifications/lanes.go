package notifications

import (
	"encoding/binary"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// A lane lists work in the order of time. Each priority has a lane for jobs, and one for each channel. Deliveries that wait
// for a busy provider move to a lane for that provider, so that they hold up no others.

// SendingLane has the deliveries that have begun, by the time at which a leader checks that they are still under way.
const SendingLane = "sending"

const jobLanePrefix = "jobs"

// IsJobLane reports whether a lane has jobs instead of deliveries.
func IsJobLane(lane string) bool { return strings.HasPrefix(lane, jobLanePrefix) }

// entry is a place in a lane. The zero value means none.
type entry struct {
	lane string
	due  int64
	// subject begins with a slot. It is the id of a job, or the key of a notification and the index of a delivery.
	subject string
}

// key returns the lane, a NUL and the position.
func (e entry) key() string { return e.lane + "\x00" + string(PositionAt(e.due)) + e.subject }

// PositionAt returns the first position in a lane for a time.
func PositionAt(due int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(due)) }

const timeSize = 8

// parseEntry is the inverse of entry.key.
func parseEntry(key string) (e entry, ok bool) {
	lane, position, _ := strings.Cut(key, "\x00")
	if lane == "" || len(position) < timeSize+JobIDSize {
		return e, false
	}
	return entry{lane, int64(binary.BigEndian.Uint64([]byte(position[:timeSize]))), position[timeSize:]}, true
}

func jobEntry(j *state.Job) entry {
	if j.GetDue() == 0 {
		return entry{}
	}
	return entry{jobLanePrefix + strconv.Itoa(int(j.Plan.GetPriority())), j.Due, string(j.Id)}
}

// deliveryEntry returns the entry of delivery i. key is the key of its notification.
func deliveryEntry(key string, n *state.Notification, i int) entry {
	switch d := n.Deliveries[i]; d.State {
	case state.State_WAITING:
		return entry{strconv.Itoa(int(n.Plan.Priority)) + d.Channel + "/" + d.Parked, d.Due, key + string([]byte{byte(i)})}
	case state.State_SENDING:
		return entry{SendingLane, d.Due, key + string([]byte{byte(i)})}
	}
	return entry{}
}

// moveEntry replaces an entry, and tells the leader about the new one.
func moveEntry(tx *fsm.Tx, from, to entry) {
	if from == to {
		return
	}
	if from.lane != "" {
		entries.Delete(tx, from.key())
	}

	if to.lane != "" {
		entries.Keep(tx, to.key(), &state.Empty{})
		tx.Emit(append(append([]byte{laneEvent}, PositionAt(to.due)...), to.lane...))
	}
}

// The first bytes of events.
const (
	laneEvent  = 'd' // time, lane
	inboxEvent = 'i' // user
)

// LaneEvent decodes an event that says that a lane has a new entry.
func LaneEvent(body []byte) (lane string, due int64, ok bool) {
	if len(body) <= 1+timeSize || body[0] != laneEvent {
		return "", 0, false
	}
	return string(body[1+timeSize:]), int64(binary.BigEndian.Uint64(body[1:])), true
}

// InboxEvent decodes an event that says that an inbox has a new item.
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
		keys, err := keysOf(v, entries.Prefix, "", from, 1)
		if err != nil || len(keys) == 0 {
			return found, err
		}
		lane, _, _ := strings.Cut(keys[0], "\x00")
		found.Lanes = append(found.Lanes, lane)
		from = lane + "\x01"
	}
}

// maxAnswer is the size from which an answer gets no more items.
const maxAnswer = 512 << 10

func findWork(v *fsm.View, q *state.FindWork) (*state.FoundWork, error) {
	positions, err := keysOf(v, entries.Prefix, q.Lane+"\x00", string(q.From), int(q.Limit)+1)
	if err != nil {
		return nil, err
	}

	found := &state.FoundWork{}
	size := 0
	inDigests := make(map[string]bool) // the subjects that an earlier Work includes
	for i, position := range positions {
		e, ok := parseEntry(q.Lane + "\x00" + position)
		if !ok {
			return nil, errEntry
		}

		if e.due > q.Until || i == int(q.Limit) || size >= maxAnswer {
			found.Next = []byte(position)
			found.NextDue = e.due
			break
		}

		if inDigests[e.subject] {
			continue
		}

		w, err := workOf(v, e, q.Until)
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

func workOf(v *fsm.View, e entry, now int64) (*state.Work, error) {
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
		w.Notifications, err = companions(v, n, d.Channel, func(other *state.Delivery) bool {
			return other.State == state.State_SENDING && other.Attempt == d.Attempt
		})
		return w, err
	}

	w.Notifications, err = companions(v, n, d.Channel, func(other *state.Delivery) bool { return isDue(other, now) })
	if err != nil {
		return nil, err
	}

	if w.User, err = userOf(v, n.User); err != nil {
		return nil, err
	}

	for _, member := range w.Notifications {
		reason, err := forbids(v, w.User, member, d.Channel, now)
		if err != nil {
			return nil, err
		}
		w.Forbidden = w.Forbidden || reason != ""
	}

	w.Capped, err = isCapped(v, w.User, n, d, now)
	return w, err
}

// waitingPage is the number of entries that one query for waiting deliveries reads.
const waitingPage = 2000

// findWaiting counts the unfinished deliveries of each job. It reads the lanes, because a job is no longer open once it has
// added all its notifications.
func findWaiting(v *fsm.View, q *state.FindWaiting) (*state.Waiting, error) {
	keys, err := keysOf(v, entries.Prefix, "", string(q.From), waitingPage+1)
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

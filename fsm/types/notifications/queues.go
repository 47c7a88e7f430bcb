package notifications

import (
	"encoding/binary"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// Pending work is indexed in persistent queues, each ordered by due time. Each priority has one queue for jobs and one for each
// channel. A delivery that waits for a busy provider is parked: it moves to a separate queue for that provider, which avoids
// head-of-line blocking. The protobuf messages call such a queue a Lane.
//
// Every delivery queue has an express twin for the jobs with few recipients, so that a password reset does not wait behind a newsletter.

// SendingQueue holds the deliveries that are in flight, ordered by when the leader should check that they are still running.
const SendingQueue = "sending"

const jobQueuePrefix = "jobs"

// IsJobQueue reports whether a queue holds jobs rather than deliveries.
func IsJobQueue(queue string) bool { return strings.HasPrefix(queue, jobQueuePrefix) }

// queueEntry is an element of a queue. The zero value means no entry.
type queueEntry struct {
	queue string
	due   int64
	// subject is either a job id, or a notification key followed by the index of a delivery. Both begin with a hash slot.
	subject string
}

// key returns the entry's row key: the queue name, a NUL and the position. A position is the due time followed by the subject.
func (e queueEntry) key() string { return e.queue + "\x00" + string(PositionAt(e.due)) + e.subject }

// PositionAt returns the lowest queue position with the given due time.
func PositionAt(due int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(due)) }

// timeSize is the size of an encoded due time, in bytes.
const timeSize = 8

// parseEntry is the inverse of queueEntry.key.
func parseEntry(key string) (e queueEntry, ok bool) {
	queue, position, _ := strings.Cut(key, "\x00")
	if queue == "" || len(position) < timeSize+JobIDSize {
		return e, false
	}
	return queueEntry{queue, int64(binary.BigEndian.Uint64([]byte(position[:timeSize]))), position[timeSize:]}, true
}

// jobEntry returns the queue entry of a job, or the zero value if the job has ended.
func jobEntry(j *state.Job) queueEntry {
	if j.GetDue() == 0 {
		return queueEntry{}
	}
	return queueEntry{jobQueuePrefix + strconv.Itoa(int(j.Plan.GetPriority())), j.Due, string(j.Id)}
}

// deliveryEntry returns the queue entry of n's delivery i, if that delivery is waiting or in flight, and otherwise the zero
// value. key is n's row key.
func deliveryEntry(key string, n *state.Notification, i int) queueEntry {
	switch d := n.Deliveries[i]; d.State {
	case state.State_WAITING:
		return queueEntry{deliveryQueue(n.Plan, d), d.Due, key + string([]byte{byte(i)})}
	case state.State_SENDING:
		return queueEntry{SendingQueue, d.Due, key + string([]byte{byte(i)})}
	}
	return queueEntry{}
}

// deliveryQueue returns the name of the queue in which a delivery waits.
func deliveryQueue(plan *state.Plan, d *state.Delivery) string {
	separator := "/"
	if plan.Express {
		separator = "+express/"
	}
	return strconv.Itoa(int(plan.Priority)) + d.Channel + separator + d.Parked
}

// moveEntry replaces one queue entry with another, and emits an event to wake the leader. Either entry may be zero.
func moveEntry(tx *fsm.Tx, from, to queueEntry) {
	if from == to {
		return
	}
	if from.queue != "" {
		queueEntries.Delete(tx, from.key())
	}

	if to.queue != "" {
		queueEntries.PutNoCopy(tx, to.key(), &state.Empty{})
		tx.Emit(append(append([]byte{queueEvent}, PositionAt(to.due)...), to.queue...))
	}
}

// The first byte of an event identifies its type.
const (
	queueEvent = 'd' // followed by the due time and the queue name
	inboxEvent = 'i' // followed by the user id
)

// ParseQueueEvent decodes the event that is emitted when a queue gets a new entry.
func ParseQueueEvent(body []byte) (queue string, due int64, ok bool) {
	if len(body) <= 1+timeSize || body[0] != queueEvent {
		return "", 0, false
	}
	return string(body[1+timeSize:]), int64(binary.BigEndian.Uint64(body[1:])), true
}

// ParseInboxEvent decodes the event that is emitted when an inbox changes.
func ParseInboxEvent(body []byte) (user string, ok bool) {
	if len(body) == 0 || body[0] != inboxEvent {
		return "", false
	}
	return string(body[1:]), true
}

// listQueues returns the queues that have entries.
func listQueues(v *fsm.View, _ *state.Empty) (*state.Lanes, error) {
	found := &state.Lanes{}
	for from := ""; ; {
		keys, err := keysOf(v, queueEntries.Prefix, "", from, 1)
		if err != nil || len(keys) == 0 {
			return found, err
		}
		queue, _, _ := strings.Cut(keys[0], "\x00")
		found.Lanes = append(found.Lanes, queue)
		from = queue + "\x01"
	}
}

// maxResultBytes is a soft limit on the size of a query result, in bytes. No more items are added once it is reached.
const maxResultBytes = 512 << 10

// findWork returns a page of one queue's entries that are due by req.Until, each with the rows that the leader needs to process
// it.
func findWork(v *fsm.View, req *state.FindWork) (*state.FoundWork, error) {
	positions, err := keysOf(v, queueEntries.Prefix, req.Lane+"\x00", string(req.From), int(req.Limit)+1)
	if err != nil {
		return nil, err
	}

	found := &state.FoundWork{}
	size := 0
	inDigests := make(map[string]bool) // subjects already returned as digest members of an earlier Work
	for i, position := range positions {
		e, ok := parseEntry(req.Lane + "\x00" + position)
		if !ok {
			return nil, errCorruptQueue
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

// workOf loads the job or delivery that a queue entry refers to. For a waiting delivery, it also loads the user and reports
// whether the delivery is forbidden or capped, so that the leader can skip rendering it.
func workOf(v *fsm.View, e queueEntry, now int64) (*state.Work, error) {
	if IsJobQueue(e.queue) {
		return jobWork(v, e.subject)
	}

	key := e.subject[:len(e.subject)-1]
	index := int(e.subject[len(e.subject)-1])
	n, err := notifications.GetNoCopy(v, key)
	if err != nil {
		return nil, err
	}
	if index >= len(n.GetDeliveries()) {
		return nil, errCorruptQueue
	}

	d := n.Deliveries[index]
	w := &state.Work{Channel: d.Channel, Notifications: []*state.Notification{n}}

	if d.State == state.State_SENDING {
		w.Notifications, err = digestMembers(v, n, d.Channel, func(other *state.Delivery) bool {
			return other.State == state.State_SENDING && other.Attempt == d.Attempt
		})
		return w, err
	}

	w.Notifications, err = digestMembers(v, n, d.Channel, func(other *state.Delivery) bool {
		return isDue(other, now) && canShareMessage(d, other)
	})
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

	// Whether a retry counts toward the cap again depends on the message that the leader composes, so step decides that.
	if d.CountedAt == 0 {
		w.Capped, err = isCapped(v, w.User, n.Plan, d.Channel, 0)
	}
	return w, err
}

// waitingPageSize is the number of queue entries that one findWaiting query reads.
const waitingPageSize = 2000

// findWaiting counts the unfinished deliveries of each job. It scans the queues rather than openJobs, because a job leaves
// openJobs as soon as it has created all its notifications.
func findWaiting(v *fsm.View, req *state.FindWaiting) (*state.Waiting, error) {
	keys, err := keysOf(v, queueEntries.Prefix, "", string(req.From), waitingPageSize+1)
	if err != nil {
		return nil, err
	}

	found := &state.Waiting{}
	if len(keys) > waitingPageSize {
		found.Next = []byte(keys[waitingPageSize])
		keys = keys[:waitingPageSize]
	}

	byID := make(map[string]*state.WaitingJob)
	for _, key := range keys {
		e, ok := parseEntry(key)
		if ok && IsJobQueue(e.queue) {
			continue
		}

		// The subject ends with the id of the notification and the index of the delivery.
		start := len(e.subject) - 1 - notificationIDSize
		if !ok || start < 0 {
			return nil, errCorruptQueue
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

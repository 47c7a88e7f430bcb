package outbox

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// A channel is the stream of messages from one source hash slot to one target hash slot. Once its backlog reaches one of these limits,
// CheckCapacity rejects new tasks for it. Because each pair of slots has its own channel, an unavailable target does not delay other
// queues. Changing the limits requires a new feature level.
const (
	MaxWaiting      = 25_000
	MaxWaitingBytes = 64 << 20
)

func sourceKey(slot uint16) string { return string(binary.BigEndian.AppendUint16(nil, slot)) }

// CheckCapacity returns an error if a channel is full. Send itself never rejects a message, because messages that report a task's state
// must not be lost.
func CheckCapacity(tx *fsm.Tx, source, target uint16) error {
	c, err := channels.GetNoCopy(tx, key(uint32(source), uint32(target)))
	if c.GetWaiting() >= MaxWaiting || c.GetWaitingBytes() >= MaxWaitingBytes {
		return fsm.Errorf(fsm.Exhausted, "%d earlier messages still wait for the shard of the target queue: try again later", c.Waiting)
	}
	return err
}

// PendingCount returns the number of messages that are pending in all channels of a source slot.
func PendingCount(r message.Reader, source uint16) (uint64, error) {
	all, err := sources.GetNoCopy(r, sourceKey(source))
	return all.GetWaiting(), err
}

// countSent adds m to the backlog counts of its channel and of its source slot.
func countSent(tx *fsm.Tx, source uint16, c *pb.Channel, m *pb.Message) error {
	if tx.Level() < fsm.FairShareLevel {
		return nil
	}
	if c.Waiting == 0 {
		c.Since = int64(tx.Now())
	}

	c.Waiting++
	c.WaitingBytes += uint64(m.SizeVT())
	n, err := PendingCount(tx, source)
	sources.PutNoCopy(tx, sourceKey(source), &pb.Channel{Waiting: n + 1})
	return err
}

// countDelivered subtracts m from the backlog counts. It is called after c.Acknowledged has advanced to m.
func countDelivered(tx *fsm.Tx, source uint16, c *pb.Channel, m *pb.Message) error {
	if c.Waiting <= c.Sent-c.Acknowledged && c.Sent/stride == c.Acknowledged/stride { // m predates the backlog counts
		return nil
	}
	if c.Waiting == 0 {
		return nil
	}

	c.Waiting--
	c.WaitingBytes -= min(c.WaitingBytes, uint64(m.SizeVT()))
	c.Since = int64(tx.Now())
	if c.Waiting == 0 {
		c.WaitingBytes = 0
		c.Since = 0
	}

	n, err := PendingCount(tx, source)
	if n <= 1 {
		sources.Delete(tx, sourceKey(source))
	} else {
		sources.PutNoCopy(tx, sourceKey(source), &pb.Channel{Waiting: n - 1})
	}
	return err
}

// backlog sums the backlogs of a shard's channels. In the result, Waiting is the total, Since is the earliest time over all channels,
// and Sent does not have its usual meaning: it is the largest backlog of a single channel.
func backlog(v *fsm.View, _ *pb.Empty) (*pb.Channel, error) {
	sum := &pb.Channel{}
	var readErr error
	err := pending.Each(v, "", func(k string, _ *pb.Cursor) bool {
		var c *pb.Channel
		if c, readErr = channels.Get(v, k); c.GetWaiting() > 0 {
			sum.Waiting += c.Waiting
			sum.Sent = max(sum.Sent, c.Waiting)
			sum.Since = min(cmp.Or(sum.Since, c.Since), c.Since)
		}
		return readErr == nil
	})
	return sum, cmp.Or(readErr, err)
}

// Package outbox is a transactional outbox that passes messages between hash slots, in order and exactly once.
//
// A command stores a message atomically with its other changes. The leader of the source shard reads the message, delivers it to
// the target with a command, and then acknowledges it. Any step may be repeated at any time, because the target permanently stores
// the sequence number of the last message from each source.
package outbox

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues/dedup"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// Numbers of the operations. They never change.
const (
	OpDeliver     = 30
	OpAcknowledge = 31
	OpRead        = 80
	OpPending     = 81
	OpBacklog     = 101
)

// EventPrefix is the prefix of the event that announces a new message. The key of the message's channel follows it.
const EventPrefix = "\x00o"

const (
	maxMessages = 128       // per delivery
	maxBytes    = 224 << 10 // per delivery, unless it has only one message
	pageSize    = 10_000
	// maxDeliveryCost is the total Receiver.Cost, in bytes, at which a delivery stops early. It must be the same on all replicas.
	maxDeliveryCost = 1 << 20
	// After each recovery from quorum loss, sequence numbers continue at the next multiple of stride. The target may have received
	// messages that the source has lost, and would discard new messages with the same numbers as duplicates.
	stride = 1 << 40
)

var (
	channels = message.Table[pb.Channel, *pb.Channel]{Prefix: 0xE0} // by source and target
	messages = message.Table[pb.Message, *pb.Message]{Prefix: 0xE1} // by source, target and number
	pending  = message.Table[pb.Cursor, *pb.Cursor]{Prefix: 0xE2}   // an empty row for each channel with messages
	inboxes  = message.Table[pb.Cursor, *pb.Cursor]{Prefix: 0xE3}   // by target and source
	sources  = message.Table[pb.Channel, *pb.Channel]{Prefix: 0xEB} // by source: the backlog of all its channels
)

func key(own, other uint32) string { return string(binary.BigEndian.AppendUint32(nil, own<<16|other)) }

func messageKey(channel string, n uint64) string {
	return string(binary.BigEndian.AppendUint64([]byte(channel), n))
}

// ChannelOf returns the source and the target for a key from an event or from OpPending.
func ChannelOf(key string) *pb.Cursor {
	n := binary.BigEndian.Uint32([]byte(key))
	return &pb.Cursor{Source: n >> 16, Target: n & 0xFFFF}
}

// Receiver handles messages in their target slot. It cannot reject them: an error halts the replica.
type Receiver struct {
	Apply func(tx *fsm.Tx, slot uint16, m *pb.Message) error
	// Cost estimates the bytes that Apply copies, which can be far more than the size of the message.
	Cost func(tx *fsm.Tx, slot uint16, m *pb.Message) (int, error)
}

// Ops returns the operations of the outbox.
func Ops(r Receiver) []fsm.Op {
	return []fsm.Op{
		message.Command(OpDeliver, "deliver", r.deliver).Essential(),
		message.Command(OpAcknowledge, "acknowledge", acknowledge).Essential(),
		message.Query(OpRead, "read_outbox", read),
		message.Scan(OpPending, "pending_channels", listPending).WholeShard(),
		message.Scan(OpBacklog, "outbox_backlog", backlog).WholeShard().Since(fsm.FairShareLevel),
	}
}

// sharedParent returns the parent task that m reports on, or nil unless that task's output is stored by package dedup. Such a message
// is stored without the output. In a delivery, only the first message about the parent carries the output.
func sharedParent(m *pb.Message) *pb.Parent {
	if p := cmp.Or(m.GetNotice().GetParent(), m.GetFanOut().GetParent()); dedup.IsShared(p) {
		return p
	}
	return nil
}

// Send stores a copy of m for delivery. m must fit into a frame.
func Send(tx *fsm.Tx, source, target uint16, m *pb.Message) error {
	k := key(uint32(source), uint32(target))
	c, err := channels.GetNoCopy(tx, k)
	if err != nil {
		return err
	}
	if c == nil {
		c = &pb.Channel{}
	}

	last := max(c.Sent, tx.Recoveries()*stride)
	if c.Sent == c.Acknowledged { // otherwise the leader learns of the message from its next acknowledgment
		c.Acknowledged = last
		pending.PutNoCopy(tx, k, &pb.Cursor{})
		tx.Emit([]byte(EventPrefix + k))
	}

	if p := sharedParent(m); p != nil {
		if err := dedup.Retain(tx, source, p); err != nil {
			return err
		}
		output := p.Output
		p.Output = nil
		defer func() { p.Output = output }()
	}

	c.Sent = last + 1
	channels.PutNoCopy(tx, k, c)
	messages.Put(tx, messageKey(k, c.Sent), m)
	return countSent(tx, source, c, m)
}

// read returns the oldest messages of a channel.
func read(v *fsm.View, req *pb.Cursor) (*pb.Delivery, error) {
	k := key(req.Source, req.Target)
	c, err := channels.Get(v, k)
	if err != nil {
		return nil, err
	}

	req.Received = c.GetAcknowledged()
	d := &pb.Delivery{After: req}

	size := 0
	carried := make(map[uint64]bool)
	for n := req.Received + 1; n <= c.GetSent() && len(d.Messages) < maxMessages; n++ {
		m, err := messages.Get(v, messageKey(k, n))
		if err != nil {
			return nil, err
		}
		if m == nil { // a recovery left this sequence number unused; see skipGap
			break
		}

		if p := sharedParent(m); p != nil && !carried[p.Id] {
			carried[p.Id] = true
			if p.Output, err = dedup.GetNoCopy(v, uint16(req.Source), p); err != nil {
				return nil, err
			}
		}

		if size += m.SizeVT(); size > maxBytes && len(d.Messages) > 0 {
			break
		}
		d.Messages = append(d.Messages, m)
	}

	return d, nil
}

// deliver applies the messages that the target has not received yet, until their total cost reaches maxDeliveryCost, and returns the target's
// new position in the channel.
func (r Receiver) deliver(tx *fsm.Tx, d *pb.Delivery) (*pb.Cursor, error) {
	k := key(d.After.Target, d.After.Source)
	inbox, err := inboxes.GetNoCopy(tx, k)
	if err != nil {
		return nil, err
	}

	at := &pb.Cursor{Source: d.After.Source, Target: d.After.Target, Received: inbox.GetReceived()}
	if tx.Recoveries() > 0 { // the source has skipped numbers, or this shard has lost messages for good
		at.Received = max(at.Received, d.After.Received)
	}
	if d.After.Received > at.Received {
		return nil, fsm.Errorf(fsm.Conflict, "slot %d is missing message %d of slot %d", at.Target, at.Received+1, at.Source)
	}

	outputs := make(map[uint64]*pb.Output)
	for _, m := range d.Messages {
		if p := sharedParent(m); p != nil {
			p.Output = cmp.Or(p.Output, outputs[p.Id])
			outputs[p.Id] = p.Output
		}
	}

	copied := 0
	for _, m := range d.Messages[min(at.Received-d.After.Received, uint64(len(d.Messages))):] {
		cost, err := r.Cost(tx, uint16(at.Target), m)
		if err != nil {
			return nil, err
		}

		if err := r.Apply(tx, uint16(at.Target), m); err != nil {
			return nil, err
		}

		at.Received++
		if copied += cost; copied >= maxDeliveryCost {
			break
		}
	}

	inboxes.PutNoCopy(tx, k, &pb.Cursor{Received: at.Received})
	return at, nil
}

// acknowledge deletes the messages that the target has received.
func acknowledge(tx *fsm.Tx, req *pb.Cursor) (*pb.Channel, error) {
	k := key(req.Source, req.Target)
	c, err := channels.GetNoCopy(tx, k)
	if err != nil || c == nil {
		return nil, err
	}

	for c.Acknowledged < min(req.Received, c.Sent) {
		c.Acknowledged++
		m, err := messages.GetNoCopy(tx, messageKey(k, c.Acknowledged))
		if p := sharedParent(m); p != nil {
			err = dedup.Release(tx, uint16(req.Source), p)
		}
		if err == nil {
			err = countDelivered(tx, uint16(req.Source), c, m)
		}
		if err != nil {
			return nil, err
		}

		messages.Delete(tx, messageKey(k, c.Acknowledged))
		if err := skipGap(tx, k, c); err != nil {
			return nil, err
		}
	}

	if c.Acknowledged == c.Sent {
		pending.Delete(tx, k)
	}

	channels.PutNoCopy(tx, k, c)
	return c, nil
}

// skipGap advances c.Acknowledged over the sequence numbers that a recovery left unused; see stride.
func skipGap(tx *fsm.Tx, k string, c *pb.Channel) error {
	for c.Acknowledged/stride < c.Sent/stride {
		if next, err := messages.GetNoCopy(tx, messageKey(k, c.Acknowledged+1)); err != nil || next != nil {
			return err
		}
		c.Acknowledged = (c.Acknowledged/stride + 1) * stride
	}
	return nil
}

// listPending returns the keys of channels with messages.
func listPending(v *fsm.View, req *pb.KeyPage) (*pb.KeyPage, error) {
	page := &pb.KeyPage{}
	err := pending.Each(v, string(req.After), func(k string, _ *pb.Cursor) bool {
		if page.Keys = append(page.Keys, []byte(k)); len(page.Keys) == pageSize {
			page.After = []byte(k)
		}
		return page.After == nil
	})
	return page, err
}

// Load stores a row restored from a backup. It returns message.ErrUnknownKey for rows of other packages.
func Load(tx *fsm.Tx, key, value []byte) error {
	if key[0] == pending.Prefix && len(key) == 1+2+2 {
		tx.Emit(append([]byte(EventPrefix), key[1:]...))
		return pending.Load(tx, key, value)
	}
	return message.LoadInto(tx, key, value, channels, messages, sources, inboxes)
}

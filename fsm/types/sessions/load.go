package sessions

import (
	"cmp"
	"encoding/binary"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// keySize returns the length of the key that follows prefix, or -1 for an unknown prefix. hasSlot reports whether the key starts
// with a hash slot.
func keySize(prefix byte) (size int, hasSlot bool) {
	switch prefix {
	case prefixSession, prefixAttributes, prefixEnded:
		return KeyBytes, true
	case prefixUser:
		return len(UserKey{}), true
	case prefixSaved:
		return len(Hash{}), true
	case prefixOutboxes, keyCounts[0]:
		return 0, false
	case prefixClosed:
		return 8, false // receiver
	case prefixNotice:
		return 8 + 1 + 8, false // receiver, queue, position
	}

	return -1, false
}

// rowSlot implements fsm.Type.Slot.
func rowSlot(key, _ []byte) (uint16, bool) {
	if len(key) < 3 {
		return 0, false
	}
	_, ok := keySize(key[0])
	return binary.BigEndian.Uint16(key[1:]), ok
}

// loadRow implements fsm.Type.Load.
func loadRow(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	if len(key) == 0 {
		return message.ErrUnknownKey
	}
	if size, _ := keySize(key[0]); len(key) != 1+size {
		return message.ErrUnknownKey
	}

	switch key[0] {
	case prefixSession:
		r, err := decodeRow(value)
		if err != nil {
			return err
		}
		tx.PutRow(key, r)
		return changeCounts(tx, func(c *counts) { c.active[r.(*row).kind]++ })
	case prefixUser:
		return message.LoadRow(tx, key, value, decodeUserRow)
	case prefixAttributes:
		return message.LoadRow(tx, key, value, decodeAttributes)
	case prefixSaved:
		return message.LoadRow(tx, key, value, decodeSaved)
	case prefixEnded:
		if _, err := decodeEnded(value); err != nil {
			return err
		}
		tx.Set(key, value)
	case keyCounts[0]:
		return loadCounts(tx, from, value)
	case prefixNotice:
		return loadNotice(tx, from, key[1:], value)
	case prefixOutboxes:
		return loadOutboxes(tx, from, value)
	}

	return nil
}

// loadCounts adds the source shard's totals of created and ended sessions. To count them once, only the shard that owns the source's
// first hash slot does so (see fsm.Origin). loadRow counts active sessions as it loads them.
func loadCounts(tx *fsm.Tx, from fsm.Origin, value []byte) error {
	source, err := decodeCounts(value)
	if err != nil || !from.OwnsFirstSlot {
		return err
	}

	return changeCounts(tx, func(c *counts) {
		for kind, n := range source.(*counts).created {
			c.created[kind] += n
		}
		for reason, n := range source.(*counts).ended {
			c.ended[reason] += n
		}
	})
}

func loadNotice(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	n, err := notices.Decode(value)
	if err != nil || !from.OwnsFirstSlot {
		return err
	}
	if len(n.Session) != KeyBytes || n.Kind > numKinds {
		return fmt.Errorf("%w: back-channel logout", fsm.ErrCorrupt)
	}
	return changeOutbox(tx, binary.BigEndian.Uint64(key), func(o *pb.Outbox) { queueOf(o, key[8] == 'r').push(tx, n) })
}

// loadOutboxes copies the subscriptions but not their version, so that the leader's next subscribe command takes effect and closes
// the outboxes of deleted receivers.
func loadOutboxes(tx *fsm.Tx, from fsm.Origin, value []byte) error {
	all, err := outboxes.Decode(value)
	if err != nil {
		return err
	}

	for _, source := range all.List {
		if source.Subscription == nil {
			return fmt.Errorf("%w: outbox without a receiver", fsm.ErrCorrupt)
		}

		err := changeOutbox(tx, source.Subscription.Receiver, func(o *pb.Outbox) {
			if o.Subscription = source.Subscription; !from.OwnsFirstSlot {
				return
			}

			o.Delivered += source.Delivered
			o.Failures += source.Failures
			o.Dropped += source.Dropped
			if source.LastErrorAtMs > o.LastErrorAtMs {
				o.LastError = source.LastError
				o.LastErrorAtMs = source.LastErrorAtMs
			}
		})
		if err != nil {
			return err
		}
	}

	return nil
}

// changeOutbox changes the outbox of a receiver, and creates it first if necessary.
func changeOutbox(tx *fsm.Tx, receiver uint64, change func(*pb.Outbox)) error {
	all, err := outboxes.GetNoCopy(tx, "")
	if err != nil {
		return err
	}

	all = cmp.Or(all, &pb.Outboxes{})
	o := OutboxOf(all, receiver)
	if o == nil {
		o = &pb.Outbox{Subscription: &pb.Subscription{Receiver: receiver}, Fresh: &pb.NoticeQueue{}, Retries: &pb.NoticeQueue{}}
		all.List = append(all.List, o)
	}

	change(o)
	outboxes.PutNoCopy(tx, "", all)
	return nil
}

// Package kv is the state machine of key-value entries. Every read and write is a pb.Transaction, which is a list of actions on
// keys with one routing key.
//
// An entry is one row, under the text of its key (see pb.FormatKey). The scan index lists the keys a second time, in the order of their
// hashes; see scan.go. One more row in each shard counts the usage.
package kv

import (
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	storage "github.com/holdfastdb/holdfast/storage/kv"
)

// Operation codes in the Raft log. The first three take a pb.Transaction; OpFor chooses among them.
const (
	OpWrite  = 1
	OpDelete = 2 // only deletes, changes of an expiry and reads, which add nothing to the usage
	OpRead   = 64
	OpList   = 65
	OpScan   = 66
	OpUsage  = 67
)

// LatestExpiry is the end of the year 9999 in Unix milliseconds, the limit of a protobuf Timestamp. Redis clients may set and read back a
// later expiry, but the expiry index cannot hold every such time, so it is treated as LatestExpiry there.
const LatestExpiry = 253_402_300_799_999

// entryOverhead is what an entry adds to the usage besides its key and value, in bytes. It keeps tiny entries from being free.
const entryOverhead = 64

const entryPrefix, indexPrefix, usagePrefix = 'e', 's', 'u'

var entries = message.Table[pb.StoredEntry, *pb.StoredEntry]{
	Prefix:    entryPrefix,
	ExpiresAt: func(e *pb.StoredEntry) fsm.Time { return fsm.Time(e.ExpiresAtMs) },
}

// usage has a single row, with the empty key.
var usage = message.Table[pb.StoredUsage, *pb.StoredUsage]{Prefix: usagePrefix}

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID:    pb.TypeID,
		Name:  "kv",
		Level: fsm.KeyValueLevel,
		Ops: []fsm.Op{
			message.Command(OpWrite, "write", write),
			message.Command(OpDelete, "delete", write).Essential(),
			message.Query(OpRead, "read", read),
			message.ListQuery(OpList, "list", entries),
			message.Scan(OpScan, "scan", scan).WholeShard(),
			message.Query(OpUsage, "usage", readUsage).WholeShard(),
		},
		Slot:     rowSlot,
		Load:     load,
		Sweep:    sweep,
		CanSweep: func(key []byte) bool { return len(key) > 1 && key[0] == entryPrefix },
		Rewind:   rewind,
		Check:    check,
		// The parent of a split keeps the whole usage, and the child starts at zero, so their sum stays exact.
		Inherit: func(_, _ []byte) ([]byte, bool) { return nil, false },
	}
}

// OpFor returns the operation with the fewest requirements that can execute the actions.
func OpFor(actions []*pb.Action) uint8 {
	op := uint8(OpRead)
	for _, a := range actions {
		switch a.Kind {
		case pb.Action_READ:
		case pb.Action_DELETE, pb.Action_EXPIRE:
			op = OpDelete
		default:
			return OpWrite
		}
	}
	return op
}

// SlotOf returns the slot for the text of a key.
func SlotOf(key string) uint16 { return routing.Slot(pb.RoutingKeyOf(key)) }

func entryKey(key string) []byte { return append([]byte{entryPrefix}, key...) }

// sizeOf returns what an entry counts toward the usage, in bytes. e may be nil.
func sizeOf(key string, e *pb.StoredEntry) int64 {
	if e == nil {
		return 0
	}
	return int64(len(key) + len(e.Value) + entryOverhead)
}

// replace changes the row of a key from stored to next, either of which may be nil, and updates both indexes and the usage. It takes
// ownership of next.
func replace(tx *fsm.Tx, key string, stored, next *pb.StoredEntry) error {
	reschedule(tx, key, stored, next)

	var added int64
	switch {
	case stored == nil && next == nil:
		return nil
	case next == nil:
		added = -1
		entries.Delete(tx, key)
		tx.Delete(indexKey(key))
	case stored == nil:
		added = 1
		tx.Set(indexKey(key), nil)
		fallthrough
	default:
		entries.PutNoCopy(tx, key, next)
	}

	return addUsage(tx, added, sizeOf(key, next)-sizeOf(key, stored))
}

// reschedule keeps exactly one entry in the expiry index for a row that expires. Unlike message.Table.Put, it removes entries that
// are no longer needed: they would keep deleted keys on disk, outside the quota.
func reschedule(tx *fsm.Tx, key string, stored, next *pb.StoredEntry) {
	scheduled := stored.GetSweepAtMs()
	due := min(next.GetExpiresAtMs(), LatestExpiry)

	// Extending the TTL, as each request of a session does, leaves the index alone. The early sweep reschedules itself.
	if scheduled != 0 && scheduled <= due {
		next.SweepAtMs = scheduled
		return
	}

	if scheduled != 0 {
		tx.CancelExpiry(entryKey(key), fsm.Time(scheduled))
	}
	if due != 0 {
		next.SweepAtMs = due
		tx.ExpireAt(entryKey(key), fsm.Time(due))
	}
}

func addUsage(tx *fsm.Tx, added, bytes int64) error {
	if added == 0 && bytes == 0 {
		return nil
	}

	old, err := usage.GetNoCopy(tx, "")
	if err != nil {
		return err
	}

	next := &pb.StoredUsage{Entries: old.GetEntries() + added, Bytes: old.GetBytes() + bytes}
	if next.Entries == 0 && next.Bytes == 0 {
		usage.Delete(tx, "")
	} else {
		usage.PutNoCopy(tx, "", next)
	}
	return nil
}

func readUsage(v *fsm.View, _ *pb.GetUsageRequest) (*pb.StoredUsage, error) {
	return usage.GetNoCopy(v, "")
}

func sweep(tx *fsm.Tx, rowKey []byte) error {
	key := string(rowKey[1:])
	stored, err := entries.GetNoCopy(tx, key)
	if err != nil {
		return err
	}

	switch due := min(stored.GetExpiresAtMs(), LatestExpiry); {
	case due == 0: // there is no row, or it no longer expires
	case fsm.Time(due) <= tx.Now():
		return replace(tx, key, stored, nil)
	default:
		stored.SweepAtMs = due
		entries.PutNoCopy(tx, key, stored)
		tx.ExpireAt(rowKey, fsm.Time(due))
	}
	return nil
}

func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return entries.Rewind(tx, key, func(e *pb.StoredEntry) { fsm.RewindTimes(r.Deadline, &e.ExpiresAtMs, &e.SweepAtMs) })
}

func rowSlot(key, _ []byte) (slot uint16, ok bool) {
	switch {
	case len(key) > 0 && key[0] == entryPrefix:
		return SlotOf(string(key[1:])), true
	case len(key) > indexHeader && key[0] == indexPrefix:
		return SlotOf(string(key[indexHeader:])), true
	}
	return 0, false
}

// load stores an entry from a backup. It rebuilds the scan index and the usage from the entries, rather than trusting their rows.
func load(tx *fsm.Tx, _ fsm.Origin, rowKey, value []byte) error {
	switch {
	case len(rowKey) == 0:
		return message.ErrUnknownKey
	case rowKey[0] == indexPrefix, rowKey[0] == usagePrefix:
		return nil
	}

	key := string(rowKey[1:])
	if _, _, err := pb.ParseKey(key); err != nil || rowKey[0] != entryPrefix {
		return message.ErrUnknownKey
	}

	e, err := entries.Decode(value)
	if err != nil {
		return err
	}
	if len(e.Value) > pb.MaxValueBytes || e.SweepAtMs < 0 || e.SweepAtMs > e.ExpiresAtMs {
		return fmt.Errorf("%w: key-value entry", fsm.ErrCorrupt)
	}

	entries.PutNoCopy(tx, key, e)
	tx.Set(indexKey(key), nil)
	return addUsage(tx, 1, sizeOf(key, e))
}

// check verifies that the scan index lists exactly the keys of the entries.
func check(r storage.Reader, now fsm.Time) error {
	v := fsm.ViewOf(r, pb.TypeID, now)

	count := 0
	err := message.EachRaw(v, []byte{entryPrefix}, []byte{entryPrefix + 1}, func(rowKey, _ []byte) (bool, error) {
		count++
		if _, err := v.Get(indexKey(string(rowKey[1:]))); err != nil {
			return false, fmt.Errorf("look up entry %d in the scan index: %w", count, err)
		}
		return true, nil
	})
	if err != nil {
		return err
	}
	return message.CheckCount(v, indexPrefix, count)
}

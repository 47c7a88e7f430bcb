// Package flags is the state machine for the definitions of feature flags. It runs in the catalog's Raft group, so every
// node has all definitions.
//
// It stores flag sets, each of which contains named items (flags, segments and settings). It does not interpret the items, so
// replicas need not agree on the language of targeting rules. Nodes validate definitions (rpc/types/flags/store), and a commit
// only checks that what the node has read is still current: this is optimistic concurrency control. A writer whose commit is
// stale can reserve the set for its next attempt.
//
// Each commit stores a version of every edited item, keyed by set, revision and item. The versions are both the history of
// the items and the change log from which nodes and watchers catch up. A deletion stores a tombstone. When the tombstone
// expires, the item's history is removed and SetRow.Forgotten is raised to the tombstone's revision. A reader at an older
// revision must then load a snapshot.
//
// A commit with a request ID stores its result as an idempotency record (pb.Receipt) in the same transaction, and a retry
// gets that record back. OpHead returns the sequence number of the last commit. For a linearizable read, a node waits until its
// own copy has reached that number. The catalog is never split, and the package has no goroutines or locks.
//
// commit.go applies commits, read.go has the accessors that nodes use, and load.go loads backups and checks consistency.
// This file has the key layout, the staging of large commits, and expiry.
package flags

import (
	"cmp"
	"encoding/binary"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the number of the data type.
const TypeID = 7

// Numbers of the operations.
const (
	OpCommit = 1
	OpStage  = 2
	OpHead   = 64
)

// Changing any of these requires a new feature level. Durations are in milliseconds.
const (
	maxVersions       = 100                   // versions kept per item
	minVersions       = 2                     // versions kept per written item while the history is over half of its cap
	tombstoneTTL      = 90 * 24 * 3600 * 1000 // TTL of a tombstone
	shortTombstoneTTL = 24 * 3600 * 1000      // TTL of a tombstone while the history is over half of its cap
	chunkTTL          = 60_000                // TTL of a staged chunk
	maxStagedBytes    = 64 << 20              // maximum total bytes of staged chunks
	reservationTTL    = 3000                  // TTL of a writer's reservation of a set
)

// The tables of the state machine. NUL separates the parts of a key, so names of sets and items must not contain it.
var (
	totals   = message.Table[pb.CatalogRow, *pb.CatalogRow]{Prefix: 't'} // one row
	sets     = message.Table[pb.SetRow, *pb.SetRow]{Prefix: 's'}
	items    = message.Table[pb.ItemRow, *pb.ItemRow]{Prefix: 'i'} // by set and item
	versions = message.Table[pb.Version, *pb.Version]{Prefix: 'v'} // by set, revision and item
	chunks   = message.Table[pb.Chunk, *pb.Chunk]{Prefix: 'c'}     // by upload and index
	receipts = message.Table[pb.Receipt, *pb.Receipt]{Prefix: 'r', ExpiresAt: func(r *pb.Receipt) fsm.Time { return fsm.Time(r.Until) }}
)

// prefixSequence is the key prefix of an index that maps the sequence number of each set's last commit to the set's name.
const prefixSequence = 'q'

func sequenceKey(n uint64) []byte { return binary.BigEndian.AppendUint64([]byte{prefixSequence}, n) }

func keyIn(set, name string) string { return set + "\x00" + name }

func versionKey(set string, revision uint32, item string) string {
	return keyIn(set, string(binary.BigEndian.AppendUint32(nil, revision))+item)
}

func chunkKey(upload uint64, index uint32) string {
	return string(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(nil, upload), index))
}

func fullKey(prefix byte, key string) []byte { return append([]byte{prefix}, key...) }

// Definitions returns the state machine.
func Definitions() fsm.Type {
	return fsm.Type{ID: TypeID, Name: "flags", Sweep: sweep, Rewind: rewind, Load: load, Check: check, Ops: []fsm.Op{
		message.Command(OpCommit, "commit", commit),
		message.Command(OpStage, "stage", stage),
		message.Query(OpHead, "head", head),
	}}
}

// head implements OpHead. It returns the last sequence number, and the idempotency record of the given request if there is one.
func head(v *fsm.View, req *pb.HeadQuery) (*pb.Head, error) {
	all, err := Totals(v)
	if err != nil {
		return nil, err
	}
	receipt, err := receipts.Get(v, keyIn(req.Set, req.Request))
	return &pb.Head{Sequence: all.Sequence, Receipt: receipt}, err
}

// stage implements OpStage. It stores one chunk of a commit that is too large for a frame. Unused chunks expire.
func stage(tx *fsm.Tx, c *pb.Chunk) (*pb.Receipt, error) {
	all, err := Totals(tx)
	if err != nil {
		return nil, err
	}

	key := chunkKey(c.Upload, c.Index)
	old, err := chunks.GetNoCopy(tx, key)
	if err != nil {
		return nil, err
	}

	all.StagedBytes += int64(len(c.Data) - len(old.GetData()))
	overShare, err := exceedsShare(tx, c, all.StagedBytes)
	if err != nil {
		return nil, err
	}
	if overShare || all.StagedBytes > maxStagedBytes {
		return nil, fsm.Errorf(fsm.Exhausted, "too many large changes of flags are under way: try again in a minute")
	}

	c.Until = int64(tx.Now()) + chunkTTL
	chunks.PutNoCopy(tx, key, c)
	tx.ExpireAt(fullKey(chunks.Prefix, key), fsm.Time(c.Until))
	totals.PutNoCopy(tx, "", all)
	return &pb.Receipt{}, nil
}

// sweep implements fsm.Type.Sweep. It expires staged chunks, tombstones and idempotency records.
func sweep(tx *fsm.Tx, key []byte) error {
	switch key[0] {
	case chunks.Prefix:
		return sweepChunk(tx, string(key[1:]))
	case items.Prefix:
		return expireItem(tx, string(key[1:]))
	}
	return receipts.Sweep(tx, key)
}

// rewind implements fsm.Type.Rewind. It moves deadlines only; the timestamps in the history are left unchanged.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return cmp.Or(
		sets.Rewind(tx, key, func(s *pb.SetRow) { fsm.RewindTimes(r.Deadline, &s.WriterUntil) }),
		items.Rewind(tx, key, func(i *pb.ItemRow) { fsm.RewindTimes(r.Deadline, &i.Until) }),
		chunks.Rewind(tx, key, func(c *pb.Chunk) { fsm.RewindTimes(r.Deadline, &c.Until) }),
		receipts.Rewind(tx, key, func(c *pb.Receipt) { fsm.RewindTimes(r.Deadline, &c.Until) }),
	)
}

// sweepChunk deletes a staged chunk if its TTL has passed.
func sweepChunk(tx *fsm.Tx, key string) error {
	c, err := chunks.GetNoCopy(tx, key)
	if err != nil {
		return err
	}
	if c == nil || fsm.Time(c.Until) > tx.Now() {
		return nil
	}

	all, err := Totals(tx)
	if err != nil {
		return err
	}

	all.StagedBytes -= int64(len(c.Data))
	chunks.Delete(tx, key)
	totals.PutNoCopy(tx, "", all)
	return nil
}

// expireItem removes an item and its history when its tombstone has expired. Entries of the expiry index are never cancelled,
// so it first checks that the item has not been written or deleted again in the meantime.
func expireItem(tx *fsm.Tx, key string) error {
	row, err := items.Get(tx, key)
	if err != nil {
		return err
	}
	if row.GetUntil() == 0 || fsm.Time(row.Until) > tx.Now() {
		return nil
	}

	name, item, _ := strings.Cut(key, "\x00")
	all, err := Totals(tx)
	if err != nil {
		return err
	}

	set, err := Set(tx, name)
	if err != nil {
		return err
	}

	set.Forgotten = max(set.Forgotten, row.Revisions[len(row.Revisions)-1])
	addHistoryBytes(tx, all, set, -trimVersions(tx, name, item, row, 0))

	// A set without items or history no longer counts against the cap on sets. Its row stays, so that its revisions are not
	// reused.
	empty := set.HistoryBytes == 0 && set.Forgotten == set.Revision
	if tx.Level() >= fsm.FairShareLevel && empty && !set.Retired {
		set.Retired = true
		all.Used.Sets--
	}

	items.Delete(tx, key)
	sets.PutNoCopy(tx, name, set)
	totals.PutNoCopy(tx, "", all)
	return nil
}

// addHistoryBytes adds bytes, which may be negative, to the total history size and, from FairShareLevel on, to that of the set.
func addHistoryBytes(tx *fsm.Tx, all *pb.CatalogRow, set *pb.SetRow, bytes int64) {
	all.Used.HistoryBytes += bytes
	if tx.Level() >= fsm.FairShareLevel {
		set.HistoryBytes = max(set.HistoryBytes+bytes, 0)
	}
}

// EachSet calls f for the row of each set.
func EachSet(v *fsm.View, f func(name string, row *pb.SetRow)) error {
	return sets.Each(v, "", func(name string, row *pb.SetRow) bool {
		f(name, row)
		return true
	})
}

// exceedsShare reports whether the chunk's owner would exceed its fair share: an owner may not stage more bytes than remain
// free. staged is the total over all owners, including c.
func exceedsShare(tx *fsm.Tx, c *pb.Chunk, staged int64) (bool, error) {
	if c.Owner == 0 || staged <= maxStagedBytes/2 {
		return false, nil
	}

	own := int64(len(c.Data))
	err := chunks.Each(tx, "", func(_ string, other *pb.Chunk) bool {
		if other.Owner == c.Owner {
			own += int64(len(other.Data))
		}
		return true
	})
	return own > maxStagedBytes-staged, err
}

// trimVersions deletes all but the newest keep versions of an item, and returns the number of bytes freed.
func trimVersions(tx *fsm.Tx, set, item string, row *pb.ItemRow, keep int) (freed int64) {
	for len(row.Revisions) > keep {
		versions.Delete(tx, versionKey(set, row.Revisions[0], item))
		freed += int64(row.Sizes[0])
		row.Revisions = row.Revisions[1:]
		row.Sizes = row.Sizes[1:]
	}
	return freed
}

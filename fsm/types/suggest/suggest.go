// Package suggest is the state machine for autocomplete.
//
// An index's phrases and users are spread over partitions. Changes to published phrases, which are those visible to all users, are
// also appended to a change log, which consists of numbered pages. Nodes follow that log to keep their in-memory copies current. Texts
// are normalized before they reach the state machine. docs/design/autocomplete.md explains the design.
package suggest

import (
	"cmp"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
)

// Operation numbers, as stored in the log. Package pages defines one more. The messages are in package suggeststate.
const (
	OpPut        = 1 // Put → Stored
	OpDelete     = 2 // Delete → Empty
	OpCount      = 3 // Count → Empty
	OpPutUser    = 4 // PutUser → Empty
	OpDeleteUser = 5 // Ref → Empty
	OpDrop       = 6 // Ref → Empty

	OpPosition = 64 // Ref → Position
	OpList     = 65 // List → Listed
	OpUser     = 66 // Ref → User
	OpCounts   = 67 // Ref → Counts
	OpStats    = 68 // Ref → Stats
)

// Level is the feature level in which autocomplete was added.
const Level = 11

// Partitions is the number of partitions of an index.
const Partitions = 16

// HashSize is the size of the hash of a phrase, a user or a report, in bytes.
const HashSize = 16

// Durations in milliseconds.
const (
	minute = 60 * 1000
	hour   = 60 * minute
	Day    = 24 * hour
)

// Each key begins with the partition id. The trailing comments describe the rest of the key.
var (
	partitions = message.Table[state.Partition, *state.Partition]{Prefix: 'i'}
	stats      = message.Table[state.Stats, *state.Stats]{Prefix: 's'}
	published  = message.Table[state.Entry, *state.Entry]{Prefix: 'p'} // the phrase's normalized text
	learning   = message.Table[state.Entry, *state.Entry]{Prefix: 'l'} // the phrase's hash; the text of a candidate phrase is not stored

	users              = message.Table[state.User, *state.User]{Prefix: 'u', ExpiresAt: func(u *state.User) fsm.Time { return fsm.Time(u.Until) }}          // hash
	idempotencyRecords = message.Table[state.Receipt, *state.Receipt]{Prefix: 'r', ExpiresAt: func(r *state.Receipt) fsm.Time { return fsm.Time(r.Until) }} // id
)

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID: pb.TypeID, Name: "suggest", Level: Level,
		Slot: rowSlot, Load: load, CallSlots: pages.CallSlots, Sweep: sweep, CanSweep: canSweep, Rewind: rewind, Check: check,
		Ops: []fsm.Op{
			message.Command(OpPut, "put", put).Bulk(),
			message.Command(OpDelete, "delete", deletePhrases).Essential(),
			message.Command(OpCount, "count", count).Bulk(),
			message.Command(OpPutUser, "put_user", putUser),
			message.Command(OpDeleteUser, "delete_user", deleteUser).Essential(),
			message.Command(OpDrop, "drop", drop).Essential(),

			pages.Op(),
			message.Query(OpPosition, "position", position),
			message.Scan(OpList, "list", list),
			message.Query(OpUser, "user", readUser),
			message.Query(OpCounts, "counts", readCounts),
			message.Query(OpStats, "stats", readStats),
		},
	}
}

// position returns a partition's totals and the bounds of its change log. It uses only point reads, so that nodes can poll it often
// without forcing the shard to write out its pending changes.
func position(v *fsm.View, req *state.Ref) (*state.Position, error) {
	p, err := partitions.GetNoCopy(v, string(req.Partition))
	head, headErr := pages.Head(v, req.Partition)
	return &state.Position{Partition: p, First: head.GetFirst(), Next: head.GetNext(), Era: head.GetEra()}, cmp.Or(err, headErr)
}

func list(v *fsm.View, req *state.List) (*state.Listed, error) {
	const maxBytes = 128 << 10 // kept small, because the scan blocks the shard's commands
	found := &state.Listed{}
	size := 0
	err := published.EachIn(v, string(req.Partition), string(req.Partition)+req.After, func(_ string, e *state.Entry) bool {
		found.Phrases, size = append(found.Phrases, e.Published), size+e.Published.SizeVT()
		found.More = size >= maxBytes
		return !found.More
	})
	return found, err
}

func readUser(v *fsm.View, req *state.Ref) (*state.User, error) {
	u, err := users.Get(v, string(req.Partition)+string(req.Hash))
	return cmp.Or(u, &state.User{}), err
}

func readCounts(v *fsm.View, req *state.Ref) (*state.Counts, error) {
	e, err := published.GetNoCopy(v, string(req.Partition)+req.Normal)
	if e == nil && err == nil {
		e, err = learning.GetNoCopy(v, string(req.Partition)+string(req.Hash))
	}
	return cmp.Or(e.GetCounts(), &state.Counts{}), err
}

func readStats(v *fsm.View, req *state.Ref) (*state.Stats, error) {
	s, err := stats.GetNoCopy(v, string(req.Partition))
	return cmp.Or(s, &state.Stats{}), err
}

// Package suggest is the state machine of autocomplete.
//
// An index has partitions, each with some of its phrases and users. Changes of the phrases that all users see are also appended as
// pages, from which nodes keep their copies current. Nodes normalize all texts. docs/design/autocomplete.md explains the decisions.
package suggest

import (
	"cmp"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
)

// The numbers of the operations in the log. Package pages has one more. The messages are in package suggeststate.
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

// Each key begins with the partition. The comments say what follows.
var (
	partitions = message.Table[state.Partition, *state.Partition]{Prefix: 'i'}
	stats      = message.Table[state.Stats, *state.Stats]{Prefix: 's'}
	published  = message.Table[state.Entry, *state.Entry]{Prefix: 'p'} // normal form
	learning   = message.Table[state.Entry, *state.Entry]{Prefix: 'l'} // hash; the rows have no text

	users    = message.Table[state.User, *state.User]{Prefix: 'u', Until: func(u *state.User) fsm.Time { return fsm.Time(u.Until) }}          // hash
	receipts = message.Table[state.Receipt, *state.Receipt]{Prefix: 'r', Until: func(r *state.Receipt) fsm.Time { return fsm.Time(r.Until) }} // id
)

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID: pb.TypeID, Name: "suggest", Level: Level,
		Slot: rowSlot, Load: load, Touches: touches, Sweep: sweep, Sweeps: sweeps, Rewind: rewind, Check: check,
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

// position is a query for single rows, so that nodes can ask often without making the shard write its changes.
func position(v *fsm.View, q *state.Ref) (*state.Position, error) {
	p, err := partitions.Borrow(v, string(q.Partition))
	head, headErr := pages.Head(v, q.Partition)
	return &state.Position{Partition: p, First: head.GetFirst(), Next: head.GetNext(), Era: head.GetEra()}, cmp.Or(err, headErr)
}

func list(v *fsm.View, q *state.List) (*state.Listed, error) {
	const maxBytes = 128 << 10 // other commands of the shard wait meanwhile
	found := &state.Listed{}
	size := 0
	err := published.Each(v, string(q.Partition)+q.After, func(key string, e *state.Entry) bool {
		if !strings.HasPrefix(key, string(q.Partition)) {
			return false
		}
		found.Phrases, size = append(found.Phrases, e.Published), size+e.Published.SizeVT()
		found.More = size >= maxBytes
		return !found.More
	})
	return found, err
}

func readUser(v *fsm.View, q *state.Ref) (*state.User, error) {
	u, err := users.Get(v, string(q.Partition)+string(q.Hash))
	return cmp.Or(u, &state.User{}), err
}

func readCounts(v *fsm.View, q *state.Ref) (*state.Counts, error) {
	e, err := published.Borrow(v, string(q.Partition)+q.Normal)
	if e == nil && err == nil {
		e, err = learning.Borrow(v, string(q.Partition)+string(q.Hash))
	}
	return cmp.Or(e.GetCounts(), &state.Counts{}), err
}

func readStats(v *fsm.View, q *state.Ref) (*state.Stats, error) {
	s, err := stats.Borrow(v, string(q.Partition))
	return cmp.Or(s, &state.Stats{}), err
}

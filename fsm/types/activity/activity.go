// Package activity is the state machine for activity events.
//
// New events are appended to a partition in pages, which are opaque to the state machine. A page is "open" until it is flushed.
// The shard's leader flushes open pages to Parquet files; the stored format calls this "sealing". A partition also stores
// links, each of which maps an anonymous (device) id to the user who owns it, and tombstones (state.Marker) for erased ids. All
// rows and blobs of a partition are in one slot. docs/design/activity.md explains the design.
package activity

import (
	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
)

// Operation numbers, as stored in the log. Packages blobs and pages define more. The messages are in package activitystate.
const (
	OpAppend  = 1 // Append → Empty
	OpReject  = 2 // Reject → Empty
	OpForget  = 3 // Forget → Forgotten
	OpFlush   = 4 // Ref → Partition
	OpReplace = 5 // Replace → Replaced
	OpDrop    = 6 // Ref → Empty

	OpPartition  = 64 // Ref → Listed, without further rows
	OpFiles      = 65 // List → Listed
	OpLinks      = 66 // List → Listed
	OpTombstones = 67 // List → Listed
	OpRejections = 68 // List → Listed
	OpPartitions = 69 // Ids → Ids
)

// Level is the feature level in which activity events were added.
const Level = 10

// Thresholds for the weight of a partition's open pages, which is their uncompressed size in bytes plus a fixed overhead per page.
// The leader flushes at FlushWeight, and the partition rejects new pages at MaxWeight.
const FlushWeight, MaxWeight = 32 << 20, 512 << 20

// MaxRejections is the number of records of rejected events that a partition keeps.
const MaxRejections = 1000

// HashSize is the size in bytes of a hashed user id or anonymous id.
const HashSize = 16

// EventPrefix, followed by a partition id, is the body of the fsm.Event that notifies the leader that the partition may need a
// flush or a rewrite.
const EventPrefix = "p"

// Each key begins with the id of the partition. The comments give the rest of the key.
var (
	partitions    = message.Table[state.Partition, *state.Partition]{Prefix: 'q'}
	files         = message.Table[state.File, *state.File]{Prefix: 'f'}           // blob id
	links         = message.Table[state.Link, *state.Link]{Prefix: 'l'}           // hash of the anonymous id
	devices       = message.Table[state.Empty, *state.Empty]{Prefix: 'u'}         // hash of the user, hash of the anonymous id
	tombstoneRows = message.Table[state.Marker, *state.Marker]{Prefix: 'm'}       // hash of the erased id
	rejections    = message.Table[state.Rejection, *state.Rejection]{Prefix: 'r'} // number modulo MaxRejections
)

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID: pb.TypeID, Name: "activity", Level: Level,
		Slot: rowSlot, Load: load, CallSlots: pages.CallSlots, Sweep: sweep, CanSweep: canSweep, Rewind: rewind, Check: check,
		Ops: append(blobs.Ops(), pages.Op(),
			message.Command(OpAppend, "append", appendPage).Bulk(),
			message.Command(OpReject, "reject", reject).Bulk(),
			message.Command(OpForget, "forget", forget).Essential(),
			message.Command(OpFlush, "flush", flush),
			message.Command(OpReplace, "replace", replace).Essential(),
			message.Command(OpDrop, "drop", drop).Essential(),

			message.Query(OpPartition, "partition", readPartition),
			message.Scan(OpFiles, "files", listFiles),
			message.Scan(OpLinks, "links", listLinks),
			message.Scan(OpTombstones, "markers", listTombstones),
			message.Scan(OpRejections, "rejections", listRejections),
			message.Scan(OpPartitions, "partitions", listPartitions).WholeShard(),
		),
	}
}

// readOrNewPartition returns the row of a partition, or a new row if there is none. A command that modifies the row must store it.
func readOrNewPartition(r message.Reader, partition []byte) (*state.Partition, error) {
	p, err := partitions.GetNoCopy(r, string(partition))
	switch {
	case err != nil:
		return nil, err
	case p == nil:
		return &state.Partition{MergedAt: int64(r.Now())}, nil
	case p.DroppedUntil != 0:
		return nil, fsm.Errorf(fsm.NotFound, "the project was deleted")
	}
	return p, nil
}

func wakeLeader(tx *fsm.Tx, partition []byte) { tx.Emit(append([]byte(EventPrefix), partition...)) }

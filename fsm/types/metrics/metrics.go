// Package metrics is the state machine of time series.
//
// A metric consists of series, pages and segments. A page is a batch of new samples, which is appended to the metric's page log.
// The page is called open until the leader job compacts it into immutable blobs, the segments. The leader job also downsamples
// segments into coarser ones. Labels and samples are opaque to the state machine.
//
// A metric is identified by its partition, a hash of its database ID and name, and all its rows and blobs are in one slot. Deleting a
// metric starts a new generation, and the old generation's rows are removed in the background. See docs/design/metrics.md for the
// design.
package metrics

import (
	"encoding/binary"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// Operation codes, as stored in the Raft log. Packages blobs and pages define further ones. The request and response messages are in
// package metricstate.
const (
	OpDeclare = 1 // Declare → Declared
	OpAppend  = 2 // Append → Empty
	OpChange  = 3 // Change → Changed
	OpPrune   = 4 // Prune → Pruned
	OpDelete  = 5 // Ref → Empty
	OpTick    = 6 // Tick → Empty

	OpMetric   = 64 // Ref → Listed, without segments or series
	OpSegments = 65 // List → Listed
	OpSeries   = 66 // List → Listed
	OpNames    = 67 // ListNames → Names
	OpGroup    = 68 // Ref → Group
)

// Level is the feature level in which metrics were added.
const Level = 11

// A metric is compacted when the total CompactionCost of its open pages reaches CompactionThreshold, and rejects new pages at MaxWeight.
const CompactionThreshold, MaxWeight = 16 << 20, 128 << 20

// CompactionCost returns the cost of compacting a page, in bytes: its size plus a fixed overhead for reading its row.
func CompactionCost(page []byte) int64 { return int64(len(page)) + 64 }

// DatabaseIDSize is the size of the ID of a database in bytes.
const DatabaseIDSize = 16

// EventPrefix, followed by a metric's partition, forms the event that wakes the leader job for that metric.
const EventPrefix = "m"

// The tables. The entries table indexes metrics by database, so its keys begin with the database ID. All other keys begin with the
// partition; see seriesKey and segmentKey.
var (
	metrics  = message.Table[state.Metric, *state.Metric]{Prefix: 'm'}
	entries  = message.Table[state.Entry, *state.Entry]{Prefix: 'e'} // database, partition
	series   = message.Table[state.Series, *state.Series]{Prefix: 's'}
	segments = message.Table[state.Segment, *state.Segment]{Prefix: 'g'}
	groups   = message.Table[state.Group, *state.Group]{Prefix: 'r', ExpiresAt: func(g *state.Group) fsm.Time { return fsm.Time(g.Until) }}
)

// Sizes of the key components, in bytes.
const generationSize, idSize, levelSize, timeSize = 4, 8, 1, 8

// generationPrefix returns the key prefix shared by the series and segments of one generation of a metric.
func generationPrefix(partition []byte, generation uint32) string {
	return string(partition) + string(binary.BigEndian.AppendUint32(nil, generation))
}

func seriesKey(scope string, id uint64) string {
	return scope + string(binary.BigEndian.AppendUint64(nil, id))
}

// segmentKey returns the key of a segment. Segments sort by level, then by MaxTime.
func segmentKey(scope string, s *state.Segment) string {
	return scope + string(binary.BigEndian.AppendUint64([]byte{byte(s.Level)}, uint64(s.MaxTime))) + string(s.Blob)
}

func entryKey(m *state.Metric, partition []byte) string {
	return string(m.Database) + string(partition)
}

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID: pb.TypeID, Name: "metrics", Level: Level,
		Slot: rowSlot, Load: load, CallSlots: pages.CallSlots, Sweep: sweep, CanSweep: sweeps, Rewind: rewind, Check: check,
		Ops: append(blobs.Ops(), pages.Op(),
			message.Command(OpDeclare, "declare", declare).Bulk(),
			message.Command(OpAppend, "append", appendPage).Bulk(),
			message.Command(OpChange, "change", change).Essential(),
			message.Command(OpPrune, "prune", prune).Essential(),
			message.Command(OpDelete, "delete", deleteMetric).Essential(),
			message.Command(OpTick, "tick", tick).Essential(), // alerts matter most when disks are full

			message.Query(OpMetric, "metric", readMetric),
			message.Scan(OpSegments, "segments", listSegments),
			message.Scan(OpSeries, "series", listSeries),
			message.Scan(OpNames, "names", listNames).WholeShard(),
			message.Query(OpGroup, "group", readGroup),
		),
	}
}

func wakeLeader(tx *fsm.Tx, partition []byte) { tx.Emit(append([]byte(EventPrefix), partition...)) }

package models

import (
	"container/heap"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Divider is implemented by models that support shard splits. A model is an independent reference, so an implementation
// must not call the state machine's Slot, CallSlots or Inherit.
type Divider interface {
	// Divide moves the state of all hash slots >= at to a new model. moved reports whether a key that was passed to
	// ExecContext.ScheduleSweep now belongs to the child.
	Divide(at uint16) (child Model, moved func(key string) bool)
	// CommandSlots returns the slots that a shard must own in order to execute a command.
	CommandSlots(call fsm.Call) []uint16
	// QuerySlots returns the slots that a shard must own in order to serve a query.
	QuerySlots(op *history.Op) []uint16
}

// AllSlots returns the full slot range. A model shard accepts commands for any slot until its first split.
func AllSlots() fsm.SlotRange { return fsm.SlotRange{Last: math.MaxUint16} }

// Extract removes the map entries for which moves returns true, and returns them in a new map.
func Extract[K comparable, V any](from map[K]V, moves func(K, V) bool) map[K]V {
	to := make(map[K]V)
	for k, v := range from {
		if moves(k, v) {
			to[k] = v
			delete(from, k)
		}
	}
	return to
}

// split executes a Split log entry. A duplicate has no effect, because after the first split the shard no longer covers d.Whole.
func (s *Shard) split(d fsm.SplitSpec) error {
	if !s.slots.Covers(d.Whole) {
		return nil
	}

	child := NewShard(s.types, d.Child)
	child.Parent = s
	child.SplitIndex = s.Index
	child.Index = s.Index
	child.Now = s.Now
	s.slots, child.slots = fsm.SlotRange{First: d.Whole.First, Last: d.At - 1}, fsm.SlotRange{First: d.At, Last: d.Whole.Last}

	for id, w := range s.clients {
		if isOneShot(id) { // only one-shot clients may retry a frame on the child
			child.clients[id] = new(*w)
		}
	}

	moved := make(map[uint8]func(string) bool)
	for _, t := range s.types {
		if t.Model == nil {
			continue
		}

		m, ok := s.Models[t.ID].(Divider)
		if !ok {
			return fmt.Errorf("entry %d: the model of %s cannot split", s.Index, t.Name)
		}

		child.Models[t.ID], moved[t.ID] = m.Divide(d.At)
		child.modelsByName[t.Name] = child.Models[t.ID]
	}

	// Move the scheduled sweep of each moved row to the child. The idempotency records of one-shot clients (typeID 0) were
	// copied above, so both shards must sweep them.
	for _, row := range s.sweepQueue {
		switch {
		case row.typeID == 0 && isOneShot([16]byte([]byte(row.key))):
			child.scheduled[row] = true
		case row.typeID != 0 && moved[row.typeID](row.key):
			child.scheduled[row] = true
			delete(s.scheduled, row)
		}
	}

	for _, shard := range []*Shard{s, child} {
		shard.sweepQueue = slices.Collect(maps.Keys(shard.scheduled))
		heap.Init(&shard.sweepQueue)
	}

	s.Children = append(s.Children, child)
	return nil
}

// CanServe reports whether the shard owns the slots that a query needs.
func (s *Shard) CanServe(op *history.Op) bool {
	return s.slots == AllSlots() || s.ownsSlots(s.ModelFor(op).(Divider).QuerySlots(op))
}

// mayExecute fills in x.Slots and reports whether the shard owns those slots.
func (s *Shard) mayExecute(x *Execution) bool {
	if s.slots == AllSlots() {
		return true
	}

	slots := s.Models[x.Call.Type].(Divider).CommandSlots(x.Call)
	if len(slots) > 0 {
		x.Slots = fsm.SlotRange{First: slices.Min(slots), Last: slices.Max(slots)}
	}
	return s.ownsSlots(slots)
}

// hasMoved reports whether a command touches slots that the shard no longer owns. It is used for data types that have no
// model, so it takes the slots from the state machine.
func (s *Shard) hasMoved(machine *fsm.Type, call fsm.Call) bool {
	if s.slots == AllSlots() {
		return false
	}
	slots, ok := machine.TouchedSlots(call)
	return ok && !s.slots.Covers(slots)
}

// ownsSlots reports whether the shard owns all the given slots.
func (s *Shard) ownsSlots(slots []uint16) bool {
	return !slices.ContainsFunc(slots, func(slot uint16) bool { return !s.slots.Has(slot) })
}

func isOneShot(client [16]byte) bool { return client == fsm.OneShotClientID(client) }

// Includes reports whether the shard's state includes x: x is in the shard's own log, or in an ancestor's log before the split.
func (s *Shard) Includes(x Execution) bool {
	for until := s.Index; s != nil; s, until = s.Parent, s.SplitIndex {
		if s.ID == x.Shard {
			return x.Index <= until
		}
	}
	return false
}

// hasExecuted reports whether the shard has executed a frame, or has inherited the frame's effects from an ancestor in a split.
func (s *Shard) hasExecuted(id FrameID) bool {
	for p := s.Parent; p != nil && isOneShot(id.Client); p = p.Parent {
		if slices.ContainsFunc(p.executedFrames[id], s.Includes) {
			return true
		}
	}
	return s.executedFrames[id] != nil
}

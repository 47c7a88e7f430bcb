package catalog

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// Split is a split in progress. It cannot be cancelled, because the fsm.Split entry may already be in the shard's Raft log.
type Split struct {
	Child uint32
	// At is the child's first slot.
	At uint16
}

// Slots returns the shard's slots.
func (s *Shard) Slots() fsm.SlotRange { return fsm.SlotRange{First: s.First, Last: s.Last} }

// MiddleSlot returns the first slot of the shard's upper half.
func (s *Shard) MiddleSlot() uint16 { return s.First + (s.Last-s.First)/2 + 1 }

// Halves returns the two shards that result from a split.
func (s *Shard) Halves(split Split) (parent, child Shard) {
	parent, child = *s, *s
	parent.Last = split.At - 1
	parent.Split = nil
	child.ID, child.Parent, child.First, child.Split = split.Child, s.ID, split.At, nil
	child.Leader = "" // a split is meant to spread the load, so the child does not inherit the pinned leader
	return parent, child
}

// CheckSplit returns the reason why the shard cannot begin a split now, or nil.
func (s *Shard) CheckSplit() error {
	switch {
	case s.Split != nil:
		return fsm.Errorf(fsm.Conflict, "shard %d is being split already", s.ID)
	case s.First == s.Last:
		return fsm.Errorf(fsm.Invalid, "shard %d has only one slot", s.ID)
	case slices.ContainsFunc(s.Replicas, func(r Replica) bool { return r.Role != Voter }):
		return fsm.Errorf(fsm.Conflict, "the replicas of shard %d are changing: try again later", s.ID)
	}
	return nil
}

// BeginSplit reserves a shard number for the upper half of a shard and blocks changes to the shard's replicas. The
// response is the Shard.
type BeginSplit struct {
	Shard uint32
	Epoch uint64
	// Reason is recorded with the event.
	Reason string `json:",omitempty"`
}

func beginSplit(tx *fsm.Tx, req *Body[BeginSplit]) (none Body[Shard], _ error) {
	s, err := shardForUpdate(tx, req.V.Shard, req.V.Epoch)
	if err != nil {
		return none, err
	}

	if err := s.CheckSplit(); err != nil {
		return none, err
	}
	if tx.Restoring() {
		return none, fsm.Errorf(fsm.Conflict, "shards cannot split during a restore")
	}

	// The child gets the next unused shard number. Splits in progress have already reserved theirs.
	var highest uint32
	err = each(tx, []byte(prefixShard), prefixEnd([]byte(prefixShard)), func(_ []byte, other Shard) bool {
		if highest = max(highest, other.ID); other.Split != nil {
			highest = max(highest, other.Split.Child)
		}
		return true
	})
	if err != nil {
		return none, err
	}
	if highest >= MaxShards {
		return none, fsm.Errorf(fsm.Exhausted, "a cluster has at most %d shards", MaxShards)
	}

	s.Split = &Split{Child: highest + 1, At: s.MiddleSlot()}
	return putShard(tx, s, Event{What: "split begun", Reason: req.V.Reason})
}

// FinishSplit updates the shard map with the parent and the child, after the child has committed its first log entry. The
// response is the child's Shard.
type FinishSplit struct{ Shard, Child uint32 }

func finishSplit(tx *fsm.Tx, req *Body[FinishSplit]) (none Body[Shard], _ error) {
	child, found, err := get[Shard](tx, numberedKey(prefixShard, req.V.Child))
	if err != nil || (found && child.Parent == req.V.Shard) {
		return Body[Shard]{child}, err
	}

	s, _, err := get[Shard](tx, numberedKey(prefixShard, req.V.Shard))
	if err != nil {
		return none, err
	}
	if s.Split == nil || s.Split.Child != req.V.Child {
		return none, fsm.Errorf(fsm.Conflict, "shard %d is not being split into shard %d", req.V.Shard, req.V.Child)
	}

	c, err := cluster(tx)
	if err != nil {
		return none, err
	}

	c.Shards++
	c.Epoch++
	s.Epoch++
	s, child = s.Halves(*s.Split)
	recordEvent(tx, &c, Event{Shard: s.ID, What: "shard split", Reason: fmt.Sprintf("shard %d serves slots %d to %d", child.ID, child.First, child.Last)})
	set(tx, []byte(keyCluster), c)
	set(tx, numberedKey(prefixShard, s.ID), s)
	set(tx, numberedKey(prefixShard, child.ID), child)
	return Body[Shard]{child}, nil
}

// checkNoSplit rejects a restore during a split, because a restore routes all rows with a single shard map.
func checkNoSplit(tx *fsm.Tx) (rejection error) {
	err := each(tx, []byte(prefixShard), prefixEnd([]byte(prefixShard)), func(_ []byte, s Shard) bool {
		if s.Split != nil {
			rejection = fsm.Errorf(fsm.Conflict, "shard %d is being split: try again when that has finished", s.ID)
		}
		return rejection == nil
	})
	return cmp.Or(err, rejection)
}

// AutoSplit configures automatic splits. In each field, 0 selects the default and a negative value disables that trigger.
type AutoSplit struct {
	Bytes int64      `json:",omitempty"`
	After fsm.Millis `json:",omitempty"`
}

const (
	defaultSplitBytes       = 4 << 30
	defaultSplitAfterMillis = 10 * 60 * 1000
)

// SizeThreshold returns the size threshold for a split in bytes, or 0 if splitting by size is disabled.
func (a AutoSplit) SizeThreshold() uint64 { return uint64(max(cmp.Or(a.Bytes, defaultSplitBytes), 0)) }

// BusyThreshold returns how long a shard must be busy before it splits, or 0 if splitting by load is disabled.
func (a AutoSplit) BusyThreshold() fsm.Millis {
	return max(cmp.Or(a.After, defaultSplitAfterMillis), 0)
}

// Merge returns a copy of a in which the non-zero fields of change replace the existing values.
func (a AutoSplit) Merge(change AutoSplit) AutoSplit {
	return AutoSplit{cmp.Or(change.Bytes, a.Bytes), cmp.Or(change.After, a.After)}
}

package catalog

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestSplitsFinishInAnyOrder(t *testing.T) {
	c := setUp(t, 2)
	mustReject(c, OpFinishSplit, FinishSplit{1, 3}, fsm.Conflict)
	mustApply[Shard](c, OpBeginSplit, BeginSplit{Shard: 1, Epoch: 1, Reason: "large"})
	mustApply[Shard](c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 1, Reason: "busy"})
	mustReject(c, OpFinishSplit, FinishSplit{1, 4}, fsm.Conflict)

	for _, req := range []FinishSplit{{2, 4}, {1, 3}, {2, 4}} {
		mustApply[Shard](c, OpFinishSplit, req)
	}

	var got [][]any
	for _, s := range c.topology().Shards {
		got = append(got, []any{s.ID, s.Parent, s.First, s.Last})
	}

	equal(t, "shards", got, "[[1 0 0 16383] [2 0 32768 49151] [3 1 16384 32767] [4 2 49152 65535]]")
	equal(t, "count", c.topology().Cluster.Shards, 4)
	equal(t, "events", c.topology().Cluster.Events, 4)
}

func TestSplitsAndReplicaChangesAreMutuallyExclusive(t *testing.T) {
	c := setUp(t, 2)
	addActive(c, "n2")
	mustApply[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"})
	mustReject(c, OpBeginSplit, BeginSplit{Shard: 1, Epoch: 2}, fsm.Conflict)
	mustApply[Shard](c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 1})
	mustReject(c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 2}, fsm.Conflict)
	mustReject(c, OpAddReplica, AddReplica{Shard: 2, Epoch: 2, Node: "n2"}, fsm.Conflict)
	mustReject(c, OpSetReplica, SetReplica{Shard: 2, Epoch: 2, Node: "n1", Role: Leaving}, fsm.Conflict)
}

func TestSplitIsRejectedAtMaxShardsOrForASingleSlot(t *testing.T) {
	mustReject(setUp(t, MaxShards), OpBeginSplit, BeginSplit{Shard: 1, Epoch: 1}, fsm.Exhausted)
	c := setUp(t, 1)
	s := c.topology().Shards[0]
	for range 16 {
		s = mustApply[Shard](c, OpBeginSplit, BeginSplit{Shard: s.ID, Epoch: s.Epoch})
		s = mustApply[Shard](c, OpFinishSplit, FinishSplit{s.ID, s.Split.Child})
	}

	mustReject(c, OpBeginSplit, BeginSplit{Shard: s.ID, Epoch: s.Epoch}, fsm.Invalid)
}

func TestSplitsAndRestoresExcludeEachOther(t *testing.T) {
	c := setUp(t, 2)
	restore := fsm.Call{Op: fsm.OpBeginRestore, Body: fsm.Restore{Attempt: 1, Types: []uint8{limitsID}}.Append(nil)}
	mustApply[Shard](c, OpBeginSplit, BeginSplit{Shard: 1, Epoch: 1})
	equal(t, "a restore during a split", c.Do(restore).Code, fsm.Conflict)
	mustApply[Shard](c, OpFinishSplit, FinishSplit{1, 3})
	equal(t, "a restore after a split", c.Do(restore).Code, fsm.OK)
	mustReject(c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 1}, fsm.Conflict)
}

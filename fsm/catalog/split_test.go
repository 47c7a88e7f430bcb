package catalog

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestSplitsFinishInAnyOrder(t *testing.T) {
	c := setUp(t, 2)
	rejected(c, OpFinishSplit, FinishSplit{1, 3}, fsm.Conflict)
	done[Shard](c, OpBeginSplit, BeginSplit{Shard: 1, Epoch: 1, Reason: "large"})
	done[Shard](c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 1, Reason: "busy"})
	rejected(c, OpFinishSplit, FinishSplit{1, 4}, fsm.Conflict)

	for _, q := range []FinishSplit{{2, 4}, {1, 3}, {2, 4}} {
		done[Shard](c, OpFinishSplit, q)
	}

	var got [][]any
	for _, s := range c.topology().Shards {
		got = append(got, []any{s.ID, s.Parent, s.First, s.Last})
	}

	equal(t, "shards", got, "[[1 0 0 16383] [2 0 32768 49151] [3 1 16384 32767] [4 2 49152 65535]]")
	equal(t, "count", c.topology().Cluster.Shards, 4)
	equal(t, "events", c.topology().Cluster.Events, 4)
}

func TestSplitsAndChangesOfReplicasExcludeEachOther(t *testing.T) {
	c := setUp(t, 2)
	addActive(c, "n2")
	done[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"})
	rejected(c, OpBeginSplit, BeginSplit{Shard: 1, Epoch: 2}, fsm.Conflict)
	done[Shard](c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 1})
	rejected(c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 2}, fsm.Conflict)
	rejected(c, OpAddReplica, AddReplica{Shard: 2, Epoch: 2, Node: "n2"}, fsm.Conflict)
	rejected(c, OpSetReplica, SetReplica{Shard: 2, Epoch: 2, Node: "n1", Role: Leaving}, fsm.Conflict)
}

func TestSplitsAreLimited(t *testing.T) {
	rejected(setUp(t, MaxShards), OpBeginSplit, BeginSplit{Shard: 1, Epoch: 1}, fsm.Exhausted)
	c := setUp(t, 1)
	s := c.topology().Shards[0]
	for range 16 {
		s = done[Shard](c, OpBeginSplit, BeginSplit{Shard: s.ID, Epoch: s.Epoch})
		s = done[Shard](c, OpFinishSplit, FinishSplit{s.ID, s.Split.Child})
	}

	rejected(c, OpBeginSplit, BeginSplit{Shard: s.ID, Epoch: s.Epoch}, fsm.Invalid)
}

func TestSplitsAndRestoresExcludeEachOther(t *testing.T) {
	c := setUp(t, 2)
	restore := fsm.Call{Op: fsm.OpBeginRestore, Body: fsm.Restore{Attempt: 1, Types: []uint8{limitsID}}.Append(nil)}
	done[Shard](c, OpBeginSplit, BeginSplit{Shard: 1, Epoch: 1})
	equal(t, "a restore during a split", c.Do(restore).Code, fsm.Conflict)
	done[Shard](c, OpFinishSplit, FinishSplit{1, 3})
	equal(t, "a restore after a split", c.Do(restore).Code, fsm.OK)
	rejected(c, OpBeginSplit, BeginSplit{Shard: 2, Epoch: 1}, fsm.Conflict)
}

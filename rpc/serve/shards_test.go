package serve_test

import (
	"context"
	"errors"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// staleNode is a node whose topology still shows the single shard from before a split, and whose CatchUp always fails.
type staleNode struct {
	serve.Node
	splitState fsm.Result
}

func (staleNode) Topology() *catalog.Topology {
	return &catalog.Topology{Shards: []catalog.Shard{{ID: 1, Last: 0xffff}}}
}

func (n staleNode) Query(_ context.Context, _ uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return []fsm.Result{{Body: []byte("rows")}, n.splitState}[:len(calls)], fsm.Applied{}, nil
}

func (staleNode) CatchUp(context.Context, uint32) error { return fsm.ErrNotLeader }

func TestQueryShardFailsIfTheNodeCannotCatchUpWithASplit(t *testing.T) {
	split := fsm.SplitState{Index: 7, SplitSpec: fsm.SplitSpec{Child: 2, At: 0x8000, Whole: fsm.SlotRange{Last: 0xffff}}}
	n := staleNode{splitState: fsm.Result{Body: split.Append(nil)}}
	if _, covered, err := serve.QueryShard(t.Context(), n, 1, fsm.Call{}); !errors.Is(err, fsm.ErrNotLeader) {
		t.Errorf("got slots %v and error %v, want %v", covered, err, fsm.ErrNotLeader)
	}
}

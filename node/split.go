package node

import (
	"context"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Split halves a shard and returns the number of the new one, once the catalog has recorded both. If it returns a number
// and an error, the split has begun and will finish later.
func (n *Node) Split(ctx context.Context, id uint32, reason string) (child uint32, err error) {
	results, _, err := n.Query(ctx, catalogGroup, []fsm.Call{catalog.Call(catalog.OpTopology, catalog.Nothing{})})
	if err != nil {
		return 0, err
	}
	t, err := catalog.Decode[catalog.Topology](results[0].Body)
	if err != nil {
		return 0, err
	}
	s, _ := shardOf(&t, id) // the catalog refuses an unknown shard
	answer, err := n.Catalog(ctx, catalog.Call(catalog.OpBeginSplit, catalog.BeginSplit{Shard: id, Epoch: s.Epoch, Reason: reason}))
	if err != nil {
		return 0, err
	}
	if s, err = catalog.Decode[catalog.Shard](answer); err != nil {
		return 0, err
	}
	child = s.Split.Child
	err = n.awaitTopology(ctx, func() bool {
		t := n.recorded.Load()
		return t != nil && hasShard(t, child)
	})
	if err != nil {
		return child, fmt.Errorf("the split of shard %d has begun, but has not finished yet: %w", id, err)
	}
	return child, nil
}

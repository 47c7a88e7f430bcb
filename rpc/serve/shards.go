package serve

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/fsm"
)

// parallelShards is how many shards EachShard asks at a time.
const parallelShards = 16

// EachShard sends a query to all shards and calls add with each answer, in the order of the topology. If a shard fails,
// it returns the error and does not call add.
func EachShard(ctx context.Context, n Node, query fsm.Call, add func(shard uint32, answer []byte) error) error {
	t := n.Topology()
	if t == nil {
		return ErrNoTopology
	}
	answers := make([][]byte, len(t.Shards))
	asked, ctx := errgroup.WithContext(ctx)
	asked.SetLimit(parallelShards)
	for i := range t.Shards {
		asked.Go(func() error {
			results, _, err := n.Query(ctx, t.Shards[i].ID, []fsm.Call{query})
			if err != nil {
				return err
			}
			answers[i] = results[0].Body
			return results[0].Err()
		})
	}
	if err := asked.Wait(); err != nil {
		return err
	}
	for i, answer := range answers {
		if err := add(t.Shards[i].ID, answer); err != nil {
			return err
		}
	}
	return nil
}

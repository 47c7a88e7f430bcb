package queues

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// leadershipCheck is how often a node looks, in its memory, which shards it leads.
const leadershipCheck = 100 * time.Millisecond

// duty is work for the leader of a shard. It returns when ctx ends.
type duty func(ctx context.Context, shard uint32, r serve.Replica)

// lead runs f for each shard while this node leads it. It must be called before followLeadership starts.
func (e *Engine) lead(f duty) { e.duties = append(e.duties, f) }

func (e *Engine) followLeadership() {
	type term struct {
		replica serve.Replica
		end     context.CancelFunc
	}
	terms := make(map[uint32]term)
	tick := time.NewTicker(leadershipCheck)
	defer tick.Stop()
	for {
		for shard, t := range terms {
			if !t.replica.IsLeader() {
				t.end()
				delete(terms, shard)
			}
		}
		for shard, r := range e.ledShards {
			if _, known := terms[shard]; !known {
				ctx, end := context.WithCancel(e.ctx)
				terms[shard] = term{r, end}
				for _, f := range e.duties {
					e.work.Go(func() { f(ctx, shard, r) })
				}
			}
		}
		select {
		case <-tick.C:
		case <-e.elected:
		case <-e.ctx.Done():
			return
		}
	}
}

// ledShards iterates over the shards that this node leads.
func (e *Engine) ledShards(yield func(uint32, serve.Replica) bool) {
	t := e.node.Topology()
	if t == nil {
		return
	}
	for i := range t.Shards {
		if r, here := e.node.Replica(t.Shards[i].ID); here && r.IsLeader() && !yield(t.Shards[i].ID, r) {
			return
		}
	}
}

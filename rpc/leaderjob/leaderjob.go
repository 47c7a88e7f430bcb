// Package leaderjob runs the background work of leaders.
//
// The pattern: a command stores a row and emits an event. The leader works on events, with a Queue, and scans its rows
// when its duty begins and when it has missed events, as after a split. A deposed leader may still be working while the
// next one begins, so every step must be safe to repeat. Calls to other services wait for serve.AwaitDeliveries.
package leaderjob

import (
	"context"
	"iter"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Job is work for the leader of a group. It returns when ctx ends.
type Job func(ctx context.Context, group uint32, r serve.Replica)

// Options say for which groups duties run, and how soon.
type Options struct {
	// Catalog selects the catalog's group instead of the shards.
	Catalog bool
	// Interval is how often the node looks, in its memory, which groups it leads.
	Interval time.Duration
	// Wake makes the node look at once. It may be nil.
	Wake <-chan struct{}
}

// tenure is one term in which this node leads a group.
type tenure struct {
	replica serve.Replica
	term    uint64
	end     context.CancelFunc
}

// WhileLeading runs the duties for each group while this node leads it, and starts them again in each new term. It
// returns when ctx has ended and all duties have returned.
func WhileLeading(ctx context.Context, n serve.Node, o Options, duties ...Job) {
	var running sync.WaitGroup
	defer running.Wait()

	tick := time.NewTimer(sleep.UntilTick(o.Interval))
	defer tick.Stop()

	led := LedShards(n)
	if o.Catalog {
		led = ledCatalog(n)
	}

	tenures := make(map[uint32]tenure)
	for {
		for group, t := range tenures {
			if !t.replica.IsLeader() || termOf(n, group) != t.term {
				t.end()
				delete(tenures, group)
			}
		}

		for group, r := range led {
			if _, begun := tenures[group]; begun {
				continue
			}

			leading, end := context.WithCancel(ctx)
			tenures[group] = tenure{r, termOf(n, group), end}

			for _, duty := range duties {
				running.Go(func() { duty(leading, group, r) })
			}
		}

		select {
		case <-tick.C:
			tick.Reset(sleep.UntilTick(o.Interval))
		case <-o.Wake:
		case <-ctx.Done():
			return
		}
	}
}

func termOf(n serve.Node, group uint32) uint64 {
	_, term, _ := n.Leader(group)
	return term
}

// LedShards iterates over the shards that a node leads.
func LedShards(n serve.Node) iter.Seq2[uint32, serve.Replica] {
	return func(yield func(uint32, serve.Replica) bool) {
		t := n.Topology()
		if t == nil {
			return
		}

		for i := range t.Shards {
			id := t.Shards[i].ID
			if r, here := n.Replica(id); here && r.IsLeader() && !yield(id, r) {
				return
			}
		}
	}
}

func ledCatalog(n serve.Node) iter.Seq2[uint32, serve.Replica] {
	return func(yield func(uint32, serve.Replica) bool) {
		if r, here := n.Replica(serve.CatalogGroup); here && r.IsLeader() {
			yield(serve.CatalogGroup, r)
		}
	}
}

// Package leaderjob runs background jobs on the leader of each Raft group.
//
// In the usual pattern, a command stores a row and emits an event. The leader processes events in a Loop, and scans the
// rows when the job starts or after missing events, for example after a split. A deposed leader may still be working when its
// successor starts, so every step must be idempotent. Before it calls an external service, a job must call serve.AwaitDeliveries, because
// deliveries are paused after a restore.
package leaderjob

import (
	"context"
	"iter"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Job is a function that runs on the leader of a group. It must return when ctx is done. Once it has started, it must call Queue.Wait or
// Idle.
type Job func(ctx context.Context, group uint32, r serve.Replica)

// Options selects the groups that jobs run for, and how quickly a leadership change is noticed.
type Options struct {
	// Catalog runs the jobs on the catalog's leader instead of on the shards' leaders.
	Catalog bool
	// Interval is how often the node polls its in-memory state for the groups that it leads.
	Interval time.Duration
	// Wake triggers an immediate poll. It may be nil.
	Wake <-chan struct{}
}

// leadership is one Raft term in which this node leads a group. cancel stops the jobs that were started for it.
type leadership struct {
	replica serve.Replica
	term    uint64
	cancel  context.CancelFunc
}

// WhileLeading runs the jobs for each group while this node leads it, and restarts them in each new term. It returns once ctx
// is done and all jobs have returned.
func WhileLeading(ctx context.Context, n serve.Node, o Options, jobs ...Job) {
	var running sync.WaitGroup
	defer running.Wait()

	// A test that skips time must not miss the jobs of a group whose leadership has not been noticed yet.
	clock := serve.ClockOf(n)
	ctx = timeskip.NewContext(ctx, clock)
	pollNow := make(chan struct{})
	defer clock.OnWake(func() {
		// The loop receives only between polls, so the second send completes after a whole poll.
		for range 2 {
			select {
			case pollNow <- struct{}{}:
			case <-ctx.Done():
			}
		}
	})()

	tick := time.NewTimer(sleep.UntilTick(o.Interval))
	defer tick.Stop()

	led := LedShards(n)
	if o.Catalog {
		led = ledCatalog(n)
	}

	leaderships := make(map[uint32]leadership)
	for {
		// Stop the jobs of groups that this node no longer leads, or leads in a newer term.
		for group, l := range leaderships {
			if !l.replica.IsLeader() || termOf(n, group) != l.term {
				l.cancel()
				delete(leaderships, group)
			}
		}

		// Start the jobs of groups that this node leads and that have none running.
		for group, r := range led {
			if _, started := leaderships[group]; started {
				continue
			}

			jobCtx, cancel := context.WithCancel(ctx)
			leaderships[group] = leadership{r, termOf(n, group), cancel}

			for _, job := range jobs {
				starting := clock.Begin()
				running.Go(func() {
					defer starting.End()
					job(withWork(jobCtx, starting), group, r)
				})
			}
		}

		Idle(ctx)
		select {
		case <-tick.C:
			tick.Reset(sleep.UntilTick(o.Interval))
		case <-o.Wake:
		case <-pollNow:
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
			if r, ok := n.Replica(id); ok && r.IsLeader() && !yield(id, r) {
				return
			}
		}
	}
}

func ledCatalog(n serve.Node) iter.Seq2[uint32, serve.Replica] {
	return func(yield func(uint32, serve.Replica) bool) {
		if r, ok := n.Replica(serve.CatalogGroup); ok && r.IsLeader() {
			yield(serve.CatalogGroup, r)
		}
	}
}

package sim

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// underLoad runs a test in virtual time, on a healthy cluster of three nodes and one shard, under load.
func underLoad(t *testing.T, test func(ctx context.Context, c *Cluster)) {
	preparedUnderLoad(t, func(*Cluster) {}, test)
}

// preparedUnderLoad creates a cluster of three nodes and one shard, calls prepare, starts the servers, and runs test under
// load in virtual time.
func preparedUnderLoad(t *testing.T, prepare func(c *Cluster), test func(ctx context.Context, c *Cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: 3, Shards: 1, ThinkTime: 100 * time.Millisecond, TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
		defer cancel()

		prepare(c)
		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}

		l, err := startLoad(ctx, c)
		if err != nil {
			t.Fatal(err)
		}

		loadCtx, stopLoad := context.WithCancel(ctx)
		var working sync.WaitGroup
		working.Go(func() { l.run(loadCtx) })
		test(ctx, c)
		stopLoad()
		working.Wait()

		if err := l.close(); err != nil {
			t.Error(err)
		}
		if err := c.Stop(); err != nil {
			t.Error(err)
		}

		for _, v := range c.recordedViolations() {
			t.Error(v)
		}
	})
}

// leadsAny reports whether the server leads a shard or the catalog.
func (c *Cluster) leadsAny(s *server) bool {
	for group := range c.opts.Shards + 1 {
		if s.leads(group) {
			return true
		}
	}
	return false
}

// neverLeads fails the test if the server leads a shard or the catalog at any time in the next minute.
func (c *Cluster) neverLeads(t *testing.T, s *server) {
	t.Helper()
	for begin := time.Now(); time.Since(begin) < time.Minute; time.Sleep(20 * time.Millisecond) {
		if c.leadsAny(s) {
			t.Fatalf("%s became a leader after %v", s.name, time.Since(begin))
		}
	}
}

// expectForwardsCommand sends the server a command that it must forward to the leader of the shard. The command must succeed.
func expectForwardsCommand(ctx context.Context, t *testing.T, s *server) {
	t.Helper()
	req := limits.TakeRequest{Weight: 1, Limits: []limits.Limit{{
		Key: limits.Key{'k'}, Policy: 1, Params: limits.Params{Algorithm: limits.FixedWindow, Rate: 10, Window: limits.MaxWindow},
	}}}
	if _, err := s.running().Node.Do(ctx, 1, []fsm.Call{{Type: limits.TypeID, Op: limits.OpTake, Body: req.Append(nil)}}); err != nil {
		t.Errorf("a command through %s: %v", s.name, err)
	}
}

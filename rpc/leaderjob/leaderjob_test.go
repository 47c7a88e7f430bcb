package leaderjob_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// fixedTermNode is a node whose term the test sets.
type fixedTermNode struct {
	serve.Node
	term atomic.Uint64
}

func (n *fixedTermNode) Leader(uint32) (string, uint64, bool) { return "n1", n.term.Load(), true }

func TestJobRunsOncePerLeaderTerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil)
		defer c.Close()

		n := &fixedTermNode{Node: c}
		var begun, active atomic.Int64

		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() {
			leaderjob.WhileLeading(ctx, n, leaderjob.Options{Interval: time.Second}, func(ctx context.Context, _ uint32, _ serve.Replica) {
				begun.Add(1)
				active.Add(1)
				<-ctx.Done()
				active.Add(-1)
			})
		})

		want := func(after string, wantBegun, wantActive int64) {
			t.Helper()
			time.Sleep(2 * time.Second)
			synctest.Wait()
			if begun.Load() != wantBegun || active.Load() != wantActive {
				t.Errorf("after %s: got %d begun and %d active, want %d and %d", after, begun.Load(), active.Load(), wantBegun, wantActive)
			}
		}

		want("the start", 3, 3)
		c.Shard(1).StepDown()
		want("a lost election", 3, 2)
		c.Split(2)
		c.PublishTopology()
		want("a split", 4, 3)
		n.term.Add(1)
		want("a new term", 7, 3)
		stop()
		running.Wait()
		want("the end", 7, 0)
	})
}

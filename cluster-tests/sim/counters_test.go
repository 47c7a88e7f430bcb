package sim

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// stockKey returns a key that moves to the new shard when the first of three shards splits.
func stockKey() string {
	for i := 0; ; i++ {
		if key := fmt.Sprint("stock/", i); routing.Slot(key) > 1<<14 && routing.Slot(key) < 1<<16/3 {
			return key
		}
	}
}

func TestBoundedCounterDecrementsExactlyOnceAcrossLeaderKillsAndSplit(t *testing.T) {
	const stock, callers, attempts = 1000, 50, 2000
	withWorker(t, 3, func(s *workerFixture) {
		ctx := s.t.Context()
		key := stockKey()
		_, err := s.consumer.Counters().Set(ctx, key, stock, nil)
		s.must(err)
		var sdks []*counters.Service
		for i, node := range s.list() {
			addrs := []string{fmt.Sprintf("%s:%d", node.ip, grpcPort)}
			sdk, err := client.Dial(ctx, client.Config{Addrs: addrs, Timeout: time.Minute, Dial: s.net.Host(fmt.Sprint("10.0.2.", i+1)).Dial})
			s.must(err)
			defer sdk.Close()
			sdks = append(sdks, sdk.Counters())
		}

		var mu sync.Mutex
		var remaining []int64 // the counter's value after each successful decrement
		var done atomic.Int64
		var calling sync.WaitGroup
		for i := range callers {
			calling.Go(func() {
				for range attempts / callers {
					time.Sleep(time.Duration(500+20*i) * time.Millisecond)
					c, err := sdks[i%len(sdks)].Add(ctx, key, -1, &counters.AddOptions{Min: new(int64(0))})
					if err != nil {
						s.t.Error(err)
					}

					done.Add(1)
					if c.Applied {
						mu.Lock()
						remaining = append(remaining, c.Value)
						mu.Unlock()
					}
				}
			})
		}
		awaitCalls := func(calls int64) {
			for done.Load() < calls {
				time.Sleep(time.Millisecond)
			}
		}
		// The leader executes calls but its responses are dropped, so the next leader must deduplicate the retries.
		killLeader := func() {
			shard, _ := s.list()[0].running().Node.ShardOf(key)
			leader := s.leader(shard)
			stopDropping := s.dropResponses()
			time.Sleep(200 * time.Millisecond)
			leader.kill()
			stopDropping()
			time.Sleep(3 * time.Second)
			leader.start()
			s.must(s.WaitHealthy(ctx))
		}
		awaitCalls(100)
		killLeader()
		first := s.list()[0].running().Node
		parent, _ := first.ShardOf(key)
		_, err = first.Split(ctx, parent, "test")
		s.must(err)
		s.must(s.WaitHealthy(ctx))
		if child, _ := first.ShardOf(key); child == parent || done.Load() >= stock {
			s.t.Errorf("after %d calls, the counter is in shard %d: want it to leave shard %d while stock is left", done.Load(), child, parent)
		}
		killLeader()
		calling.Wait()

		slices.Sort(remaining)
		if len(remaining) != stock || len(slices.Compact(slices.Clone(remaining))) != stock || remaining[0] != 0 || remaining[stock-1] != stock-1 {
			s.t.Errorf("got %d successful decrements, want %d, returning each value from 0 to %d exactly once", len(remaining), stock, stock-1)
		}
		if c, err := s.consumer.Counters().Get(ctx, key); err != nil || c.Value != 0 {
			s.t.Errorf("got %+v and %v at the end, want 0", c, err)
		}
	})
}

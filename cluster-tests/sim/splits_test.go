package sim

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// withSplits returns the options for a run in which one or two shards are split into twelve. If burst is 0, all data types get
// about the same number of operations. Otherwise most operations are rate-limit checks, sent in bursts of that size.
func withSplits(seed uint64, burst int) Options {
	o := FromSeed(seed)
	o.Shards = 1 + uint32(seed/4%2)
	o.SplitTo = 12
	o.Types = all.InBursts(cmp.Or(burst, all.SmallBurst))
	o.BalanceTypes = burst == 0
	o.Duration = 2 * time.Minute
	o.ThinkTime = 3 * time.Second
	o.FaultInterval = 3 * time.Second
	o.Churn = seed%4 == 3
	o.Checksum = max(o.Checksum, 15*time.Second)
	return o
}

func TestShardsSplitUnderFaults(t *testing.T) {
	testenv.Slow(t)
	opts := withSplits(1, all.SmallBurst)
	sum := newTotals()
	opts.SplitTo = 4
	opts.Duration = 70 * time.Second
	opts.ThinkTime = time.Second
	opts.Faults = []string{"split while responses are lost", "split, leader killed at its entry", "splits during a short absence"}

	simulate(t, opts, "go test -run "+t.Name()+" ./cluster-tests/sim", sum)
	if sum.sum.Splits < 2 {
		t.Errorf("got %d splits, want at least 2", sum.sum.Splits)
	}
}

// This test runs seeds in parallel, starting at SIM_SEED, until OPS operations have been checked. BURST is passed to
// withSplits.
func TestManySplits(t *testing.T) {
	want, ok := envNumber(t, "OPS")
	if !ok {
		t.Skip("takes minutes: run make sim-splits")
	}
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(5 << 30))

	first, _ := envNumber(t, "SIM_SEED")
	burst, _ := envNumber(t, "BURST")
	var next atomic.Uint64
	next.Store(cmp.Or(uint64(first), uint64(time.Now().Unix())))

	sum := newTotals()
	more := func() bool {
		sum.mu.Lock()
		defer sum.mu.Unlock()
		return sum.opsByType.Total() < int(want) && !t.Failed()
	}

	t.Run("runs", func(t *testing.T) {
		for i := range min(runtime.GOMAXPROCS(0), 4, int(want)) {
			t.Run(fmt.Sprint(i), func(t *testing.T) {
				t.Parallel()
				for more() {
					seed := next.Add(1) - 1
					simulate(t, withSplits(seed, int(burst)), fmt.Sprintf("make sim-splits OPS=1 BURST=%.0f SIM_SEED=%d", burst, seed), sum)
				}
			})
		}
	})

	sum.cpuTime = processCPUTime()
	t.Logf("%d splits, %d operations that a shard rejected as moved\n%s", sum.sum.Splits, sum.sum.Moved, sum.page())
	if burst == 0 {
		sum.wantEveryType(t)
	}
}

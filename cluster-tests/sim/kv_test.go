package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// This test runs REDIS_SEEDS seeds, by default one, starting at SIM_SEED.
func TestRedisPortIsLinearizableUnderFaults(t *testing.T) {
	testenv.Slow(t)
	first, _ := envNumber(t, "SIM_SEED")
	seeds, _ := envNumber(t, "REDIS_SEEDS")

	for i := range uint64(max(seeds, 1)) {
		seed := uint64(max(first, 1)) + i
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			opts := FromSeed(seed)
			opts.Types = all.WithRedis()
			opts.Redis = true
			opts.BalanceTypes = false
			opts.SplitTo = 5
			opts.Duration = 2 * time.Minute
			opts.FaultInterval = 5 * time.Second
			opts.ThinkTime = 300 * time.Millisecond

			sum := newTotals()
			simulate(t, opts, fmt.Sprint("make sim-redis REDIS_SEEDS=1 SIM_SEED=", seed), sum)
			if s := &sum.sampled; s.UncheckedOps*5 > s.Operations {
				t.Errorf("porcupine checked %d operations and left out %d", s.Operations, s.UncheckedOps)
			}
		})
	}
}

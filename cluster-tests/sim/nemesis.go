package sim

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// nemesis injects faults one after another, sometimes two at a time, on a schedule determined by the seed.
type nemesis struct {
	c   *Cluster
	rng *rand.Rand // used only by the goroutine that plans faults

	mu      sync.Mutex
	applied map[string]int
	spans   []span
	work    sync.WaitGroup
}

// span is the period during which a fault was active.
type span struct {
	kind         string
	begin, end   time.Time
	singleServer bool
}

// fault is one kind of fault.
type fault struct {
	name   string
	weight int
	// singleServer is set if the fault stops at most one server at a time, so the cluster must remain available.
	singleServer bool
	// plan makes all of the fault's random choices up front. The returned function injects the fault, waits, reverts it, and
	// reports whether it had an effect.
	plan func(n *nemesis) func(ctx context.Context) bool
}

func newNemesis(c *Cluster) *nemesis {
	return &nemesis{c: c, rng: rand.New(rand.NewPCG(c.opts.Seed, 3)), applied: make(map[string]int)}
}

// maxFaultInterval is the longest time between two faults.
const maxFaultInterval = 25 * time.Second

// run applies faults until ctx is done. When run returns, all faults have been reverted.
func (n *nemesis) run(ctx context.Context) {
	defer n.work.Wait()
	kinds := faults
	longest := maxFaultInterval
	if n.c.opts.SplitTo > 0 {
		kinds = splitFaults()
	}

	if only := n.c.opts.Faults; only != nil {
		kinds = slices.DeleteFunc(slices.Clone(kinds), func(f fault) bool { return !slices.Contains(only, f.name) })
	}
	if n.c.opts.FaultInterval != 0 {
		longest = n.c.opts.FaultInterval
	}

	sum := 0
	for _, f := range kinds {
		sum += f.weight
	}

	for {
		if sleep.For(ctx, n.between(longest/5, longest)) != nil {
			return
		}

		pick := n.rng.IntN(sum)
		chosen := 0
		for i, f := range kinds {
			if pick -= f.weight; pick < 0 {
				chosen = i
				break
			}
		}

		f := kinds[chosen]
		apply := f.plan(n)
		done := make(chan struct{})
		n.work.Go(func() {
			defer close(done)
			n.c.opts.Logger.Info("fault", "kind", f.name)
			begin := time.Now()
			if apply(ctx) {
				n.count(f.name)
			}

			n.recordSpan(f.name, begin, f.singleServer)
			n.c.opts.Logger.Info("fault is over", "kind", f.name)
		})

		if n.rng.IntN(4) > 0 { // otherwise the next fault overlaps
			<-done
		}
	}
}

// recordSpan records the time span of a fault that has just ended.
func (n *nemesis) recordSpan(kind string, begin time.Time, singleServer bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.spans = append(n.spans, span{kind, begin, time.Now(), singleServer})
}

func (n *nemesis) count(kind string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.applied[kind]++
}

// between returns a random duration in [lo, hi].
func (n *nemesis) between(lo, hi time.Duration) time.Duration {
	return lo + time.Duration(n.rng.Int64N(int64(hi-lo)+1))
}

// server returns a random server.
func (n *nemesis) server() *server {
	list := n.c.list()
	return list[n.rng.IntN(len(list))]
}

// twoServers returns two different random servers, or the same one twice if there is only one.
func (n *nemesis) twoServers() (a, b *server) {
	list := n.c.list()
	i := n.rng.IntN(len(list))
	j := (i + 1 + n.rng.IntN(max(len(list)-1, 1))) % len(list)
	return list[i], list[j]
}

// shuffled returns all servers in random order.
func (n *nemesis) shuffled() []*server {
	list := append([]*server(nil), n.c.list()...)
	n.rng.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	return list
}

// hold waits for d, or until ctx is done. It reports whether the wait was long enough for a fault to take effect, meaning
// all of d or at least one second.
func hold(ctx context.Context, d time.Duration) bool {
	begin := time.Now()
	return sleep.For(ctx, d) == nil || time.Since(begin) >= time.Second
}

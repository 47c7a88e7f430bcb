package sim

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// splitSteps lists the steps of a shard split, as they appear in fault names. Each step is one Raft log entry, and is reached when
// the first replica applies that entry; see beginSplit.
var splitSteps = [...]string{"its beginning", "its entry", "the child's first entry", "its end"}

// splitFaults returns the faults that split a shard, followed by shortened versions of all ordinary faults.
func splitFaults() []fault {
	list := []fault{
		{"split", 10, true, split},
		{"split on a slow network", 20, false, together(brief(slowNetwork), split)},
		{"split on a lossy network", 10, false, together(brief(lossyNetwork), split)},
		{"split during leadership transfers", 10, true, together(brief(leadershipTransfers), split)},
		{"split with a stalled disk", 10, true, together(stalledDisk, split)},
		{"split while responses are lost", 20, false, splitWithLostResponses},
		{"splits during a short absence", 15, true, splitWhileDown(0)},
		{"splits during a long absence", 15, true, splitWhileDown(30 * time.Second)},
	}

	for step, name := range splitSteps {
		list = append(list,
			fault{"split, leader killed at " + name, 10, true, faultAtSplitStep(step, func(_ *nemesis, leader *server) func(context.Context) bool {
				return crash(leader, (*server).kill, 4*time.Second)
			})},
			fault{"split, leader cut off at " + name, 7, true, faultAtSplitStep(step, isolate)},
			fault{"split, power cut of all at " + name, 7, false, faultAtSplitStep(step, func(n *nemesis, _ *server) func(context.Context) bool {
				survives := 50 * n.rng.IntN(2)
				return crashAll(func(s *server) bool { return s.powerCut(survives) })(n)
			})},
		)
	}

	for _, f := range faults {
		list = append(list, fault{f.name, f.weight, f.singleServer, brief(f.plan)})
	}
	return list
}

// brief limits a fault to 8 seconds, to leave time for more splits in the run.
func brief(plan func(*nemesis) func(context.Context) bool) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		apply := plan(n)
		return func(ctx context.Context) bool {
			ctx, cancel := context.WithTimeout(ctx, 8*time.Second)
			defer cancel()
			return apply(ctx)
		}
	}
}

// splitTimeout is how long a split request is retried.
const splitTimeout = 20 * time.Second

// splitProgress tracks a split in progress.
type splitProgress struct {
	shard   uint32
	reached [len(splitSteps)]chan struct{}
	done    chan struct{} // closed when the split request has returned or timed out
}

// beginSplit requests the split of one of the shards with the most slots, so that every shard is split eventually. It returns nil if no
// server is running or there are already enough shards.
func (n *nemesis) beginSplit(ctx context.Context, rng *rand.Rand) *splitProgress {
	var shards []catalog.Shard
	for _, s := range n.c.list() {
		if t := s.topology(); t != nil && len(t.Shards) > len(shards) {
			shards = slices.Clone(t.Shards)
		}
	}

	if len(shards) == 0 || n.c.shards() >= n.c.opts.SplitTo {
		return nil
	}

	rng.Shuffle(len(shards), func(i, j int) { shards[i], shards[j] = shards[j], shards[i] })
	widest := slices.MaxFunc(shards, func(a, b catalog.Shard) int { return int(a.Last-a.First) - int(b.Last-b.First) })

	sp := &splitProgress{shard: widest.ID, done: make(chan struct{})}
	for i := range sp.reached {
		sp.reached[i] = make(chan struct{})
	}

	step, group := 0, uint32(0) // the next step, and the group whose log will have its entry
	n.c.appliedLog.observe(func(entryGroup uint32, e *raft.Log) (done bool) {
		if entryGroup != group {
			return false
		}

		switch step {
		case 0:
			group = sp.shard
		case 1:
			entry, err := fsm.DecodeEntry(e.Data)
			if err != nil || entry.Kind != fsm.Split {
				return false
			}
			group = entry.Split.Child
		default:
			group = 0
		}

		if step <= 1 {
			n.c.wakeClients()
		}

		close(sp.reached[step])
		step++
		return step == len(splitSteps)
	})

	first := rng.IntN(maxServers)
	n.work.Go(func() {
		defer close(sp.done)
		ctx, cancel := context.WithTimeout(ctx, splitTimeout)
		defer cancel()

		for i := first; ctx.Err() == nil && !sp.hasReached(1); i++ {
			list := n.c.list()
			if p := list[i%len(list)].running(); p != nil {
				if _, err := p.Node.Split(ctx, sp.shard, "simulation"); err == nil {
					return
				}
			}
			hold(ctx, 500*time.Millisecond)
		}
	})

	return sp
}

func (sp *splitProgress) hasReached(step int) bool {
	select {
	case <-sp.reached[step]:
		return true
	default:
		return false
	}
}

// await waits until the split reaches step or the split request returns, and reports whether step was reached. It returns false if sp
// is nil.
func (sp *splitProgress) await(step int) bool {
	if sp == nil {
		return false
	}

	select {
	case <-sp.reached[step]:
	case <-sp.done:
	}
	return sp.hasReached(step)
}

// fork returns an independent random source for a fault that needs random numbers while it runs, since n.rng is not safe for
// concurrent use.
func (n *nemesis) fork() *rand.Rand { return rand.New(rand.NewPCG(n.rng.Uint64(), 0)) }

func split(n *nemesis) func(context.Context) bool {
	rng := n.fork()
	return func(ctx context.Context) bool { return n.beginSplit(ctx, rng).await(len(splitSteps) - 1) }
}

// faultAtSplitStep injects a fault at a step of a split, or up to a few round trips later. The fault targets the shard's leader, or
// the catalog's leader one time in four.
func faultAtSplitStep(step int, plan func(n *nemesis, leader *server) func(context.Context) bool) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		rng := n.fork()
		delay := max(0, n.between(-2*time.Millisecond, 4*time.Millisecond))
		return func(ctx context.Context) bool {
			sp := n.beginSplit(ctx, rng)
			if !sp.await(step) {
				return false
			}

			leader := n.c.leader(sp.shard)
			if rng.IntN(4) == 0 {
				leader = n.c.leader(0)
			}

			time.Sleep(delay)
			return leader != nil && plan(&nemesis{c: n.c, rng: rng}, leader)(ctx)
		}
	}
}

// isolate cuts a server off from the others. Clients still reach it.
func isolate(n *nemesis, s *server) func(context.Context) bool {
	var links []network.Link
	for _, o := range n.c.list() {
		if o != s {
			links = append(links, network.Link{From: o.ip, To: s.ip}, network.Link{From: s.ip, To: o.ip})
		}
	}
	return cut(n, links, n.between(time.Second, 8*time.Second))
}

// splitWhileDown splits two shards while a server is down. The longer the absence, the more likely it is that the split
// entries have been compacted out of the logs and the server needs snapshots.
func splitWhileDown(absence time.Duration) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		s := n.server()
		splitOnce := split(n)
		return func(ctx context.Context) bool {
			defer s.start()
			if !s.kill() || !splitOnce(ctx) {
				return false
			}

			splitOnce(ctx)
			hold(ctx, absence)
			return true
		}
	}
}

// splitWithLostResponses drops responses before and during a split, so that frames executed before the split are retried after it.
func splitWithLostResponses(n *nemesis) func(context.Context) bool {
	splitOnce := split(n)
	before := n.between(300*time.Millisecond, 1500*time.Millisecond)
	return func(ctx context.Context) bool {
		defer n.c.dropResponses()()
		hold(ctx, before)
		return splitOnce(ctx)
	}
}

// splitMeanwhile overlaps a split with the next membership change: either one may begin while the other is in progress.
func (h *churn) splitMeanwhile(ctx context.Context, change string) {
	rng := h.n.fork()
	if rng.IntN(3) > 0 {
		if h.n.beginSplit(ctx, rng).await(rng.IntN(len(splitSteps) - 1)) {
			h.n.count("split, during which " + change)
		}
		return
	}

	h.n.work.Go(func() {
		hold(ctx, time.Duration(rng.Int64N(int64(3*time.Second))))
		if h.n.beginSplit(ctx, rng).await(1) {
			h.n.count("split requested while " + change)
		}
	})
}

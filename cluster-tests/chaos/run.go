package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// Plan describes one history: a test run in which clients use a cluster while faults are injected.
type Plan struct {
	// Name labels the history. It is usually the name of the only kind of fault in Kinds.
	Name  string
	Kinds []string // names of the faults; see nemeses
	// EachFaultOnce injects every fault once, in order. Otherwise, random faults are injected one after another for Length.
	EachFaultOnce bool
	Nodes         int
	Length        time.Duration
	Seed          uint64
	Heartbeat     time.Duration // 0 means the default
	ThinkTime     time.Duration // mean think time between a client's steps; 0 means the default
	BalanceTypes  bool          // varies ThinkTime, so that all Types get about the same number of operations
	FaultInterval time.Duration // minimum interval between two faults; 0 means the default
	Dir           string        // directory for the artefacts; if empty, they are kept only if the test fails
	Bench         bool          // also run "holdfast bench", concurrently with the other clients
	RaftLog       string        // type of the nodes' Raft logs; empty means the default
	Bug           inject.Bug    // injected into the nodes for the checks to detect
	ShortLogs     bool          // truncate logs, so lagging replicas need snapshots; such logs cannot be replayed
	Types         []models.Type // data types that clients use; nil lets the seed choose
	Redis         bool          // opens the nodes' Redis ports, which all.WithRedis needs
	Release       Release       // the binary that the nodes run initially
	// TailSteps is the mean number of steps that each client takes after the last fault. It counts steps rather than time,
	// so that a slow machine still produces enough operations to check.
	TailSteps int
	// OldRules means that Release has a feature level below fsm.RulesLevel, the level at which several data types changed behaviour.
	OldRules bool
}

// shards returns the number of shards at the beginning.
func (p *Plan) shards() int { return p.Nodes - 1 }

// Fault is one fault of a history. Its times are relative to the beginning of the history.
type Fault struct {
	Kind string        `json:"kind"`
	What string        `json:"what"`
	From time.Duration `json:"from"`
	To   time.Duration `json:"to"`
	// Recovered is when the cluster was healthy again.
	Recovered time.Duration `json:"recovered"`
	// Led lists the shards that the affected nodes were leading.
	Led []uint32 `json:"led,omitempty"`
	// Serving is set if every shard kept a quorum throughout, so that no operation with the default timeout may fail.
	Serving bool `json:"serving"`
}

// Lasted returns how long the fault lasted. Healing returns how long the cluster then needed to recover.
func (f Fault) Lasted() time.Duration  { return f.To - f.From }
func (f Fault) Healing() time.Duration { return f.Recovered - f.To }

// handover is a planned change of a shard's leader.
type handover struct {
	kind  string
	shard uint32
	at    time.Duration
}

// run is a history in progress.
type run struct {
	t       testing.TB
	plan    Plan
	c       *Cluster
	w       *workload
	rng     *rand.Rand
	nemeses []nemesis // the faults named in the plan
	types   []models.Type

	faults            []Fault
	handovers         []handover
	notes             []string
	replaced          int                // nodes that came back without their data
	typeCheckResult   models.CheckResult // results of the data types' own checks
	snapshotsReceived int                // snapshots that replicas received
	splitTime         time.Duration      // duration of the last split without a concurrent fault
	beforeInject      func(*Fault)       // if set, it is called right before the next fault takes effect

	mu         sync.Mutex
	violations []string
	shortfalls int // violations recorded by recordShortfall
}

// violate records a violation.
func (r *run) violate(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.violations = append(r.violations, fmt.Sprintf(format, args...))
}

// recordShortfall records that a check had too little data to be conclusive. Unlike other violations, that can be due to chance or to a slow
// machine.
func (r *run) recordShortfall(format string, args ...any) {
	r.violate(format, args...)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.shortfalls++
}

// Run runs a history and checks it. It always returns a result: anything that prevents the history from continuing or finishing
// is recorded as a violation.
func Run(t testing.TB, plan Plan) *Result {
	t.Helper()
	r := &run{t: t, plan: plan, rng: rand.New(rand.NewPCG(plan.Seed, 0)), types: plan.Types}
	if r.types == nil {
		r.types = models.Pick(all.Types(), plan.Seed)
	}

	if err := r.begin(); err != nil {
		return r.failedStartResult(err)
	}
	return r.history()
}

// history runs and checks a history whose cluster has started.
func (r *run) history() *Result {
	within := recoveryTimeout
	if err := r.work(); err != nil {
		r.violate("%v", err)
		within = 5 * time.Second // the cluster has already had time to recover
	}
	return r.finish(within)
}

// recoveryTimeout is how long the cluster may take to become healthy again by itself.
const recoveryTimeout = time.Minute

// begin starts the cluster and its clients.
func (r *run) begin() (err error) {
	if r.nemeses, err = nemesesOf(r.plan.Kinds); err != nil {
		return err
	}

	opts := Options{
		Nodes: r.plan.Nodes, Dir: r.plan.Dir, Shards: r.plan.shards(), Heartbeat: r.plan.Heartbeat,
		Disks:           slices.ContainsFunc(r.nemeses, func(n nemesis) bool { return n.disks }),
		TrailingEntries: 1 << 40, // keep complete logs for the checks
		RaftLog:         r.plan.RaftLog,
		Bug:             r.plan.Bug,
		Release:         r.plan.Release,
		Redis:           r.plan.Redis,
	}

	if slices.ContainsFunc(r.nemeses, func(n nemesis) bool { return n.needsSingleNodeStart }) {
		opts.InitialNodes = 1
	}

	if slices.ContainsFunc(r.nemeses, func(n nemesis) bool { return n.needsSpareNode }) {
		opts.InitialNodes = opts.Nodes
		opts.Nodes++
		opts.Replicas = opts.InitialNodes
	}

	if r.plan.ShortLogs {
		opts.TrailingEntries, opts.LogLevel = shortLogEntries, "debug" // Raft logs received snapshots at debug level
	}

	r.c, err = Start(r.t, opts)
	if err != nil {
		return err
	}

	r.t.Logf("%s, %d nodes, seed %d, %v", r.plan.Name, r.plan.Nodes, r.plan.Seed, r.c.net)
	if r.w, err = newWorkload(r.c, r.types, r.plan.OldRules); err != nil || !r.plan.Bench {
		return err
	}
	return prepareBench(r.w.clients[0])
}

// work injects the faults while the clients run.
func (r *run) work() error {
	ctx, cancel := context.WithCancel(context.Background())
	var working sync.WaitGroup
	defer working.Wait()
	defer cancel()

	working.Go(func() { r.w.run(ctx, &r.plan) })
	if r.plan.Bench {
		working.Go(r.bench)
	}

	if r.plan.EachFaultOnce {
		for _, n := range r.nemeses {
			if err := r.runFault(n); err != nil {
				return err
			}
		}
	} else {
		end := r.w.now() + r.plan.Length
		for r.w.now() < end {
			n := r.nemeses[r.rng.IntN(len(r.nemeses))]
			if err := r.runFault(n); err != nil {
				return err
			}
		}
	}

	r.w.awaitSteps(r.plan.TailSteps)
	time.Sleep(time.Second)
	return nil
}

// runFault injects a fault, undoes it and waits for the cluster to recover.
func (r *run) runFault(n nemesis) error {
	time.Sleep(randomDuration(r.rng, cmp.Or(r.plan.FaultInterval, 700*time.Millisecond)))
	r.faults = append(r.faults, Fault{Kind: n.name, From: r.w.now(), Serving: n.keepsQuorum})
	f := &r.faults[len(r.faults)-1]
	undo, err := n.inject(r)
	if errors.Is(err, errNotInjected) {
		r.note(err.Error())
		r.faults = r.faults[:len(r.faults)-1]
		return nil
	}

	if err != nil {
		return fmt.Errorf("%s: %w", n.name, err)
	}

	hold := n.minDuration
	if r.plan.EachFaultOnce { // a short history
		hold /= 2
	}

	time.Sleep(randomDuration(r.rng, hold))
	if err := undo(); err != nil {
		return fmt.Errorf("end of %s: %w", n.name, err)
	}

	f.To = r.w.now()
	err = r.recover(recoveryTimeout)
	f.Recovered = r.w.now()
	if err != nil {
		return fmt.Errorf("after %s (%s): %w", n.name, f.What, err)
	}

	r.t.Logf("%6.2fs  %-18s %s, for %v; recovered %v later", f.From.Seconds(), f.Kind, f.What,
		f.Lasted().Round(time.Millisecond), f.Healing().Round(time.Millisecond))
	return nil
}

// recover waits until all nodes are ready and the cluster is healthy.
func (r *run) recover(within time.Duration) error {
	for _, n := range r.c.Nodes {
		if err := n.WaitReady(within); err != nil {
			return err
		}
	}
	return r.c.WaitHealthy(within)
}

// awaitApplied waits until every replica has applied everything that was committed at the time of the call. It returns, for
// each shard, the index of the last committed log entry.
func (r *run) awaitApplied() (map[uint32]uint64, error) {
	applied := make(map[uint32]uint64)
	err := r.c.wait(30*time.Second, "replica that is up to date", func() error {
		s, err := r.c.Status(context.Background())
		if err != nil {
			return err
		}

		for _, shard := range s.Shards {
			id := shard.Info.Shard
			if id == 0 { // skip the catalog, whose log grows even without clients
				continue
			}

			if applied[id] == 0 {
				for _, replica := range shard.Replicas {
					applied[id] = max(applied[id], uint64(replica.GetCommitIndex()))
				}
			}

			for _, replica := range shard.Replicas {
				if uint64(replica.GetAppliedIndex()) < applied[id] {
					return fmt.Errorf("shard %d: a replica is at %.0f of %d", id, replica.GetAppliedIndex(), applied[id])
				}
			}
		}

		return nil
	})

	return applied, err
}

// describe records the current fault's description, its start time and the shards that its victims lead. It is called right before
// the fault takes effect.
func (r *run) describe(what string, victims ...*Node) {
	leads, err := r.c.Leaders(context.Background())
	if err != nil {
		r.note("the leaders are unknown: " + err.Error())
	}

	f := &r.faults[len(r.faults)-1]
	f.What = what

	for _, n := range victims {
		f.Led = append(f.Led, leads[n]...)
	}

	if r.beforeInject != nil {
		r.beforeInject(f)
	}

	f.From = r.w.now()
}

// recordHandover records the start of a planned leader transfer for the given shards.
func (r *run) recordHandover(begun time.Duration, shards ...uint32) {
	for _, s := range shards {
		r.handovers = append(r.handovers, handover{r.faults[len(r.faults)-1].Kind, s, begun})
	}
}

func (r *run) note(text string) {
	r.notes = append(r.notes, fmt.Sprintf("%v: %s", r.w.now().Round(time.Millisecond), text))
}

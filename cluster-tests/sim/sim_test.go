package sim

import (
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/results"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// artifactDir creates the directory for the artifacts of a seed. keep is true if SIM_DIR is set.
func artifactDir(seed uint64) (dir string, keep bool, err error) {
	if all := os.Getenv("SIM_DIR"); all != "" {
		dir = filepath.Join(all, fmt.Sprintf("seed-%d", seed))
		return dir, true, os.MkdirAll(dir, 0o755)
	}
	dir, err = os.MkdirTemp("", fmt.Sprintf("holdfast-sim-%d-*", seed))
	return dir, false, err
}

// simulate runs a seed and adds its report to sum. If a check had nothing to examine, the seed is run again for twice as
// long, and the test fails if that happens again. A violation in either run fails the test. reproCommand is printed with failures.
func simulate(t *testing.T, opts Options, reproCommand string, sum *totals) {
	r := simulateOnce(t, opts, reproCommand, sum, (*Report).OnlyLacksCoverage)
	if r.OnlyLacksCoverage() {
		t.Logf("inconclusive, retrying with a longer run: %v", r.checkCoverage())
		opts.Duration *= 2
		simulateOnce(t, opts, reproCommand, sum, func(*Report) bool { return false })
	}
}

// simulateOnce runs a seed in its own synctest bubble. An error fails the test unless tolerateError returns true. If the test
// fails or SIM_DIR is set, the nodes' log, the history and porcupine's visualizations are kept.
func simulateOnce(t *testing.T, opts Options, reproCommand string, sum *totals, tolerateError func(*Report) bool) *Report {
	seed := opts.Seed
	dir, keep, err := artifactDir(seed)
	if err != nil {
		t.Fatal(err)
	}

	log, err := os.Create(filepath.Join(dir, "log.txt"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()

	level := slog.LevelInfo
	if keep {
		level = slog.LevelDebug
	}

	opts.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: level}))
	wallStart := time.Now()
	var r *Report
	synctest.Test(t, func(*testing.T) { r, err = Run(opts) })
	t.Log(r)

	// Report the error outside the bubble. A failure inside it would abort the test before the report is added to sum.
	if err != nil && !tolerateError(r) {
		t.Errorf("%s (replays the same faults and usually reproduces the failure): %v", reproCommand, err)
	}

	sampled := r.CheckLinearizability(dir, keep)
	for _, v := range sampled.Violations {
		t.Errorf("%s: %s", reproCommand, v)
	}

	sum.add(r, &sampled)
	t.Logf("checked by porcupine: %d operations on %d keys; %d operations and %d keys were left out", sampled.Operations, sampled.Keys, sampled.UncheckedOps, sampled.Skipped)
	t.Logf("%v of real time", time.Since(wallStart).Round(time.Millisecond))
	if !keep && !t.Failed() {
		_ = os.RemoveAll(dir)
		return r
	}

	t.Logf("the nodes' log and the history are in %s", dir)
	if err := r.Save(dir); err != nil {
		t.Error(err)
	}
	return r
}

// envNumber parses the environment variable name as a non-negative number. ok is false if the variable is not set.
func envNumber(t *testing.T, name string) (n float64, ok bool) {
	text := os.Getenv(name)
	if text == "" {
		return 0, false
	}

	n, err := strconv.ParseFloat(text, 64)
	if err != nil || n < 0 {
		t.Fatalf("%s=%s: not a number", name, text)
	}
	return n, true
}

// processCPUTime returns the CPU time that this process has used.
func processCPUTime() time.Duration {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// This is the simulation that make test runs. It covers every data type under the most common faults.
func TestAllDataTypesKeepTheirPromisesInAShortSimulation(t *testing.T) {
	// Use one processor, as make sim does. With several, a simulated cluster wastes much CPU time on waking threads.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	defer debug.SetGCPercent(debug.SetGCPercent(400))

	const seed = 1
	opts := FromSeed(seed)
	opts.Types = all.Types()
	opts.Faults = []string{"kill", "power cut at an entry", "responses lost", "leader replaced without noticing", "clients cut off from one node"}
	opts.Duration = 90 * time.Second
	opts.FaultInterval = 10 * time.Second

	// Use a short think time, because the checks of rare events need many operations before they have anything to examine.
	opts.ThinkTime = 150 * time.Millisecond
	sum := newTotals()
	simulate(t, opts, "go test -run "+t.Name()+" ./cluster-tests/sim", sum)
	if faults := sum.faultCount(); faults < 3 {
		t.Errorf("%d faults were simulated, want at least 3", faults)
	}
}

// With this seed, the first fault takes the only node down for a long time. The run must still complete enough operations to pass.
func TestShortRunPassesDespiteLongOutageOfOnlyNode(t *testing.T) {
	testenv.Slow(t)
	opts := FromSeed(1798691026)
	sum := newTotals()
	opts.Types = models.Only(all.Types(), nil)
	opts.Duration = 2 * time.Minute
	opts.FaultInterval = 10 * time.Second
	opts.ThinkTime = 200 * time.Millisecond

	simulate(t, opts, "go test -run "+t.Name()+" ./cluster-tests/sim", sum)
	if sum.faults["long absence"] == 0 {
		t.Errorf("got the faults %v, want a long absence: choose another seed", sum.faults)
	}
}

// By default, this runs a few seeds. SIM_SEED runs only that seed. SIM_HOURS runs that much virtual time, beginning
// with SIM_SEED or a new seed.
func TestSimulation(t *testing.T) {
	testenv.Slow(t)
	first := uint64(1)
	seeds := 3

	seed, hasSeed := envNumber(t, "SIM_SEED")
	hours, hasHours := envNumber(t, "SIM_HOURS")
	switch {
	case hasHours:
		rounds := max(1, int(math.Ceil(hours*float64(time.Hour)/float64(models.SeedsPerRound*runDuration))))
		first = uint64(time.Now().Unix()) / models.SeedsPerRound * models.SeedsPerRound
		seeds = rounds * models.SeedsPerRound
		if hasSeed {
			first = uint64(seed)
		}
	case hasSeed:
		first = uint64(seed)
		seeds = 1
	}

	// Most garbage is short-lived and the heap is small, so less frequent collections save CPU time.
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	before := processCPUTime()

	sum := newTotals()
	t.Run("runs", func(t *testing.T) {
		for i := range seeds {
			seed := first + uint64(i)
			t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
				t.Parallel()
				simulate(t, FromSeed(seed), fmt.Sprint("make sim SIM_SEED=", seed), sum)
			})
		}
	})

	sum.cpuTime = processCPUTime() - before
	t.Log("\n" + sum.page())
	if out := os.Getenv("SIM_OUT"); out != "" {
		if err := results.Write(out, "sim", sum.page()); err != nil {
			t.Error(err)
		}
	}

	if !hasSeed && !hasHours && (sum.sum.FaultDuration < 30*time.Minute || sum.faultCount() < 40) {
		t.Error("less than 30 minutes and 40 faults were simulated")
	}

	// Check each data type's share of the operations only in long runs. Over a few rounds of seeds, the share depends too much on
	// which other types run with it.
	if seeds >= 6*models.SeedsPerRound {
		sum.wantEveryType(t)
	}

	// Allow some unchecked operations: for most counters, porcupine cannot check the operations that follow one with an unknown outcome.
	if s := &sum.sampled; !hasSeed && (s.Operations < 500*seeds || s.UncheckedOps*10 > s.Operations+s.UncheckedOps) {
		t.Errorf("porcupine checked %d operations of %d runs and left out %d", s.Operations, seeds, s.UncheckedOps)
	}
}

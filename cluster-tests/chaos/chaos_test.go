package chaos

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// settings are the settings of make chaos, read from the environment.
type settings struct {
	minutes float64
	kinds   []string
	nodes   int
	burst   int // rate-limit checks per burst; see TestManySplits
	seed    uint64
	length  time.Duration // duration of each history
	dir     string        // directory for each history's artefacts, such as logs and results
	out     string        // path of the Markdown page to which results are written
}

func readSettings(t *testing.T) settings {
	t.Helper()
	number := func(name string) float64 {
		text := os.Getenv(name)
		if text == "" {
			return 0
		}

		n, err := strconv.ParseFloat(text, 64)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		return n
	}

	s := settings{
		minutes: number("CHAOS_MINUTES"), length: time.Duration(number("CHAOS_SECONDS") * float64(time.Second)), nodes: int(number("CHAOS_NODES")), seed: uint64(number("CHAOS_SEED")),
		dir: os.Getenv("CHAOS_DIR"), out: os.Getenv("CHAOS_OUT"), burst: int(number("BURST")),
	}

	if kinds := os.Getenv("CHAOS_KINDS"); kinds != "" {
		s.kinds = strings.Split(kinds, ",")
		for _, kind := range s.kinds {
			if kind != overloadKind && kind != injectedBugsKind && !slices.Contains(allKinds(), kind) {
				t.Fatalf("CHAOS_KINDS: unknown kind %q; choose from %s, %s and %s", kind, strings.Join(allKinds(), ", "), injectedBugsKind, overloadKind)
			}
		}
	}

	s.length = cmp.Or(s.length, historyLength)
	if s.seed == 0 {
		s.seed = uint64(time.Now().UnixNano()) % 1_000_000
	}
	return s
}

// These values of CHAOS_KINDS select separate tests instead of a kind of history.
const (
	overloadKind     = "overload"
	injectedBugsKind = "planted"
)

// wants reports whether CHAOS_KINDS selects the given kind of history. An empty list selects all kinds.
func (s *settings) wants(kind string) bool {
	return len(s.kinds) == 0 || slices.Contains(s.kinds, kind)
}

const historyLength = 45 * time.Second

// plan returns the plan for a kind of history.
func (s *settings) plan(kind string, nodes int) *Plan {
	p := &Plan{Name: kind, Kinds: []string{kind}, Nodes: nodes, Length: s.length, BalanceTypes: true}
	switch kind {
	case mixed:
		p.Kinds = nil
		for _, n := range nemeses {
			if !n.needsShortLogs && !n.needsSingleNodeStart && !n.needsSpareNode && !n.splits && (n.checkSupport == nil || n.checkSupport() == nil) {
				p.Kinds = append(p.Kinds, n.name)
			}
		}
	case boltdb:
		p.Kinds = []string{"kill-leader", "kill-follower", "kill-all", "rolling-restart"}
		p.RaftLog = "boltdb"
	case "fall-behind": // kill the leaders afterwards, so that replicas restored from a snapshot become leaders
		p.Kinds = []string{"fall-behind", "kill-leader", "kill-leader"}
		p.EachFaultOnce = true
		p.ShortLogs = true
	case "join": // kill the leaders afterwards, so that the new nodes become leaders
		p.Kinds = append(slices.Repeat([]string{"join"}, nodes-1), "kill-leader", "kill-leader")
		p.EachFaultOnce = true
	case splitting: // only one node loses its data, so the others keep the complete logs of the new shards
		p.Kinds = []string{"split", "split-kill-leader", "split-absent", "split-partition", "split-kill-all", "split-kill-leader", "split-wipe", "split"}
		p.EachFaultOnce = true
	case splittingBehind:
		p.Kinds = []string{"split-fall-behind", "split-kill-leader", "kill-leader"}
		p.EachFaultOnce = true
		p.ShortLogs = true
	case redisKind:
		p.Kinds = []string{"kill-leader", "pause-leader", "partition-leader", "split", "vanish-leader", "split-kill-leader", "partition-one-way", "split-partition", "kill-all"}
		p.EachFaultOnce = true
		p.Types = all.WithRedis()
		p.Redis = true
		p.BalanceTypes = false
	case lan:
		p.Kinds = []string{"kill-leader", "transfer"}
		p.Heartbeat = lanHeartbeat
	}

	return p
}

// checkRequirements returns an error if this machine lacks something that the plan needs.
func (p *Plan) checkRequirements() error {
	list, err := nemesesOf(p.Kinds)
	if err != nil {
		return nil //nolint:nilerr // Run reports the unknown kind
	}

	for _, n := range list {
		if n.checkSupport != nil {
			if err := n.checkSupport(); err != nil {
				return err
			}
		}
	}
	return nil
}

// This is the only chaos run that is part of `make test`.
func TestClusterServesAllDataTypesAcrossLeaderKill(t *testing.T) {
	s := readSettings(t)
	runUntilConclusive(t, "kill", func(t *testing.T, tail int) *Result {
		return Run(t, Plan{
			Name: "kill", Kinds: []string{"kill-leader"}, EachFaultOnce: true, Types: all.Types(),
			Nodes: 3, Seed: s.seed, Dir: artefacts(t, s.dir, "kill"), TailSteps: tail,
		})
	})
}

// Under process, network and disk faults, no acknowledged operation is lost or executed twice, no read is stale, and the
// cluster recovers without an operator.
func TestChaos(t *testing.T) {
	testenv.Slow(t)
	s := readSettings(t)
	if s.minutes == 0 {
		runUntilConclusive(t, "short", func(t *testing.T, tail int) *Result {
			return Run(t, Plan{
				Name: "short", Kinds: []string{"kill-leader", "partition-leader", "kill-all"}, EachFaultOnce: true, Bench: true,
				Nodes: cmp.Or(s.nodes, 3), Seed: s.seed, Heartbeat: lanHeartbeat, Dir: artefacts(t, s.dir, "short"), TailSteps: tail,
			})
		})
		return
	}

	kinds := slices.DeleteFunc(allKinds(), func(kind string) bool {
		if !s.wants(kind) {
			return true
		}

		err := s.plan(kind, 3).checkRequirements()
		if err != nil {
			t.Logf("skip %s: %v", kind, err)
		}
		return err != nil
	})
	if len(kinds) == 0 {
		t.Skip("this machine can run none of the requested kinds")
	}

	deadline := time.Now().Add(time.Duration(s.minutes * float64(time.Minute)))
	tallies := make(map[string]*tally)
	opCounts := make(models.OpCounts)
	run := func(i int, types []models.Type) {
		// Alternate between three and five nodes. On each pass through the kinds, every kind switches to the other cluster size.
		p := s.plan(kinds[i%len(kinds)], cmp.Or(s.nodes, []int{3, 5}[(i+i/len(kinds)*(len(kinds)+1))%2]))
		p.Seed = s.seed + uint64(i)
		if p.Types == nil {
			p.Types = types
		}

		name := fmt.Sprintf("%03d-%s-%d", i, p.Name, p.Nodes)
		t.Logf("history %d (%d kinds in rotation): %s, %d nodes; %v until the deadline", i+1, len(kinds), p.Name, p.Nodes, max(0, time.Until(deadline)).Round(time.Second))

		t.Run(name, func(t *testing.T) {
			p.Dir = artefacts(t, s.dir, name)
			res := Run(t, *p)
			res.failOnViolations(t)
			if tallies[p.Name] == nil {
				tallies[p.Name] = newTally()
			}

			tallies[p.Name].add(res)
			opCounts.Add(res.Shares)
			if s.out == "" {
				return
			}

			if err := publish(s.out, p.Name, tallies[p.Name]); err != nil { // publish now, because the next history may be interrupted
				t.Error(err)
			}
		})
	}

	i := 0
	for ; i < len(kinds) || time.Now().Before(deadline); i++ { // each kind at least once
		run(i, nil)
	}

	if len(s.kinds) == 0 {
		runUnderrepresentedTypes(t, opCounts, func(types []models.Type) {
			run(i, types)
			i++
		})
	}

	t.Log("\n" + opCounts.Table())
}

// runUnderrepresentedTypes runs extra histories for the data types that received less than 5% of the operations, and fails the test if they still
// fall short. A type can be underrepresented by chance, because far fewer operations complete under some faults than under others.
// opCounts holds the operations per data type, and runHistory must add the operations of each extra history to it.
func runUnderrepresentedTypes(t *testing.T, opCounts models.OpCounts, runHistory func(types []models.Type)) {
	t.Helper()
	const maxExtraHistories = 20
	for n := 0; !t.Failed(); n++ {
		names := opCounts.Underrepresented(all.Types())
		switch {
		case len(names) == 0:
			return
		case n == maxExtraHistories:
			t.Errorf("data types %q each got less than 5 percent of the operations: %v", names, opCounts)
		default:
			t.Logf("running an extra history for %q", names)
			runHistory(models.Only(all.Types(), names))
		}
	}
}

// runUntilConclusive runs a history. If the only violations say that a correctness check had too little data, it retries with a
// larger tail, the number of workload steps after the last fault (Plan.TailSteps). The test fails if even the largest tail yields too
// little data. Any other violation fails the test immediately.
func runUntilConclusive(t *testing.T, name string, history func(t *testing.T, tail int) *Result) {
	t.Helper()
	tails := []int{150, 600, 2400}
	for i, retry := 0, true; retry; i++ {
		retry = false
		t.Run(name, func(t *testing.T) {
			res := history(t, tails[i])
			if retry = res.inconclusive && i+1 < len(tails); retry {
				t.Logf("inconclusive, retrying with a longer history: %q", res.Violations)
				return
			}
			res.failOnViolations(t)
		})
	}
}

// artefacts creates and returns the empty directory dir/name for the artefacts of a history. It returns "" if dir is empty,
// which means that artefacts are not kept.
func artefacts(t *testing.T, dir, name string) string {
	t.Helper()
	if dir == "" {
		return ""
	}

	dir = filepath.Join(dir, name)
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}

	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	return dir
}

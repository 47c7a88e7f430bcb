package chaos

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/fsm"
	declared "github.com/holdfastdb/holdfast/rpc/all"
)

// upgradeStepTime is how long clients work after each step of an upgrade.
const upgradeStepTime = 3 * time.Second

// previousRelease returns the release from which to upgrade. It skips the test if UPGRADE_FROM is not set.
func previousRelease(t *testing.T) Release {
	t.Helper()
	path := os.Getenv("UPGRADE_FROM")
	if path == "" {
		t.Skip("needs the previous release: run make upgrade")
	}
	return Release{Path: path}
}

// levelOf returns the feature level of a release.
func levelOf(t *testing.T, r Release) int {
	t.Helper()
	var version struct {
		Level int `json:"feature_level"`
	}

	out, err := exec.CommandContext(t.Context(), r.Path, "version", "-o", "json").Output()
	if err := cmp.Or(err, json.Unmarshal(out, &version)); err != nil {
		t.Fatalf("%s version: %v", r.Path, err)
	}
	return version.Level
}

// typesOf returns the data types that a cluster at the given feature level serves. The cluster rejects newer types.
func typesOf(level int) []models.Type {
	known := declared.Types.AtLevel(level).BackupParts()
	return slices.DeleteFunc(all.Types(), func(t models.Type) bool { return t.ID != 0 && len(known.FilterByID([]uint8{t.ID})) == 0 })
}

// install restarts the node with another binary, as described in docs/operations/upgrade.md.
func (n *Node) install(release Release) error {
	if err := n.Stop(stopTimeout); err != nil {
		return err
	}
	n.release = release
	return cmp.Or(n.Start(), n.WaitReady(recoveryTimeout), n.c.WaitHealthy(recoveryTimeout))
}

// waitUpgraded waits until all nodes report a version and the feature level of this build.
func (c *Cluster) waitUpgraded() error {
	return c.wait(recoveryTimeout, "upgraded cluster", func() error {
		s, err := c.Status(c.t.Context())
		if slices.ContainsFunc(s.GetNodes(), func(n *pb.NodeInfo) bool { return n.Level != fsm.Level || n.Version == "" }) {
			return fmt.Errorf("the nodes are %v", s.Nodes)
		}
		return err
	})
}

// switchReleaseNemesis returns a nemesis that restarts one node, switching it from the release "from" to the release "to".
// It picks the node that leads the most shards if leader is true, and otherwise the node that leads the fewest.
func switchReleaseNemesis(name string, from, to Release, leader bool) nemesis {
	return nemesis{name: name, minDuration: upgradeStepTime, keepsQuorum: true, inject: func(r *run) (func() error, error) {
		leads, err := r.awaitLeaders()
		if err != nil {
			return nil, err
		}

		nodes := slices.DeleteFunc(slices.Clone(r.c.Nodes), func(n *Node) bool { return n.release != from })
		slices.SortStableFunc(nodes, func(a, b *Node) int { return len(leads[a]) - len(leads[b]) })
		if leader {
			slices.Reverse(nodes)
		}

		r.describe(fmt.Sprintf("%s, which leads %v", nodes[0].Name, leads[nodes[0]]), nodes[0])
		return func() error { return nil }, nodes[0].install(to)
	}}
}

// Responses match the models and replicas agree while a minority or a majority of nodes is upgraded, under faults and after a
// rollback.
func TestUpgradeAndRollbackPreserveConsistencyUnderFaults(t *testing.T) {
	old := previousRelease(t)
	s := readSettings(t)
	for i, name := range []string{"leaders-first", "followers-first"} {
		runUntilConclusive(t, name, func(t *testing.T, tail int) *Result {
			plan := Plan{
				Name: name, Kinds: []string{"kill-leader", "partition-leader"}, EachFaultOnce: true, Nodes: 3, Seed: s.seed + uint64(i),
				Dir: artefacts(t, s.dir, name), Release: old, TailSteps: tail, OldRules: levelOf(t, old) < fsm.RulesLevel,
			}

			r := &run{t: t, plan: plan, rng: rand.New(rand.NewPCG(plan.Seed, 0)), types: typesOf(levelOf(t, old))}
			if err := r.begin(); err != nil {
				return r.failedStartResult(err)
			}

			upgrade := switchReleaseNemesis("upgrade", old, Release{}, i == 0)
			rollback := switchReleaseNemesis("rollback", Release{}, old, i == 0)
			r.nemeses = []nemesis{upgrade, r.nemeses[i], upgrade, r.nemeses[1-i], rollback, rollback, upgrade, upgrade, upgrade, r.nemeses[0]}
			return r.history()
		})
	}
}

// benchFigures is the output of holdfast bench.
type benchFigures struct{ Ops, Errors, Unknown, Enqueued, Completed int }

// startBench runs a bench workload with the given binary until stop is called. No call may fail.
func startBench(t *testing.T, c *Cluster, binaryPath, workload string) (stop func() benchFigures) {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), binaryPath, "bench", workload, "--addr", strings.Join(c.Addrs(), ","),
		"--clients", "16", "--keys", "200", "--duration", "1h", "--warmup", "0s", "-o", "json")
	cmd.Stdout = &stdout

	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	return func() (got benchFigures) {
		err := cmp.Or(cmd.Process.Signal(os.Interrupt), cmd.Wait(), json.Unmarshal(stdout.Bytes(), &got))
		t.Logf("bench %s: %+v\n%s", workload, got, &stderr)
		if err != nil || got.Ops == 0 || got.Errors+got.Unknown > 0 {
			t.Errorf("bench %s: got %+v and error %v, want every call to succeed", workload, got, err)
		}
		return got
	}
}

func TestUpgradeCausesNoFailedCalls(t *testing.T) {
	old := previousRelease(t)
	c, err := Start(t, Options{Nodes: 3, Release: old})
	if err != nil {
		t.Fatal(err)
	}

	stopNew := startBench(t, c, c.binary, "mixed")
	stopOld := startBench(t, c, old.Path, "mixed")
	time.Sleep(2 * upgradeStepTime) // let the benchmarks create their data

	installAll := func(release Release) {
		for _, n := range c.Nodes {
			if err := n.install(release); err != nil {
				t.Error(err)
			}
			time.Sleep(upgradeStepTime)
		}
	}

	installAll(Release{})
	if err := c.waitUpgraded(); err != nil {
		t.Error(err)
	}

	time.Sleep(upgradeStepTime)
	if levelOf(t, old) == fsm.Level { // a rollback is possible only if the feature level has not changed
		installAll(old)
	}

	for _, got := range []benchFigures{stopOld(), stopNew()} {
		if got.Enqueued == 0 || got.Completed < got.Enqueued {
			t.Errorf("got %+v, want some tasks, all of them completed", got)
		}
	}
}

// After an upgrade, a release with the same feature level can still join the cluster and open the data. A release with a lower
// level can do neither.
func TestUpgradeRejectsOnlyReleasesWithLowerFeatureLevel(t *testing.T) {
	old := previousRelease(t)
	c, err := Start(t, Options{Nodes: 2, InitialNodes: 1, Replicas: 1, Shards: 1, Release: old})
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(err)
	awaitLogText := func(n *Node, text string) error {
		return c.wait(recoveryTimeout, "line in the log of "+n.Name, func() error {
			log, err := os.ReadFile(n.log)
			if err == nil && !bytes.Contains(log, []byte(text)) {
				return fmt.Errorf("want %q", text)
			}
			return err
		})
	}
	member := c.Nodes[0]
	joiner := c.notJoined[0]
	must(cmp.Or(member.install(Release{}), c.waitUpgraded()))

	if levelOf(t, old) == fsm.Level {
		must(member.install(old))
		must(member.install(Release{}))
		must(cmp.Or(joiner.Start(), joiner.WaitReady(recoveryTimeout)))
		return
	}

	must(cmp.Or(joiner.Start(), awaitLogText(joiner, "install the version that the other nodes run")))
	joiner.Kill()

	must(member.Stop(stopTimeout))
	member.release = old
	must(cmp.Or(member.Start(), awaitLogText(member, "newer version")))
	<-member.expectExit()
	must(cmp.Or(member.install(Release{}), c.waitUpgraded()))
}

// A node of the new release can join an old cluster. It replays the Raft logs from the start, including the bootstrap entries.
func TestUpgradeByAddingNode(t *testing.T) {
	c, err := Start(t, Options{Nodes: 2, InitialNodes: 1, Replicas: 1, Shards: 2, Release: previousRelease(t)})
	if err != nil {
		t.Fatal(err)
	}

	joiner := c.notJoined[0]
	joiner.release = Release{}
	if err := cmp.Or(joiner.Start(), joiner.WaitReady(recoveryTimeout)); err != nil {
		t.Error(err)
	}
}

// With --hold-upgrade, the cluster can roll back even after all nodes have run the new version. After a second upgrade,
// cluster finalize raises the feature level.
func TestUpgradeCanBeHeldUntilItIsFinalized(t *testing.T) {
	old := previousRelease(t)
	if levelOf(t, old) == fsm.Level {
		t.Skip("the previous release has the same feature level, so there is nothing to hold")
	}
	c, err := Start(t, Options{Nodes: 3, Release: old})
	if err != nil {
		t.Fatal(err)
	}
	stopBench := startBench(t, c, old.Path, "mixed")
	defer stopBench()
	time.Sleep(upgradeStepTime)

	install := func(release Release, nodes ...*Node) {
		t.Helper()
		for _, n := range nodes {
			if err := n.install(release); err != nil {
				t.Fatal(err)
			}
		}
	}
	expect := func(want string, args ...string) {
		t.Helper()
		if out, _ := c.command(args...).CombinedOutput(); !regexp.MustCompile(want).Match(out) { // some of these commands must fail
			t.Fatalf("%v printed %q, want %q", args, out, want)
		}
	}

	held := Release{Flags: "--hold-upgrade"}
	install(held, c.Nodes[:2]...)
	expect("n3 runs an older version|the cluster is too old", "cluster", "finalize") // n3 itself responds with the second message
	install(held, c.Nodes[2])
	expect("the upgrade is held", "cluster", "health")
	time.Sleep(upgradeStepTime)
	install(old, c.Nodes...)

	install(held, c.Nodes...)
	expect("the upgrade is final", "cluster", "finalize")

	// Leaving --hold-upgrade set after finalizing does not lower the feature level again.
	install(held, c.Nodes[0])
	if err := c.waitUpgraded(); err != nil {
		t.Error(err)
	}
}

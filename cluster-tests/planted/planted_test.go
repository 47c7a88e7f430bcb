// Package planted tests the checkers by mutation testing. It injects one bug at a time into the nodes of simulated
// clusters and fails unless the simulation reports a violation. Without a bug, the same seeds must report none.
package planted

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/activity"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/files"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/metrics"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/notifications"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/sim"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// scenario is a mix of faults that exposes certain bugs. It includes few other faults, so that runs can be short.
type scenario struct {
	name   string
	faults []string
	// trailingEntries is how many log entries are retained after a snapshot.
	trailingEntries  uint64
	seeds            []uint64
	checksumInterval time.Duration // interval between comparisons of the replicas' states; 0 for the default
}

var (
	// retries: responses are lost and replicas restart.
	retries = scenario{"retries", []string{"connections reset on a slow network", "kill"}, 4096, []uint64{1, 2, 3, 4}, 0}
	// withQueues: the same faults as retries, while clients use task queues.
	withQueues = scenario{"withQueues", retries.faults, 4096, retries.seeds, time.Minute}
	// withNotifications: the same faults as retries, while clients send notifications.
	withNotifications = scenario{"withNotifications", retries.faults, 4096, retries.seeds, time.Minute}
	// withFiles: the same faults as retries, while clients upload files.
	withFiles = scenario{"withFiles", retries.faults, 4096, []uint64{1, 2}, time.Minute}
	// withActivity: the same faults as retries, while clients send activity events and erase users.
	withActivity = scenario{"withActivity", retries.faults, 4096, []uint64{1, 2}, time.Minute}
	// withMetrics: the same faults as retries, while clients send and query samples.
	withMetrics = scenario{"withMetrics", retries.faults, 4096, []uint64{1, 2}, time.Minute}
	// withSuggest: the same faults as retries, while clients import, ban and delete phrases, and report searches.
	withSuggest = scenario{"withSuggest", retries.faults, 4096, []uint64{1, 2, 3, 4}, time.Minute}
	// lostResponses: rate-limit and task-queue clients retry many frames that were already executed. The retries scenario
	// produces only a few such frames.
	lostResponses = scenario{"lostResponses", []string{"responses lost"}, 4096, []uint64{1, 2}, time.Minute}
	// staleLeader: leaders are replaced without noticing.
	staleLeader = scenario{"staleLeader", []string{"leader replaced without noticing"}, 4096, []uint64{1, 2, 3, 4, 5, 6}, 0}
	// partitions: leaders are partitioned from their followers.
	partitions = scenario{"partitions", []string{"partition", "leader replaced without noticing"}, 4096, []uint64{1, 2, 3, 4}, 0}
	// withFlags: the same faults as partitions, while clients also use feature flags.
	withFlags = scenario{"withFlags", partitions.faults, 4096, partitions.seeds, 0}
	// transfers: leaders become followers that lag behind.
	transfers = scenario{"transfers", []string{"leadership transfers on a slow network"}, 4096, []uint64{1, 2, 3}, 0}
	// hotKeys: the same faults as transfers, with many calls on few keys. Porcupine can detect a stale read only if it closely
	// follows a write to the same key.
	hotKeys = scenario{"hotKeys", transfers.faults, 4096, transfers.seeds, 0}
	// restarts: replicas restart after the log was compacted. Checksums are rare, because computing one flushes the
	// state to disk, which would hide the bug.
	restarts = scenario{"restarts", []string{"kill"}, 16, []uint64{2, 3, 4, 5, 6, 7, 8}, time.Minute}
	// snapshots: replicas fall so far behind that they need a snapshot. The state is flushed often, and each flush compacts the log.
	snapshots = scenario{"snapshots", []string{"kill"}, 16, []uint64{2, 3, 4}, 2 * time.Second}
	// powerCuts: the power fails right after a write.
	powerCuts = scenario{"powerCuts", []string{"power cut at an entry", "power cut at a vote"}, 4096, []uint64{1, 2}, 0}
	// splits: shards split, and clients retry frames from before the split.
	splits = scenario{"splits", []string{"split while responses are lost"}, 4096, []uint64{1, 2}, time.Minute}
	// redisRetries and redisStaleLeader: the same faults as retries and staleLeader, while clients use the Redis port.
	redisRetries     = scenario{"redisRetries", []string{"connections reset on a slow network", "kill", "responses lost"}, 4096, []uint64{1, 2, 3}, time.Minute}
	redisStaleLeader = scenario{"redisStaleLeader", staleLeader.faults, 4096, []uint64{1, 2, 3}, time.Minute}
	// allFaults: every kind of fault, as in a regular simulation run.
	allFaults = scenario{"allFaults", nil, 64, []uint64{1, 2, 3}, 0}
)

// bugs lists, for each bug, the scenario that exposes it and a list of checks. At least one of those checks must detect the
// bug. Rows named "found by porcupine" require detection from the clients' observations alone.
var bugs = []struct {
	bug      inject.Bug
	name     string
	scenario scenario // the scenario that exposes the bug
	checks   []string
}{
	{inject.SkipDedup, "skip dedup", retries, []string{check.KindSum, check.KindResult}},
	{inject.ApplyTwice, "apply twice after restart", retries, []string{check.KindAgreement}},
	{inject.LocalClock, "local clock in a state machine", retries, []string{check.KindAgreement, check.KindResult}},
	{inject.LoseExpiry, "lose the expiry row", retries, []string{check.KindRows}},
	{inject.FreeLease, "lease granted without deduction", retries, []string{check.KindResult}},
	{inject.RefundTwice, "refund counted twice", retries, []string{check.KindSum, check.KindResult}},
	{inject.ReadUnconfirmed, "read without confirming leadership", staleLeader, []string{check.KindOrder, check.KindResult}},
	{inject.FollowerReads, "a follower serves a query", transfers, []string{check.KindOrder, check.KindResult}},
	{inject.FollowerReads, "a follower serves a query, found by porcupine", hotKeys, []string{check.KindLinearizability}},
	{inject.AckBeforeQuorum, "ack before quorum", partitions, []string{check.KindLost, check.KindAgreement}},
	{inject.TruncateEarly, "truncate the log before the state is flushed", restarts, []string{check.KindNode}},
	{inject.IncompleteSnapshot, "snapshot one entry short", snapshots, []string{check.KindAgreement, check.KindSum, check.KindResult, check.KindNode}},
	{inject.VoteUnsynced, "vote not synced", powerCuts, []string{check.KindDurability}},
	{inject.NonAtomicVote, "term and vote written apart", powerCuts, []string{check.KindDurability}},
	{inject.LogUnsynced, "log not synced", powerCuts, []string{check.KindDurability}},
	{inject.CountUnsynced, "the leader counts an entry before its disk has it", powerCuts, []string{check.KindDurability}},
	{inject.OverSpend, "lease spent without counting", allFaults, []string{check.KindLease}},
	{inject.SpendExpiredLease, "lease spent after its end", allFaults, []string{check.KindLease}},
	{inject.AllowOverLimit, "allowed with nothing left", allFaults, []string{check.KindPromise}},
	{inject.FailOpen, "responded without the limits that apply", allFaults, []string{check.KindResult}},
	{inject.WrongClock, "a leader's time is ahead", allFaults, []string{check.KindTime}},
	{inject.MissChange, "a node misses changes of policies", allFaults, []string{check.KindWatch}},
	{inject.DropPolicyChange, "a change of a policy acknowledged but not made", allFaults, []string{check.KindPolicy}},
	{inject.RejectExecuted, "rejected after it was executed", allFaults, []string{check.KindEffect}},
	{inject.KeepRevoked, "a revoked session stays", retries, []string{check.KindResult}},
	{inject.KeepRevoked, "a revoked session stays, found without the logs", retries, []string{check.KindSession}},
	{inject.KeepRevoked, "a revoked session stays, found by porcupine", retries, []string{check.KindLinearizability}},
	{inject.AcceptReusedToken, "reuse of a refresh token is not noticed", retries, []string{check.KindResult}},
	{inject.AcceptReusedToken, "reuse of a refresh token is not noticed, found without the logs", retries, []string{check.KindSession}},
	{inject.NoTombstone, "a deleted session is saved again", retries, []string{check.KindSession}},
	{inject.ExceedSessionLimit, "one session more than allowed", retries, []string{check.KindSession}},
	{inject.MissSessionEnd, "the SDK misses that a session ended", retries, []string{check.KindLease, check.KindSession}},
	{inject.KeepHistory, "the history of an erased user stays", retries, []string{check.KindSession}},
	{inject.PartialLogout, "a logout of a whole login ends one session", retries, []string{check.KindSession}},
	{inject.ExceedDeviceLimit, "one device more than allowed", retries, []string{check.KindSession}},
	{inject.RevokeExcepted, "an excepted session ends", retries, []string{check.KindSession}},
	{inject.WrongReason, "a session has the wrong end reason", retries, []string{check.KindSession}},
	{inject.MissSessionStart, "watchers miss new sessions", retries, []string{check.KindWatch}},
	{inject.ResumeSkipsChange, "a resumed watch of flags skips a change", withFlags, []string{check.KindFlag}},
	{inject.DropFollowUp, "tasks: a follow-up is dropped", withQueues, []string{queues.Lost}},
	{inject.CompleteTwice, "tasks: a task is completed twice", withQueues, []string{queues.Duplicated}},
	{inject.IgnoreUniqueKey, "tasks: two share a unique key", withQueues, []string{queues.Duplicated}},
	{inject.SkipDelay, "tasks: delays are ignored", withQueues, []string{queues.Early}},
	{inject.SkipParents, "tasks: dependencies are ignored", withQueues, []string{queues.Early}},
	{inject.SkipGroup, "tasks: groups are ignored", withQueues, []string{queues.OutOfOrder}},
	{inject.SkipLabeledTasks, "tasks: a lease passes over a task", withQueues, []string{queues.OutOfOrder}},
	{inject.StaleToken, "tasks: a token outlives its lease", withQueues, []string{queues.Fencing}},
	{inject.SkipDedup, "tasks: skip dedup", lostResponses, []string{queues.Duplicated}},
	{inject.SkipDedup, "skip dedup, found by porcupine", lostResponses, []string{check.KindLinearizability}},
	{inject.IgnoreCap, "notifications: caps are ignored", withNotifications, []string{notifications.Forbidden}},
	{inject.IgnoreOptOut, "notifications: opt-outs are ignored", withNotifications, []string{notifications.Forbidden}},
	{inject.IgnoreJobCancel, "notifications: a cancelled job goes on", withNotifications, []string{notifications.Forbidden}},
	{inject.IgnoreAck, "notifications: an acknowledged one escalates", withNotifications, []string{notifications.Forbidden}},
	{inject.ReplaceResult, "files: a step has two results", withFiles, []string{files.Duplicated}},
	{inject.LosePart, "files: a part is lost", withFiles, []string{files.Lost}},
	{inject.OrphanBlob, "files: a blob is orphaned", withFiles, []string{check.KindRows}},
	{inject.FlushUnread, "activity: a flush skips a page", withActivity, []string{activity.Lost}},
	{inject.KeepDuplicates, "activity: a copy of a flushed event counts", withActivity, []string{activity.Duplicated}},
	{inject.KeepAnonymousEvents, "activity: the devices of an erased user stay", withActivity, []string{activity.Resurrected}},
	{inject.CompactUnread, "metrics: compaction skips a page", withMetrics, []string{metrics.Lost}},
	{inject.LaterWriteWins, "metrics: a later write replaces a sample", withMetrics, []string{metrics.Changed}},
	{inject.SilentDeletion, "suggest: a deletion enters no page", withSuggest, []string{suggest.RemovedButShown}},
	{inject.IgnoreAnnouncement, "suggest: a node ignores an announcement", withSuggest, []string{suggest.RemovedButShown}},
	{inject.SkipReportDedup, "suggest: a repeated report counts again", withSuggest, []string{suggest.Miscounted}},
	{inject.SplitLosesDedup, "splits: the child has no windows", splits, []string{check.KindSum, check.KindResult}},
	{inject.AcceptMoved, "splits: the parent accepts moved slots", splits, []string{check.KindSum, check.KindResult}},
	{inject.KeepMoved, "splits: the parent keeps moved rows", splits, []string{check.KindRows}},
	{inject.SkipDedup, "redis: a node's retry is executed again", redisRetries, []string{check.KindLinearizability}},
	{inject.ReadUnconfirmed, "redis: a deposed leader serves GET", redisStaleLeader, []string{check.KindLinearizability}},
}

// seedsToRun returns the scenario's seeds, or the one in PLANTED_SEED.
func (sc scenario) seedsToRun(t *testing.T) []uint64 {
	text := os.Getenv("PLANTED_SEED")
	if text == "" {
		return sc.seeds
	}

	seed, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return []uint64{seed}
}

// options returns the simulation options for a seed in this scenario.
func (sc scenario) options(seed uint64) sim.Options {
	opts := sim.Options{
		Seed: seed, Nodes: 3, Shards: 1, Duration: 2 * time.Minute, ThinkTime: 150 * time.Millisecond, TrailingEntries: sc.trailingEntries,
		Faults: sc.faults, FaultInterval: 5 * time.Second, Checksum: sc.checksumInterval, Logger: slog.New(slog.DiscardHandler),
	}

	switch sc.name {
	case withFlags.name:
		opts.Types = all.Types()
	case hotKeys.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies()}
		opts.ThinkTime = 20 * time.Millisecond
		opts.Duration = time.Minute
	case splits.name:
		opts.Types = all.InBursts(all.SmallBurst)
		opts.SplitTo = 8
		opts.ThinkTime = time.Second
		opts.Duration = time.Minute
	case withNotifications.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies(), notifications.Type()}
		opts.ThinkTime = time.Second
		opts.Duration = time.Minute
	case withFiles.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies(), {ID: queues.Type().ID, Machine: queues.Type().Machine}, files.Type()} // a file's processing steps are queue tasks
		opts.ThinkTime = time.Second
		opts.Duration = time.Minute
	case withActivity.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies(), activity.Type()}
		opts.ThinkTime = 500 * time.Millisecond
		opts.Duration = time.Minute
	case withMetrics.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies(), metrics.Type()}
		opts.ThinkTime = 500 * time.Millisecond
		opts.Duration = time.Minute
	case withSuggest.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies(), suggest.Type()}
		opts.ThinkTime = 500 * time.Millisecond
		opts.Duration = time.Minute
	case redisRetries.name, redisStaleLeader.name:
		// Rate limits have no workload here, so that only the Redis workload can cause a violation of linearizability.
		opts.Types = []models.Type{{ID: limits.Type().ID, Model: limits.Type().Model}, kv.Type(), kv.Redis()}
		opts.Redis = true
		opts.Duration = time.Minute
	case withQueues.name, lostResponses.name:
		opts.Types = []models.Type{limits.Type(), limits.Policies(), queues.InBatches(20)}
		opts.ThinkTime = time.Second
	}

	return opts
}

// run runs one simulation and then the linearizability check. If SIM_LOG is set, the nodes log to that file.
func run(t *testing.T, opts sim.Options) (*sim.Report, error) {
	if name := os.Getenv("SIM_LOG"); name != "" {
		f, err := os.Create(name)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		opts.Logger = slog.New(slog.NewTextHandler(f, nil))
	}

	var report *sim.Report
	var err error
	synctest.Test(t, func(*testing.T) { report, err = sim.Run(opts) })

	for _, v := range report.CheckLinearizability("", false).Violations { // porcupine runs after the simulation, so err lacks its violations
		err = errors.Join(err, errors.New(v.String()))
	}
	return report, err
}

// byCheck returns the number of violations by check.
func byCheck(report *sim.Report) map[string]int {
	found := make(map[string]int)
	for _, v := range report.Violations {
		found[v.Kind]++
	}
	return found
}

// requireInjection skips the test if this build cannot inject bugs.
func requireInjection(t *testing.T) {
	t.Helper()
	if !inject.Possible {
		t.Skip("needs a build with the tag planted: run make planted")
	}
}

func TestEveryInjectedBugIsFound(t *testing.T) {
	requireInjection(t)
	type setup struct {
		bug      inject.Bug
		scenario string
		seed     uint64
	}

	// Adjacent rows that differ only in their checks share a run.
	var last setup
	var report *sim.Report
	for _, test := range bugs {
		t.Run(test.name, func(t *testing.T) {
			inject.Set(test.bug)
			defer inject.Set(inject.None)

			for _, seed := range test.scenario.seedsToRun(t) {
				if next := (setup{test.bug, test.scenario.name, seed}); next != last {
					report, _ = run(t, test.scenario.options(seed)) // the error repeats the violations
					last = next
				}

				found := byCheck(report)
				for _, check := range test.checks {
					if found[check] > 0 {
						t.Logf("found with seed %d by the checks %s; the first: %.300s", seed, formatViolationCounts(found), firstViolation(report, check))
						return
					}
				}
				t.Logf("seed %d: found by %s\n%s", seed, formatViolationCounts(found), report)
			}

			t.Errorf("with the seeds %v, none of the checks %v found the bug", test.scenario.seeds, test.checks)
		})
	}
}

// firstViolation describes the first violation of the given kind, or returns "" if there is none.
func firstViolation(r *sim.Report, kind string) string {
	for _, v := range r.Violations {
		if v.Kind == kind {
			return v.String()
		}
	}
	return ""
}

// formatViolationCounts formats the number of violations of each kind.
func formatViolationCounts(found map[string]int) string {
	var list []string
	for _, kind := range slices.Sorted(maps.Keys(found)) {
		list = append(list, fmt.Sprintf("%s (%d)", kind, found[kind]))
	}
	return strings.Join(list, ", ")
}

// Without an injected bug, the same scenarios and seeds must report no violation.
func TestNothingIsFoundWithoutABug(t *testing.T) {
	requireInjection(t)
	scenarios := []scenario{
		retries, withQueues, withNotifications, withFiles, withActivity, withMetrics, withSuggest, lostResponses,
		staleLeader, partitions, withFlags, transfers, hotKeys, restarts, snapshots, powerCuts, splits, allFaults,
	}

	for _, sc := range scenarios {
		for _, seed := range sc.seedsToRun(t) {
			t.Run(fmt.Sprintf("%s/seed %d", sc.name, seed), func(t *testing.T) {
				t.Parallel() // safe, because this test does not set the process-wide injected bug
				opts := sc.options(seed)

				report, err := run(t, opts)
				if report.OnlyLacksCoverage() {
					t.Logf("retrying with a longer run to reach the required coverage: %v", err)
					opts.Duration *= 2
					report, err = run(t, opts)
				}

				t.Log(report)
				if err != nil {
					t.Error(err)
				}
			})
		}
	}
}

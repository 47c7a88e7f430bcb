package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/check/roundtrip"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// Result is the result of one history.
type Result struct {
	Name  string `json:"name"`
	Nodes int    `json:"nodes"`
	Seed  uint64 `json:"seed"`
	// Heartbeat is the nodes' setting, 0 for the default.
	Heartbeat time.Duration `json:"heartbeat,omitempty"`
	Network   string        `json:"network"`
	Length    time.Duration `json:"length"`

	// Operations by outcome.
	Definite int `json:"definite"`
	Unknown  int `json:"unknown"`
	Failed   int `json:"failed"`
	// Shares counts the operations by data type.
	Shares models.OpCounts `json:"shares"`
	// Dropped counts the operations that failed or have an unknown outcome. It excludes clients with a deliberately short timeout,
	// and operations that the workload allows to fail.
	Dropped int `json:"dropped"`
	// Excused counts the dropped operations that overlapped a loss of quorum.
	Excused int `json:"excused"`
	// Errors counts the errors of failed and unknown operations, by text.
	Errors map[string]int `json:"errors,omitempty"`

	Faults []Fault  `json:"faults"`
	Notes  []string `json:"notes,omitempty"`
	// Gaps holds the pauses in writes by kind of fault, for shards whose leader was affected or transferred.
	Gaps      map[string][]time.Duration `json:"gaps"`
	Elections int                        `json:"elections"`
	// How much was verified.
	Entries      int `json:"entries"`   // Raft log entries compared between replicas
	Checksums    int `json:"sums"`      // checksum comparisons among all replicas of a shard
	Replayed     int `json:"replayed"`  // results compared with the models
	Unverifiable int `json:"unclear"`   // queries whose results the models could not predict
	Sampled      int `json:"sampled"`   // operations that porcupine checked for linearizability
	Unsampled    int `json:"unsampled"` // operations that porcupine had to skip
	// Received counts the snapshots that replicas received because the entries they needed had been truncated.
	Received int `json:"received,omitempty"`
	// Splits counts shard splits, and Moved the operations that a shard rejected because a split had moved their key.
	Splits int `json:"splits,omitempty"`
	Moved  int `json:"moved,omitempty"`

	Violations []string `json:"violations"`
	// inconclusive is set if there are violations, but all of them only say that too little was checked.
	inconclusive bool

	// LeaseDecisions counts the verified decisions that SDKs made locally from leased rate-limit tokens.
	LeaseDecisions int            `json:"lent"`
	ByType         map[string]int `json:"by_type,omitempty"` // Replayed and LeaseDecisions by data type
	Examined       map[string]int `json:"looked"`            // items examined by the data types' own checks, by description
}

// minOpsPerSecond is the minimum rate of successful operations, in ops/s. A history below it is inconclusive.
const minOpsPerSecond = 30

// minDefinite is the minimum number of successful operations. It applies instead of minOpsPerSecond if Plan.TailSteps is set.
const minDefinite = 1000

// newResult returns a result with the plan's parameters filled in and all statistics zero.
func (r *run) newResult() *Result {
	return &Result{
		Name: r.plan.Name, Nodes: r.plan.Nodes, Seed: r.plan.Seed, Heartbeat: r.plan.Heartbeat,
		Errors: make(map[string]int), Faults: []Fault{}, Gaps: make(map[string][]time.Duration),
	}
}

// failedStartResult returns the result of a history that failed to start.
func (r *run) failedStartResult(err error) *Result {
	res := r.newResult()
	res.Violations = []string{fmt.Sprintf("the history did not begin: %v", err)}
	if r.c == nil {
		return res
	}

	// If a node crashed, wait for its exit to be recorded. A call to the node fails before that, as soon as the connection closes.
	time.Sleep(time.Second)
	for _, n := range r.c.Nodes {
		res.Violations = append(res.Violations, n.UnexpectedExits()...)
	}
	return res
}

// finish checks the history and saves it.
func (r *run) finish(within time.Duration) *Result {
	settled := r.checkFinalState(within)
	ops := r.w.history.Ops()
	res := r.newResult()
	res.Network, res.Length, res.Faults, res.Notes, res.Received = r.c.net.String(), r.w.now(), r.faults, r.notes, r.snapshotsReceived
	res.Shares = r.w.history.Counts()

	for _, o := range ops {
		switch o.Outcome {
		case history.Definite:
			res.Definite++
		case history.Unknown:
			res.Unknown++
		case history.Failed:
			res.Failed++
		}

		if o.Error != "" {
			res.Errors[o.Error]++
			if strings.HasPrefix(o.Process, hastyPrefix) || r.w.loads.MayFail(&o) {
				continue
			}

			res.Dropped++
			if excused(&o, r.faults) {
				res.Excused++
			}
		}
	}

	res.Gaps = r.gaps(ops)
	if len(r.faults) == 0 {
		r.violate("no fault was applied")
	}

	minSucceeded := int(minOpsPerSecond * res.Length.Seconds())
	if r.plan.TailSteps > 0 { // the length depends on the machine
		minSucceeded = minDefinite
	}
	if res.Definite < minSucceeded {
		r.recordShortfall("only %d operations succeeded, a history needs %d", res.Definite, minSucceeded)
	}
	if n := res.Dropped - res.Excused; n > 0 {
		r.violate("%d operations of patient clients did not succeed although a majority was available: %v", n, res.Errors)
	}

	for _, n := range r.c.Nodes {
		for _, s := range n.UnexpectedExits() {
			r.violate("%s", s)
		}
	}

	r.checkHistory(res, ops, r.dumpLogs(), settled)
	changes, err := r.leaderChanges()
	if err != nil {
		r.violate("read the nodes' logs: %v", err)
	}

	res.Elections = len(changes)
	res.Violations = append([]string{}, r.violations...)
	res.inconclusive = r.shortfalls > 0 && r.shortfalls == len(r.violations)
	if err := r.save(res, ops, changes); err != nil {
		r.t.Errorf("save the history: %v", err)
	}

	r.t.Logf("%d operations, %d of unknown outcome, %d failed, %d of them of patient clients; %d faults, %d elections; checked: %d operations by replay, %d by porcupine, %d log entries",
		res.Definite, res.Unknown, res.Failed, res.Dropped, len(res.Faults), res.Elections, res.Replayed, res.Sampled, res.Entries)
	r.t.Logf("operations by data type: %v", res.Shares)

	for kind, gaps := range res.Gaps {
		r.t.Logf("pauses in writes after %s, %s", kind, formatQuantiles(gaps))
	}
	return res
}

// sdkTimeout is how long the SDK retries an operation by default.
const sdkTimeout = 10 * time.Second

// excused reports whether an operation overlaps a loss of quorum.
func excused(o *history.Op, faults []Fault) bool {
	end := min(o.Return, o.Call+sdkTimeout+time.Second) // if the outcome is unknown, Return is the end of the history
	return slices.ContainsFunc(faults, func(f Fault) bool {
		return !f.Serving && o.Call <= f.Recovered && end >= f.From
	})
}

// failOnViolations fails the test if there are violations.
func (res *Result) failOnViolations(t testing.TB) {
	t.Helper()
	for i, v := range res.Violations {
		if i == 20 {
			t.Errorf("%d violations in all, see result.json", len(res.Violations))
			return
		}
		t.Errorf("violation: %s", v)
	}
}

// checkFinalState checks the final state of each data type. It returns, for each log, the index that all replicas have applied. If the
// cluster does not recover, it returns nil, and the history is checked without these indexes.
func (r *run) checkFinalState(within time.Duration) (settled map[uint32]uint64) {
	if err := r.recover(within); err != nil {
		r.violate("at the end: %v", err)
		return nil
	}

	r.typeCheckResult.Add(r.w.loads.Finish(context.Background(), r.w.process("last", r.w.clients[0], r.rng)))
	settled, err := r.awaitApplied()
	if err != nil {
		r.violate("at the end: %v", err)
		return settled
	}

	r.compareStates()
	r.checkRestore()
	return settled
}

// checkRestore backs up the cluster, restores the backup into a new cluster, and compares that cluster's rows with the backup.
func (r *run) checkRestore() {
	const timeout = 10 * time.Minute
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	rows, err := roundtrip.Check(ctx, r.w.clients[0].Conn(), nil)
	if err != nil {
		r.violate("%s: %v", check.KindRestore, err)
		return
	}
	r.t.Logf("%d rows were backed up, restored and compared", len(rows))
}

// faultPauseWindow is the maximum delay between the start of a fault and the write pause that it causes. transferPauseWindow is the same for
// planned leader transfers.
const (
	faultPauseWindow    = 1500 * time.Millisecond
	transferPauseWindow = 500 * time.Millisecond
)

// gaps returns the pauses in writes that faults caused, by kind of fault. For each shard whose leader was affected or
// transferred, it takes the longest interval between acknowledged writes that began around the start of the fault.
func (r *run) gaps(ops []history.Op) map[string][]time.Duration {
	writes := make(map[uint32][]time.Duration) // when they were acknowledged, by shard
	for _, o := range ops {
		if o.Trace.Shard != 0 && !o.Trace.Query && o.Outcome == history.Definite {
			writes[o.Trace.Shard] = append(writes[o.Trace.Shard], o.Return)
		}
	}

	for _, times := range writes {
		slices.Sort(times)
	}

	gaps := make(map[string][]time.Duration)
	measure := func(kind string, shard uint32, at, within time.Duration) {
		times := writes[shard]
		i, _ := slices.BinarySearch(times, at)
		longest := time.Duration(-1)
		for i = max(1, i); i < len(times) && times[i-1] <= at+within; i++ {
			longest = max(longest, times[i]-times[i-1])
		}

		if longest >= 0 {
			gaps[kind] = append(gaps[kind], longest)
		}
	}

	for _, f := range r.faults {
		for _, shard := range f.Led {
			measure(f.Kind, shard, f.From, faultPauseWindow)
		}
	}

	for _, h := range r.handovers {
		measure(h.kind, h.shard, h.at, transferPauseWindow)
	}
	return gaps
}

// quantile returns the q-quantile of the values.
func quantile(all []time.Duration, q float64) time.Duration {
	if len(all) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(all))
	return sorted[min(len(sorted)-1, int(q*float64(len(sorted))))]
}

// formatQuantiles summarizes durations for the log.
func formatQuantiles(all []time.Duration) string {
	return fmt.Sprintf("%d times: p50 %v, p99 %v, max %v", len(all), quantile(all, 0.5).Round(time.Millisecond),
		quantile(all, 0.99).Round(time.Millisecond), slices.Max(all).Round(time.Millisecond))
}

// manyOps is the number of operations above which saving a history takes seconds.
const manyOps = 200_000

// save saves the history in human-readable and machine-readable form.
func (r *run) save(res *Result, ops []history.Op, changes []leaderChange) error {
	b, err := json.MarshalIndent(res, "", "  ")
	if err != nil {
		return err
	}

	if err := os.WriteFile(r.artefact("result.json"), b, 0o644); err != nil {
		return err
	}
	if r.plan.Dir == "" && len(res.Violations) == 0 && len(ops) > manyOps {
		return nil // the directory is about to be deleted
	}
	if err := history.Save(r.c.opts.Dir, ops); err != nil {
		return err
	}

	return writeTimeline(r.artefact("timeline.html"), res, ops, changes)
}

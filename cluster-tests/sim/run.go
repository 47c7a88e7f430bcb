package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Report is the result of a run.
type Report struct {
	Seed               uint64
	FaultDuration      time.Duration // virtual time under faults and load
	MaxSingleFaultWait time.Duration // longest wait of an operation while at most one server had a fault
	RecoveryTime       time.Duration // how long the cluster took to recover after the last fault
	Faults             map[string]int
	Ops                map[history.Outcome]int
	OpsByType          models.OpCounts
	FailureReasons     map[string]int // why operations had no effect
	Terms              int            // elections that led to a leader, over all groups
	SnapshotInstalls   int            // snapshots sent to replicas that were too far behind
	Entries            int
	Splits             int
	Moved              int            // operations that a shard rejected because a split had moved their key
	Checked            int            // responses compared with the models
	LeaseDecisions     int            // client-side rate-limit decisions that were checked against the client's leased tokens
	ByType             map[string]int // Checked plus LeaseDecisions, by data type
	Examined           map[string]int // number of items that the type-specific checks examined, by kind of item
	TimesChecked       int            // responses whose shard time was compared with the true time
	// ExpectedTimeSkews counts the responses whose shard time was wrong, but which are not violations because the leader had logged a
	// warning about its clock.
	ExpectedTimeSkews int
	Queries           int // reads, which a shard serves without appending a log entry
	Unverifiable      int // queries that the models should have been able to evaluate but could not
	CatalogChanges    int // catalog changes that nodes observed
	Checksums         int // state checksums that were compared with another replica's
	// RestoredRows is the number of rows that were compared after the final backup and restore.
	RestoredRows int
	// MessageFaults counts the messages that the network dropped, duplicated or delayed.
	MessageFaults uint64
	history       []history.Op // for CheckLinearizability
	workloads     models.Loads // for CheckLinearizability
	// Violations lists the violated guarantees. The Kind of each violation identifies the check that found it.
	Violations []check.Violation
}

// addViolations records errors as violations.
func (r *Report) addViolations(kind string, errs ...error) {
	for _, err := range errs {
		if err != nil {
			r.Violations = append(r.Violations, check.Violation{Kind: kind, Detail: err.Error()})
		}
	}
}

// err returns an error that describes the first maxReportedViolations violations, or nil if there are none.
func (r *Report) err() error {
	var errs []error
	for _, v := range r.Violations[:min(maxReportedViolations, len(r.Violations))] {
		errs = append(errs, errors.New(v.String()))
	}

	if more := len(r.Violations) - maxReportedViolations; more > 0 {
		errs = append(errs, fmt.Errorf("and %d more violations", more))
	}
	return errors.Join(errs...)
}

// FaultCount returns the number of faults of all kinds.
func (r *Report) FaultCount() (sum int) {
	for _, n := range r.Faults {
		sum += n
	}
	return sum
}

func (r *Report) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "seed %d: %v of virtual time under faults, %d faults, longest wait %v while at most one server had a fault, recovery in %v, %d operations succeeded, %d failed, %d have an unknown outcome, %d entries, %d elections, %d states sent, %d messages lost, repeated or delayed\n",
		r.Seed, r.FaultDuration.Round(time.Second), r.FaultCount(), r.MaxSingleFaultWait.Round(time.Millisecond), r.RecoveryTime.Round(time.Millisecond), r.Ops[history.Definite], r.Ops[history.Failed], r.Ops[history.Unknown], r.Entries, r.Terms, r.SnapshotInstalls, r.MessageFaults)
	fmt.Fprintf(&b, "  checked: %d responses by the models, which could not evaluate %d of %d queries, %d decisions from leases, %d shard times, %d of them excused, %d changes seen by nodes, %d hashes of states\n",
		r.Checked, r.Unverifiable, r.Queries, r.LeaseDecisions, r.TimesChecked, r.ExpectedTimeSkews, r.CatalogChanges, r.Checksums)
	fmt.Fprintf(&b, "  %d rows were backed up, restored and compared\n", r.RestoredRows)
	fmt.Fprintf(&b, "  operations by data type: %v\n", r.OpsByType)

	if r.Splits > 0 {
		fmt.Fprintf(&b, "  %d splits, %d moved operations\n", r.Splits, r.Moved)
	}

	for _, what := range slices.Sorted(maps.Keys(r.Examined)) {
		fmt.Fprintf(&b, "  %4d  %s\n", r.Examined[what], what)
	}

	for _, kind := range slices.Sorted(maps.Keys(r.Faults)) {
		fmt.Fprintf(&b, "  %4d  %s\n", r.Faults[kind], kind)
	}

	for _, why := range slices.Sorted(maps.Keys(r.FailureReasons)) {
		fmt.Fprintf(&b, "  %4d  failed: %s\n", r.FailureReasons[why], why)
	}
	return b.String()
}

// shorten truncates an error message to the start of its first line, to drop the details that vary.
func shorten(text string) string {
	line, _, _ := strings.Cut(text, "\n")
	return line[:min(len(line), 90)]
}

const (
	// startTimeout is how long a cluster may take to become healthy at the start.
	startTimeout = 5 * time.Minute
	// maxRecoveryTime is how long the cluster may take to recover after the last fault.
	maxRecoveryTime = time.Minute
	// settleDelay is how long to wait before the final checks. It is longer than any reservation or lease lasts.
	settleDelay = 2 * time.Minute
)

// Run simulates a cluster inside a synctest bubble and returns the report. The error is non-nil if a guarantee was violated or the
// run checked too little.
func Run(opts Options) (*Report, error) {
	c := New(opts)
	r := &Report{Seed: opts.Seed}
	r.addViolations(check.KindHealth, c.simulate(r))
	r.addViolations(check.KindNode, c.Stop())
	r.Terms = c.appliedLog.terms()
	r.SnapshotInstalls = c.appliedLog.installs

	for group := range c.shards() + 1 {
		r.Entries += len(c.appliedLog.entries(group))
	}

	net := c.net.Stats()
	r.MessageFaults = net.Lost + net.Duplicated + c.messageStats.lost.Load() + c.messageStats.repeated.Load() + c.messageStats.late.Load()
	c.checkWatches(r)
	r.Violations = append(r.Violations, c.recordedViolations()...)
	return r, errors.Join(r.err(), r.checkCoverage())
}

// recordedViolations returns the violations that the servers and their disks recorded. Call it after all servers have stopped.
func (c *Cluster) recordedViolations() []check.Violation {
	var r Report
	r.addViolations(check.KindAgreement, c.appliedLog.conflicts...)
	for _, s := range c.list() {
		r.addViolations(check.KindDurability, s.currentDisk().DurabilityViolations()...)
	}
	return append(r.Violations, c.violations...)
}

// errVacuousCheck means that a data type's check was vacuous: it had nothing to examine.
var errVacuousCheck = errors.New("nothing was checked")

// OnlyLacksCoverage reports whether the run found no violation but failed because a data type's check had nothing to examine. Clients
// act at random, so this can happen by chance.
func (r *Report) OnlyLacksCoverage() bool {
	return len(r.Violations) == 0 && errors.Is(r.checkCoverage(), errVacuousCheck)
}

// checkCoverage returns an error if the run checked too little.
func (r *Report) checkCoverage() error {
	done := r.Ops[history.Definite]
	all := 0
	for _, n := range r.Ops {
		all += n
	}

	idle := (&models.CheckResult{Examined: r.Examined}).Vacuous()
	unchecked := r.workloads.Unchecked(r.ByType)
	switch {
	case r.FaultCount() == 0:
		return errors.New("no fault was applied")
	case done < 100 || done*10 < all*9:
		return fmt.Errorf("only %d of %d operations succeeded", done, all)
	case r.Unverifiable*100 > r.Queries:
		return fmt.Errorf("the models could not evaluate %d of %d queries", r.Unverifiable, r.Queries)
	case len(idle) > 0:
		return fmt.Errorf("%w: there were no %s", errVacuousCheck, strings.Join(idle, ", no "))
	case len(unchecked) > 0:
		return fmt.Errorf("no response for %s was compared with the model", strings.Join(unchecked, ", "))
	case r.Checked == 0 || r.LeaseDecisions == 0 || r.TimesChecked == 0 || r.CatalogChanges == 0 || r.Checksums == 0:
		return fmt.Errorf("a check had nothing to examine: %s", r)
	}

	return nil
}

// simulate starts the cluster, runs the workloads under faults, and checks the results.
func (c *Cluster) simulate(r *Report) error {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()

	if err := c.Start(ctx); err != nil {
		return err
	}

	l, err := startLoad(ctx, c)
	if err != nil {
		return errors.Join(err, l.close())
	}

	faultCtx, cancel := context.WithTimeout(context.Background(), c.opts.Duration)
	defer cancel()

	n := newNemesis(c)
	var running sync.WaitGroup

	var joins []time.Duration
	for range c.opts.Nodes - c.opts.InitialNodes {
		joins = append(joins, n.between(0, c.opts.Duration/2))
	}

	slices.Sort(joins)
	running.Go(func() { c.grow(faultCtx, n, joins) })

	running.Go(func() {
		if c.opts.Churn {
			c.churn(faultCtx, n)
		} else {
			n.run(faultCtx)
		}
	})

	running.Go(func() { l.run(faultCtx) })
	running.Wait()

	r.FaultDuration = c.opts.Duration
	var found []check.Violation
	ops := l.history.Ops()
	r.MaxSingleFaultWait, found = checkAvailability(ops, l.history.Start(), n.spans, l.workloads.MayFail)
	r.Violations = append(r.Violations, found...)
	r.OpsByType = l.history.Counts()
	r.Faults = n.applied

	r.Ops = make(map[history.Outcome]int)
	r.FailureReasons = make(map[string]int)
	for _, op := range ops {
		r.Ops[op.Outcome]++
		if op.Outcome == history.Failed {
			r.FailureReasons[shorten(op.Error)]++
		}
	}
	return errors.Join(c.checkFinalState(l, r), l.close())
}

// checkFinalState undoes all faults, waits until the cluster has recovered and checks its final state.
func (c *Cluster) checkFinalState(l *load, r *Report) error {
	c.net.HealAll()
	for _, s := range c.list() {
		s.start()
	}

	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()

	begin := time.Now()
	if err := c.WaitHealthy(ctx); err != nil {
		return err
	}

	if r.RecoveryTime = time.Since(begin); r.RecoveryTime > maxRecoveryTime {
		c.violate(check.KindHealth, "recovery after the last fault took %v", r.RecoveryTime)
	}

	time.Sleep(settleDelay)
	judged := l.workloads.Finish(ctx, l.process("end", l.clients[0], c.random())) // must precede checkAgreement, because watches keep appending to the logs

	// While the SDK's idempotency records expire, leaders keep appending sweeps, and followers can stay one entry behind.
	quietCtx, cancelQuiet := context.WithTimeout(context.Background(), serve.ShortKeyTTL+2*time.Minute)
	defer cancelQuiet()

	agreed, err := c.checkAgreement(quietCtx)
	r.addViolations(check.KindAgreement, err)
	r.addViolations(check.KindRows, c.checkInvariants())
	c.replay(l, agreed, r, &judged)
	r.Violations = append(r.Violations, judged.Violations...)
	r.Examined = judged.Examined
	r.addViolations(check.KindRestore, c.checkRestore(l, r))
	return nil
}

// maxReportedViolations is how many violations an error describes in full.
const maxReportedViolations = 10

// replay checks every operation, both against the shards' logs and from the history alone, and compares each shard's row
// counts with the models'.
func (c *Cluster) replay(l *load, agreed map[uint32]*replicaState, r *Report, own *models.CheckResult) {
	begin := l.history.Start()
	ops := l.history.Ops()
	r.history = ops
	r.workloads = l.workloads

	logs := make(map[uint32][]check.Entry)
	for shard := uint32(1); shard <= c.shards(); shard++ {
		for _, e := range c.appliedLog.log(shard, begin) {
			if at := agreed[shard]; at == nil || e.Index <= at.index {
				logs[shard] = append(logs[shard], e)
			}
		}
	}

	judged := check.Replay(c.opts.Types, logs, ops)
	r.Checked = judged.Checked
	r.LeaseDecisions = judged.LeaseDecisions
	r.Queries = judged.Queries
	r.ByType = judged.ByType
	r.Splits = judged.Splits
	r.Moved = judged.Moved
	r.Unverifiable = l.workloads.CountUnexpectedUnverifiable(ops, judged.UnverifiableOps)
	own.Add(l.workloads.Judge(ops, c.shardTimes(begin)))
	r.Violations = append(r.Violations, judged.Violations...)
	var found []check.Violation
	r.TimesChecked, r.ExpectedTimeSkews, found = checkShardTimes(ops, begin, c.wrongClocks.leads)
	r.Violations = append(r.Violations, found...)

	// The models sweep only when the log has a sweep entry, so comparing row counts cannot reveal missing sweeps.
	if judged.MaxSweepLag > settleDelay/2 {
		r.addViolations(check.KindRows, fmt.Errorf("a row expired %v ago and was not swept", judged.MaxSweepLag))
	}

	for shard, at := range agreed {
		for typeID, n := range judged.Rows[shard] {
			if at.rows[typeID] != n {
				r.addViolations(check.KindRows, fmt.Errorf("shard %d has %d rows of data type %d, the model has %d", shard, at.rows[typeID], typeID, n))
			}
		}
	}
}

package queues

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"sort"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
)

// The kinds of violations.
const (
	Lost       = "task lost"  // a task or its completion is missing, or the task never ended or ended without a cause
	Duplicated = "task twice" // a task was enqueued or completed twice, or shares its unique key
	Early      = "task early" // a task was leased before its time, before its dependencies ended or during another lease
	OutOfOrder = "task order" // a lease skipped a ready task, or violated a group's FIFO order
	Fencing    = "task token" // a stale lease token was accepted, or a valid one rejected
)

// Keys of models.CheckResult.Examined.
const (
	examinedLeases = "leases of tasks"
	examinedSkips  = "leases that had to prefer other tasks to a ready one"
)

// judge checks a history. final holds the tasks of all queues, read after workers have drained the queues. level is the
// feature level at which the cluster started.
func judge(ops []history.Op, final []*pb.Task, level int) models.CheckResult {
	tc := newTaskChecker(ops, final)
	tc.belowRulesLevel = level < fsm.RulesLevel
	tc.belowMessagesLevel = level < fsm.MessagesLevel

	for _, t := range tc.tasks {
		tc.checkExistence(t)
	}

	tc.checkKeyOverlaps()
	for _, t := range tc.stored {
		tc.checkFinalState(t)
		tc.checkLeases(t)
	}

	tc.checkBatches()
	tc.checkGroups()
	tc.checkKeys()
	return tc.CheckResult
}

// checkExistence checks that a task exists if and only if the call that enqueued it took effect.
func (tc *taskChecker) checkExistence(t *task) {
	mustExist := t.response.GetTaskId() != ""
	mayExist := t.origin.Outcome == history.Unknown

	// A follow-up task must exist if and only if its Complete call took effect. Each call sends a unique result, so the
	// parent task's stored result shows which call did.
	if req, ok := request(t.origin).(*pb.CompleteRequest); ok {
		parent := tc.byID[req.TaskId]
		mustExist = parent != nil && bytes.Equal(parent.final.Result, req.Result)
		mayExist = false
		tc.Examined["follow-ups of tasks"]++
	}

	switch {
	case mustExist && (t.final == nil || (t.response != nil && t.response.TaskId != t.final.TaskId)):
		tc.violate(Lost, t, "an acknowledged task is missing")
	case !mustExist && !mayExist && t.final != nil:
		tc.violate(Duplicated, t, "the task exists although the call had no effect")
	case !mustExist && t.response != nil:
		tc.Examined["tasks rejected for a duplicate unique key"]++
		keyHolder, now := tc.byID[t.response.DuplicateOf], timeOf(t.origin)
		if keyHolder == nil || keyHolder.UniqueKey != t.UniqueKey || now < millis(keyHolder.final.CreatedAt) || now > keyHolder.keyReleasedAt() {
			tc.violate(Lost, t, "rejected at %d although its key was free: {%v}", now, t.response)
		}
	}
}

// checkFinalState checks that some operation explains a task's final state, and that no acknowledged completion or
// cancellation was lost.
func (tc *taskChecker) checkFinalState(t *task) {
	final := t.final
	// explained holds the final states that some operation could have caused.
	explained := map[string]bool{"cancelled": slices.ContainsFunc(t.cancels, mayHaveSucceeded)}
	if slices.ContainsFunc(t.cancels, succeeded) && final.State != "cancelled" {
		tc.violate(Lost, t, "an acknowledged cancellation is missing")
	}

	for _, id := range t.DependsOn {
		if d := tc.byID[id]; d != nil && d.final.State != "completed" {
			explained[stateAfterFailedDependency(t.NewTask)] = true
		}
	}

	attempts := final.Fence
	completions := 0
	for _, l := range t.leases {
		for _, op := range l.uses {
			switch req := request(op).(type) {
			case *pb.ReleaseRequest:
				if succeeded(op) {
					attempts--
				}
			case *pb.FailRequest:
				explained["dead"] = explained["dead"] || (req.Permanent && mayHaveSucceeded(op))
			case *pb.CompleteRequest:
				resp, responded := op.Output.(*pb.Outcome)
				stored := bytes.Equal(req.Result, final.Result)
				explained["completed"] = explained["completed"] || (stored && mayHaveSucceeded(op) && !resp.GetRepeated())
				if responded && !resp.Repeated {
					completions++
				}
				if responded && (final.State != "completed" || final.Fence != l.Fence || stored == resp.Repeated) {
					tc.violate(Lost, t, "the completion {%v} with fence %d and result %s did not last", resp, l.Fence, req.Result)
				}
			}
		}
	}

	if completions > 1 {
		tc.violate(Duplicated, t, "%d completions were accepted", completions)
	}
	if explained["dead"] = explained["dead"] || attempts >= t.GetMaxAttempts(); !explained[final.State] {
		tc.violate(Lost, t, "nothing explains the final state")
	}
}

// checkLeases checks that each lease of a task came neither too early nor too late.
func (tc *taskChecker) checkLeases(t *task) {
	requeue := requeueInfo{index: t.origin.Trace.Index, earliest: t.due(), latest: t.due(), exact: t.logPositionKnown && t.Group == "" && !t.mayAwaitKey}
	var fence uint32
	for _, l := range t.leases {
		tc.Examined[examinedLeases]++
		if now := timeOf(l.granted); now < requeue.earliest {
			tc.violate(Early, t, "lease %d came %d ms early", l.Fence, requeue.earliest-now)
		}
		if l.Fence <= fence || l.Attempt > t.GetMaxAttempts() || (t.final.FinishedAt != nil && timeOf(l.granted) > millis(t.final.FinishedAt)) {
			tc.violate(Duplicated, t, "one lease too many: {%v}", l.Task)
		}
		if requeue.exact && l.Fence == fence+1 { // consecutive fencing tokens: no lease with a lost response came in between
			tc.checkSkipped(t, requeue, l.granted)
		}

		tc.checkDependencies(t, l)
		tc.checkToken(t, l)
		requeue = tc.requeueAfter(l)
		fence = l.Fence
	}
}

// checkToken checks that a lease token was accepted while its lease was valid. After expiry, a token may be accepted only following an
// outage, and only before the next lease.
func (tc *taskChecker) checkToken(t *task, l *lease) {
	until := millis(l.LeaseExpiresAt)
	latest := tc.latestLeaseEnd(l, until)
	superseded := func(op *history.Op) bool {
		return slices.ContainsFunc(t.leases, func(next *lease) bool { return next.Fence > l.Fence && compareLogIndex(next.granted, op) < 0 })
	}

	for _, op := range l.uses {
		if op.Outcome == history.Unknown {
			return
		}

		outcome, endsLease := op.Output.(*pb.Outcome)
		switch valid := timeOf(op) < until; {
		case rejected(op) && !valid:
			tc.Examined["stale lease tokens that were rejected"]++
		case rejected(op) && t.final.State != "cancelled", succeeded(op) && (timeOf(op) >= latest || superseded(op)) && !outcome.GetRepeated():
			tc.violate(Fencing, t, "%s got {%v} at %d, and the lease ended at %d", op.Input.Describe(), op.Output, timeOf(op), until)
		}

		if resp, ok := op.Output.(*pb.ExtendResponse); ok && !resp.Cancelled {
			until = millis(resp.LeaseExpiresAt)
			latest = tc.latestLeaseEnd(l, until)
		} else if endsLease {
			until, latest = timeOf(op), timeOf(op)
		}
	}
}

// checkDependencies checks that a lease includes the final outcomes of the task's dependencies. Results are unique and the
// workload never retries finished tasks, so a match proves that the dependencies finished before the lease was granted.
func (tc *taskChecker) checkDependencies(t *task, l *lease) {
	for _, id := range t.DependsOn {
		tc.Examined["dependencies of leased tasks"]++
		d := tc.byID[id]
		if d == nil {
			continue // reported as lost
		}

		same := func(got *pb.Dependency) bool {
			// With the policy "continue", a task keeps the outcome that unblocked it, even if that dependency is cancelled later.
			cancelledLater := d.final.State == "cancelled" && len(d.DependsOn) > 0 && got.State == stateAfterFailedDependency(d.NewTask)
			return got.TaskId == id && (got.State == d.final.State || cancelledLater) && (got.ResultOmitted || bytes.Equal(got.Result, d.final.Result))
		}
		if !slices.ContainsFunc(l.Dependencies, same) || (d.final.State != "completed" && stateAfterFailedDependency(t.NewTask) != "") {
			tc.violate(Early, t, "leased with the dependencies %v, but one ended as {%v}", l.Dependencies, d.final)
		}
	}
}

// compareLeaseOrder compares tasks in the order in which they must be leased: by priority, then by ID.
func compareLeaseOrder(a, b *pb.Task) int {
	return cmp.Or(cmp.Compare(a.Priority, b.Priority), cmp.Compare(len(a.TaskId), len(b.TaskId)), cmp.Compare(a.TaskId, b.TaskId))
}

// checkSkipped checks the Lease calls that ran while t was ready but did not return it. Each of their responses must be
// full and contain only tasks that come before t in lease order.
func (tc *taskChecker) checkSkipped(t *task, ready requeueInfo, leased *history.Op) {
	polls := tc.polls[t.Queue]
	first := sort.Search(len(polls), func(i int) bool { return polls[i].Trace.Index > ready.index && timeOf(polls[i]) >= ready.latest })
	for _, op := range polls[first:] {
		if compareLogIndex(op, leased) >= 0 {
			return
		}

		req := request(op).(*pb.LeaseRequest)
		got := op.Output.(*pb.LeaseResponse).Tasks
		if !matchesWorker(t.NewTask, req) {
			continue
		}

		tc.Examined[examinedSkips]++
		wasFast := op.Return-op.Call < 400*time.Millisecond // a slow response may be short, because it omits expired leases
		if (wasFast && len(got) < int(req.GetMax())) || (len(got) > 0 && compareLeaseOrder(t.final, got[len(got)-1]) < 0) {
			tc.violate(OutOfOrder, t, "ready since %d, but {%v} got %d other tasks at %d", ready.latest, req, len(got), timeOf(op))
			return
		}
	}
}

// checkBatches checks that every Lease response is sorted. Because compareLeaseOrder relies on priorities and IDs, it also
// checks that priorities are unchanged and that IDs follow the order of enqueueing.
func (tc *taskChecker) checkBatches() {
	for _, polls := range tc.polls {
		for _, op := range polls {
			if got := op.Output.(*pb.LeaseResponse).Tasks; !slices.IsSortedFunc(got, compareLeaseOrder) {
				tc.Violations = append(tc.Violations, models.Violationf(OutOfOrder, "the %d tasks of %s at entry %d are not sorted", len(got), op.Input.Describe(), op.Trace.Index))
			}
		}
	}

	var last *task
	for _, t := range tc.stored {
		if t.final.Priority != *t.Priority {
			tc.violate(OutOfOrder, t, "the priority changed")
		}
		if !t.logPositionKnown {
			continue
		}
		if last != nil && last.Queue == t.Queue && (compareLogIndex(t.origin, last.origin) < 0 || (t.origin == last.origin && bytes.Compare(t.Payload, last.Payload) < 0)) {
			tc.violate(OutOfOrder, t, "it counts as younger than task %s, which was enqueued later", last.final.TaskId)
		}
		last = t
	}
}

// checkGroups checks that a task was not leased until the earlier tasks of its FIFO group had finished and no worker held them.
func (tc *taskChecker) checkGroups() {
	type hold struct {
		by    *task
		until int64
	}

	holds := make(map[[2]string]hold)
	for _, t := range tc.stored {
		if t.Group == "" {
			continue
		}

		tc.Examined["tasks in groups"]++
		group := [2]string{t.Queue, t.Group}
		holdUntil := func(until int64) {
			if until > holds[group].until {
				holds[group] = hold{t, until}
			}
		}

		for _, l := range t.leases {
			if now, h := timeOf(l.granted), holds[group]; now < h.until {
				tc.violate(OutOfOrder, t, "leased at %d, but its group was busy until %d with {%v}", now, h.until, h.by.final)
			}
			holdUntil(tc.requeueAfter(l).releasedAt)
		}
		holdUntil(t.firstFinalStateAt())
	}
}

// firstFinalStateAt returns when a task first reached a final state. This can be earlier than finished_at, because cancelling a
// failed or skipped task updates finished_at.
func (t *task) firstFinalStateAt() int64 {
	for _, step := range t.final.Timeline {
		if step.State == "failed" || step.State == "skipped" {
			return millis(step.At)
		}
	}
	return millis(t.final.FinishedAt)
}

// keyReleasedAt returns when a task released its unique key.
func (t *task) keyReleasedAt() int64 {
	if t.final.State == "completed" {
		return max(millis(t.final.FinishedAt), addSeconds(millis(t.final.CreatedAt), t.UniqueWindow))
	}
	return millis(t.final.FinishedAt)
}

// checkKeys checks that no two tasks held a unique key at the same time.
func (tc *taskChecker) checkKeys() {
	releasedAt := make(map[[2]string]int64)
	for _, t := range tc.stored {
		key := [2]string{t.Queue, t.UniqueKey}
		if t.UniqueKey != "" && millis(t.final.CreatedAt) < releasedAt[key] {
			tc.violate(Duplicated, t, "its unique key was taken until %d", releasedAt[key])
		}
		releasedAt[key] = t.keyReleasedAt()
	}
}

// checkKeyOverlaps checks that a task was not leased while a worker held an earlier task with its unique key, as after a cancellation.
// It also sets task.mayAwaitKey.
func (tc *taskChecker) checkKeyOverlaps() {
	busyUntil := make(map[[2]string]int64)      // a lower bound
	mayBeBusyUntil := make(map[[2]string]int64) // an upper bound
	for _, t := range tc.stored {
		if t.UniqueKey == "" {
			continue
		}

		key := [2]string{t.Queue, t.UniqueKey}
		t.mayAwaitKey = millis(t.final.CreatedAt) <= mayBeBusyUntil[key]

		for _, l := range t.leases {
			if now := timeOf(l.granted); now < busyUntil[key] && !tc.belowMessagesLevel {
				tc.violate(Duplicated, t, "leased at %d, but a worker held a task with its unique key until %d", now, busyUntil[key])
			}
		}

		for _, l := range t.leases {
			busyUntil[key] = max(busyUntil[key], tc.requeueAfter(l).releasedAt)
		}

		// The end of a lease is the last transition of a task that was cancelled while it was leased.
		if steps := t.final.Timeline; t.final.LeaseExpiresAt != nil {
			mayBeBusyUntil[key] = math.MaxInt64
		} else if t.final.State == "cancelled" && t.final.Fence > 0 {
			mayBeBusyUntil[key] = max(mayBeBusyUntil[key], millis(steps[len(steps)-1].At))
		}
	}
}

package queues

import (
	"bytes"
	"cmp"
	"slices"
	"sort"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// The kinds of violations.
const (
	Lost     = "task lost"  // a task or its completion is missing, or it ended without a cause or not at all
	Twice    = "task twice" // a task was enqueued or completed twice, or shares its unique key
	Early    = "task early" // a task was leased before its time, before its dependencies ended or during another lease
	Disorder = "task order" // a lease passed over a task, or broke the order of a group
	Fencing  = "task token" // a stale lease token was accepted, or a valid one rejected
)

const (
	lookedLeases = "leases of tasks"
	lookedOrder  = "leases that had to prefer other tasks to a ready one"
)

// judge checks a history. final has all tasks of all queues, after workers have emptied them.
func judge(ops []history.Op, final []*pb.Task, oldRules bool) models.Judged {
	g := newLedger(ops, final)
	g.oldRules = oldRules

	for _, t := range g.tasks {
		g.checkExistence(t)
	}

	for _, t := range g.stored {
		g.checkEnd(t)
		g.checkLeases(t)
	}

	g.checkBatches()
	g.checkGroups()
	g.checkKeys()
	return g.Judged
}

// checkExistence checks that a task exists if and only if the call that enqueued it took effect.
func (g *ledger) checkExistence(t *task) {
	must := t.response.GetTaskId() != ""
	may := t.origin.Outcome == history.Unknown

	if q, ok := request(t.origin).(*pb.CompleteRequest); ok {
		parent := g.byID[q.TaskId]
		must = parent != nil && bytes.Equal(parent.final.Result, q.Result)
		may = false
		g.Looked["follow-ups of tasks"]++
	}

	switch {
	case must && (t.final == nil || (t.response != nil && t.response.TaskId != t.final.TaskId)):
		g.violate(Lost, t, "an acknowledged task is missing")
	case !must && !may && t.final != nil:
		g.violate(Twice, t, "the task exists although the call had no effect")
	case !must && t.response != nil:
		g.Looked["tasks rejected for a duplicate unique key"]++
		h, now := g.byID[t.response.DuplicateOf], timeOf(t.origin)
		if h == nil || h.UniqueKey != t.UniqueKey || now < millis(h.final.CreatedAt) || now > h.keyFree() {
			g.violate(Lost, t, "rejected at %d although its key was free: {%v}", now, t.response)
		}
	}
}

// checkEnd checks that the final state of a task has a cause, and is consistent with all acknowledged states.
func (g *ledger) checkEnd(t *task) {
	f := t.final
	causes := map[string]bool{"cancelled": slices.ContainsFunc(t.cancels, possible)}
	if slices.ContainsFunc(t.cancels, succeeded) && f.State != "cancelled" {
		g.violate(Lost, t, "an acknowledged cancellation is missing")
	}

	for _, id := range t.DependsOn {
		if d := g.byID[id]; d != nil && d.final.State != "completed" {
			causes[afterFailure(t.NewTask)] = true
		}
	}

	attempts := f.Fence
	completions := 0
	for _, l := range t.leases {
		for _, op := range l.uses {
			switch q := request(op).(type) {
			case *pb.ReleaseRequest:
				if succeeded(op) {
					attempts--
				}
			case *pb.FailRequest:
				causes["dead"] = causes["dead"] || (q.Permanent && possible(op))
			case *pb.CompleteRequest:
				r, responded := op.Output.(*pb.Outcome)
				stored := bytes.Equal(q.Result, f.Result)
				causes["completed"] = causes["completed"] || (stored && possible(op) && !r.GetRepeated())
				if responded && !r.Repeated {
					completions++
				}
				if responded && (f.State != "completed" || f.Fence != l.Fence || stored == r.Repeated) {
					g.violate(Lost, t, "the completion {%v} with fence %d and result %s did not last", r, l.Fence, q.Result)
				}
			}
		}
	}

	if completions > 1 {
		g.violate(Twice, t, "%d completions were accepted", completions)
	}
	if causes["dead"] = causes["dead"] || attempts >= t.GetMaxAttempts(); !causes[f.State] {
		g.violate(Lost, t, "nothing explains the final state")
	}
}

// checkLeases checks that each lease of a task came neither too early nor too late.
func (g *ledger) checkLeases(t *task) {
	c := comeback{index: t.origin.Trace.Index, earliest: t.due(), latest: t.due(), sure: t.placed && t.Group == ""}
	var fence uint32
	for _, l := range t.leases {
		g.Looked[lookedLeases]++
		if now := timeOf(l.granted); now < c.earliest {
			g.violate(Early, t, "lease %d came %d ms early", l.Fence, c.earliest-now)
		}
		if l.Fence <= fence || l.Attempt > t.GetMaxAttempts() || (t.final.FinishedAt != nil && timeOf(l.granted) > millis(t.final.FinishedAt)) {
			g.violate(Twice, t, "one lease too many: {%v}", l.Task)
		}
		if c.sure && l.Fence == fence+1 { // no lease came in between whose response was lost
			g.checkPassedOver(t, c, l.granted)
		}

		g.checkDependencies(t, l)
		g.checkToken(t, l)
		c = g.comeback(l)
		fence = l.Fence
	}
}

// checkToken checks that a token was accepted while its lease was valid. After expiry, a token may be accepted only following an
// outage, and only before the next lease.
func (g *ledger) checkToken(t *task, l *lease) {
	until := millis(l.LeaseExpiresAt)
	latest := g.latestEnd(l, until)
	superseded := func(op *history.Op) bool {
		return slices.ContainsFunc(t.leases, func(next *lease) bool { return next.Fence > l.Fence && byIndex(next.granted, op) < 0 })
	}

	for _, op := range l.uses {
		if op.Outcome == history.Unknown {
			return
		}

		outcome, ends := op.Output.(*pb.Outcome)
		switch valid := timeOf(op) < until; {
		case rejected(op) && !valid:
			g.Looked["stale lease tokens that were rejected"]++
		case rejected(op) && t.final.State != "cancelled", succeeded(op) && (timeOf(op) >= latest || superseded(op)) && !outcome.GetRepeated():
			g.violate(Fencing, t, "%s got {%v} at %d, and the lease ended at %d", op.Input.Describe(), op.Output, timeOf(op), until)
		}

		if r, ok := op.Output.(*pb.ExtendResponse); ok && !r.Cancelled {
			until = millis(r.LeaseExpiresAt)
			latest = g.latestEnd(l, until)
		} else if ends {
			until, latest = timeOf(op), timeOf(op)
		}
	}
}

// checkDependencies checks that a worker got the outcomes of a task's dependencies. Results are unique and no task is
// revived, so they cannot have been known before the dependencies ended.
func (g *ledger) checkDependencies(t *task, l *lease) {
	for _, id := range t.DependsOn {
		g.Looked["dependencies of leased tasks"]++
		d := g.byID[id]
		if d == nil {
			continue // reported as lost
		}

		same := func(got *pb.Dependency) bool {
			// A task that continues keeps the outcome that let it go on, also if its parent is cancelled afterwards.
			cancelledLater := d.final.State == "cancelled" && len(d.DependsOn) > 0 && got.State == afterFailure(d.NewTask)
			return got.TaskId == id && (got.State == d.final.State || cancelledLater) && (got.ResultOmitted || bytes.Equal(got.Result, d.final.Result))
		}
		if !slices.ContainsFunc(l.Dependencies, same) || (d.final.State != "completed" && afterFailure(t.NewTask) != "") {
			g.violate(Early, t, "leased with the dependencies %v, but one ended as {%v}", l.Dependencies, d.final)
		}
	}
}

// urgency compares tasks in the order in which they must be leased.
func urgency(a, b *pb.Task) int {
	return cmp.Or(cmp.Compare(a.Priority, b.Priority), cmp.Compare(len(a.TaskId), len(b.TaskId)), cmp.Compare(a.TaskId, b.TaskId))
}

// checkPassedOver checks the Lease calls that skipped a ready task. Their responses must be filled with more urgent tasks.
func (g *ledger) checkPassedOver(t *task, ready comeback, leased *history.Op) {
	polls := g.polls[t.Queue]
	first := sort.Search(len(polls), func(i int) bool { return polls[i].Trace.Index > ready.index && timeOf(polls[i]) >= ready.latest })
	for _, op := range polls[first:] {
		if byIndex(op, leased) >= 0 {
			return
		}

		q := request(op).(*pb.LeaseRequest)
		got := op.Output.(*pb.LeaseResponse).Tasks
		if !suits(t.NewTask, q) {
			continue
		}

		g.Looked[lookedOrder]++
		prompt := op.Return-op.Call < 400*time.Millisecond // a late response leaves out the leases that have ended
		if (prompt && len(got) < int(q.GetMax())) || (len(got) > 0 && urgency(t.final, got[len(got)-1]) < 0) {
			g.violate(Disorder, t, "ready since %d, but {%v} got %d other tasks at %d", ready.latest, q, len(got), timeOf(op))
			return
		}
	}
}

// checkBatches checks the order within the responses of Lease, and that priorities and ids, on which urgency relies, are
// as the producers chose.
func (g *ledger) checkBatches() {
	for _, polls := range g.polls {
		for _, op := range polls {
			if got := op.Output.(*pb.LeaseResponse).Tasks; !slices.IsSortedFunc(got, urgency) {
				g.Violations = append(g.Violations, models.Violationf(Disorder, "the %d tasks of %s at entry %d are not sorted", len(got), op.Input.Describe(), op.Trace.Index))
			}
		}
	}

	var last *task
	for _, t := range g.stored {
		if t.final.Priority != *t.Priority {
			g.violate(Disorder, t, "the priority changed")
		}
		if !t.placed {
			continue
		}
		if last != nil && last.Queue == t.Queue && (byIndex(t.origin, last.origin) < 0 || (t.origin == last.origin && bytes.Compare(t.Payload, last.Payload) < 0)) {
			g.violate(Disorder, t, "it counts as younger than task %s, which was enqueued later", last.final.TaskId)
		}
		last = t
	}
}

// checkGroups checks that a task was not leased until the earlier tasks of its group had ended and left their workers.
func (g *ledger) checkGroups() {
	type hold struct {
		by    *task
		until int64
	}

	holds := make(map[[2]string]hold)
	for _, t := range g.stored {
		if t.Group == "" {
			continue
		}

		g.Looked["tasks in groups"]++
		group := [2]string{t.Queue, t.Group}
		holdUntil := func(until int64) {
			if until > holds[group].until {
				holds[group] = hold{t, until}
			}
		}

		for _, l := range t.leases {
			if now, h := timeOf(l.granted), holds[group]; now < h.until {
				g.violate(Disorder, t, "leased at %d, but its group was busy until %d with {%v}", now, h.until, h.by.final)
			}
			holdUntil(g.comeback(l).free)
		}
		holdUntil(t.firstEnd())
	}
}

// firstEnd returns when a task ended. A failed or skipped task can still be cancelled, which moves its finished_at.
func (t *task) firstEnd() int64 {
	for _, step := range t.final.Timeline {
		if step.State == "failed" || step.State == "skipped" {
			return millis(step.At)
		}
	}
	return millis(t.final.FinishedAt)
}

// keyFree returns when a task gave up its unique key.
func (t *task) keyFree() int64 {
	if t.final.State == "completed" {
		return max(millis(t.final.FinishedAt), after(millis(t.final.CreatedAt), t.UniqueWindow))
	}
	return millis(t.final.FinishedAt)
}

// checkKeys checks that no two tasks held a unique key at the same time.
func (g *ledger) checkKeys() {
	free := make(map[[2]string]int64)
	for _, t := range g.stored {
		key := [2]string{t.Queue, t.UniqueKey}
		if t.UniqueKey != "" && millis(t.final.CreatedAt) < free[key] {
			g.violate(Twice, t, "its unique key was taken until %d", free[key])
		}
		free[key] = t.keyFree()
	}
}

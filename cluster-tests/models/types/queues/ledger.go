package queues

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// ledger is a history indexed by task. Times are shard times in milliseconds.
type ledger struct {
	models.Judged
	oldRules bool             // see models.Process
	tasks    []*task          // that clients tried to enqueue
	stored   []*task          // that exist at the end: queue by queue, oldest first
	byID     map[string]*task // of stored
	// responseTimes has the times of all responses by queue, in order. A queue's shard can only have had an outage between two
	// consecutive responses.
	responseTimes map[string][]int64
	polls         map[string][]*history.Op // the calls of Lease that got a response, by queue, in the order of the log
}

// task is all that is known about one task. Its payload identifies it, because its id may never reach the producer.
type task struct {
	*pb.NewTask
	origin   *history.Op       // the EnqueueBatch or Complete that enqueued it
	response *pb.EnqueueResult // nil for follow-ups, and if the response was lost
	leases   []*lease          // that workers received, in the order of the log
	cancels  []*history.Op
	final    *pb.Task // nil if it does not exist at the end
	// placed is set if the trace of origin says where the task was enqueued. Nodes execute batches with dependencies outside
	// of the client's frame.
	placed bool
}

// lease is a lease that a worker received.
type lease struct {
	*pb.Task
	granted *history.Op
	uses    []*history.Op // calls with its token, one after the other
}

func request(op *history.Op) any { return op.Input.(models.Request).Message }

func timeOf(op *history.Op) int64 { return op.Trace.Time.UnixMilli() }

func millis(t *timestamppb.Timestamp) int64 { return t.AsTime().UnixMilli() }

func after(t int64, seconds float64) int64 { return t + int64(seconds*1000) }

func byIndex(a, b *history.Op) int { return cmp.Compare(a.Trace.Index, b.Trace.Index) }

func rejected(op *history.Op) bool {
	_, is := op.Output.(models.Rejection)
	return is
}

// succeeded reports whether an operation definitely took effect, and possible whether it may have.
func succeeded(op *history.Op) bool { return op.Outcome == history.Definite && !rejected(op) }
func possible(op *history.Op) bool  { return op.Outcome == history.Unknown || succeeded(op) }

func newLedger(ops []history.Op, final []*pb.Task) *ledger {
	g := &ledger{byID: make(map[string]*task), polls: make(map[string][]*history.Op), responseTimes: make(map[string][]int64)}
	g.Looked = map[string]int{Followed: len(final), lookedLeases: 0, lookedOrder: 0}
	byPayload := make(map[string]*task)
	uses := make(map[string][]*history.Op) // by token
	cancels := make(map[string][]*history.Op)

	add := func(op *history.Op, tasks []*pb.NewTask) {
		inFrame := !slices.ContainsFunc(tasks, func(q *pb.NewTask) bool { return q.DependsOn != nil })
		for i, q := range tasks {
			t := &task{NewTask: q, origin: op}
			if r, ok := op.Output.(*pb.EnqueueBatchResponse); ok {
				t.response = r.Results[i]
				t.placed = inFrame
			}
			g.tasks = append(g.tasks, t)
			byPayload[string(q.Payload)] = t
		}
	}

	for i := range ops {
		op := &ops[i]
		if op.Input.DataType() != name {
			continue
		}

		switch q := request(op).(type) {
		case *pb.EnqueueBatchRequest:
			add(op, q.Tasks)
		case *pb.CompleteRequest:
			add(op, q.FollowUps)
		case *pb.TaskRequest:
			cancels[q.TaskId] = append(cancels[q.TaskId], op)
		case *pb.LeaseRequest:
			if succeeded(op) {
				g.polls[q.Queue] = append(g.polls[q.Queue], op)
			}
		}

		if q, ok := request(op).(interface{ GetQueue() string }); ok && succeeded(op) && !op.Trace.Time.IsZero() {
			g.responseTimes[q.GetQueue()] = append(g.responseTimes[q.GetQueue()], timeOf(op))
		}
		if q, ok := request(op).(interface{ GetLeaseToken() string }); ok {
			uses[q.GetLeaseToken()] = append(uses[q.GetLeaseToken()], op)
		}
	}

	for _, times := range g.responseTimes {
		slices.Sort(times)
	}

	for _, f := range final {
		t := byPayload[string(f.Payload)]
		if t == nil || t.final != nil || g.byID[f.TaskId] != nil || t.Queue != f.Queue {
			g.Violations = append(g.Violations, models.Violationf(Twice, "this task exists twice, or was never enqueued: {%v}", f))
			continue
		}

		t.final = f
		t.cancels = cancels[f.TaskId]
		g.stored = append(g.stored, t)
		g.byID[f.TaskId] = t
	}

	for _, polls := range g.polls {
		slices.SortFunc(polls, byIndex)
		for _, op := range polls {
			for _, got := range op.Output.(*pb.LeaseResponse).Tasks {
				if t := g.byID[got.TaskId]; t != nil && t == byPayload[string(got.Payload)] {
					t.leases = append(t.leases, &lease{got, op, uses[got.LeaseToken]})
				} else {
					g.Violations = append(g.Violations, models.Violationf(Lost, "this task was leased, but does not exist at the end: {%v}", got))
				}
			}
		}
	}

	return g
}

func (g *ledger) violate(kind string, t *task, format string, args ...any) {
	g.Violations = append(g.Violations, models.Violationf(kind, "%s; enqueued as {%v}; at the end {%v}", fmt.Sprintf(format, args...), t.NewTask, t.final))
}

// due returns the time before which a task must not be leased at all.
func (t *task) due() int64 {
	if t.placed {
		return after(timeOf(t.origin), t.Delay)
	}
	return after(millis(t.final.CreatedAt), t.Delay)
}

// comeback describes how a lease ended if the task then returned to its queue.
type comeback struct {
	index    uint64 // the entry of the last call that had an effect
	free     int64  // when the worker no longer had the task
	earliest int64  // the task was due again between earliest and latest
	latest   int64
	sure     bool // no response was lost; otherwise only free and earliest hold, as lower bounds
}

// After a second without a leader, leases last for ten more seconds.
const minOutage, outageGrace = 1000, 10_000

// latestEnd returns the latest time at which a lease may have ended, allowing for outages. until is its end without an outage.
func (g *ledger) latestEnd(l *lease, until int64) int64 {
	times := g.responseTimes[l.Queue]
	first, _ := slices.BinarySearch(times, timeOf(l.granted))
	for i := first; i+1 < len(times) && times[i] < until; i++ {
		if times[i+1]-times[i] >= minOutage {
			until = max(until, times[i+1]+outageGrace)
		}
	}
	return until
}

// backoffOf returns the shortest and the longest delay after a lease that has used up an attempt, in seconds.
func backoffOf(l *lease) (least, most float64) {
	least = backoff * float64(int(1)<<(l.Attempt-1))
	return least, least * (1 + jitter)
}

func (g *ledger) comeback(l *lease) comeback {
	least, most := backoffOf(l)
	expiry := func(op *history.Op, seconds float64) comeback {
		until := after(timeOf(op), seconds)
		earliest := after(until, least)
		if g.oldRules { // they have no backoff after an expiry
			earliest = until
		}
		return comeback{op.Trace.Index, until, earliest, after(g.latestEnd(l, until), most), true}
	}

	c := expiry(l.granted, request(l.granted).(*pb.LeaseRequest).GetLeaseSeconds())
	for _, op := range l.uses {
		if op.Outcome == history.Unknown {
			return comeback{free: timeOf(l.granted), earliest: timeOf(l.granted)}
		}
		if _, completes := request(op).(*pb.CompleteRequest); completes && rejected(op) { // this frees a cancelled task
			c.free = min(c.free, timeOf(op))
		}
		if !succeeded(op) {
			continue
		}

		index, now := op.Trace.Index, timeOf(op)
		switch q := request(op).(type) {
		case *pb.ExtendRequest:
			if !op.Output.(*pb.ExtendResponse).Cancelled {
				c = expiry(op, q.GetLeaseSeconds())
			}
		case *pb.FailRequest:
			return comeback{index, now, after(now, least), after(now, most), true}
		case *pb.ReleaseRequest:
			return comeback{index, now, after(now, q.Delay), after(now, q.Delay), true}
		case *pb.CompleteRequest:
			return comeback{free: now, earliest: now}
		}
	}

	return c
}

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

// taskChecker indexes a history by task and collects the violations found in it. Times are shard times in milliseconds.
type taskChecker struct {
	models.CheckResult
	belowRulesLevel    bool             // the cluster starts below fsm.RulesLevel
	belowMessagesLevel bool             // the cluster starts below fsm.MessagesLevel
	tasks              []*task          // every task that a client tried to enqueue
	stored             []*task          // the tasks that exist at the end, grouped by queue, oldest first
	byID               map[string]*task // stored, indexed by task ID
	// responseTimes holds the times of all responses by queue, in order. Any outage of a queue's shard must lie
	// within a gap between two consecutive responses.
	responseTimes map[string][]int64
	polls         map[string][]*history.Op // successful Lease calls, by queue, in log order
}

// task is all that is known about one task. Tasks are identified by payload, because the producer may never learn the id.
type task struct {
	*pb.NewTask
	origin   *history.Op       // the EnqueueBatch or Complete that enqueued it
	response *pb.EnqueueResult // nil for a follow-up task, or if the response was lost
	leases   []*lease          // the leases that workers received, in log order
	cancels  []*history.Op
	final    *pb.Task // the task's state at the end of the run; nil if the task does not exist then
	// logPositionKnown is set if origin's trace gives the log entry that enqueued the task. It is false for batches with
	// dependencies, because a node executes those outside the client's frame.
	logPositionKnown bool
	// mayAwaitKey is set if the previous holder of the task's unique key may still have been leased when the task was enqueued.
	mayAwaitKey bool
}

// lease is a lease that a worker received.
type lease struct {
	*pb.Task
	granted *history.Op   // the Lease call
	uses    []*history.Op // the calls that used the lease's token; they never overlap
}

func request(op *history.Op) any { return op.Input.(models.Request).Message }

func timeOf(op *history.Op) int64 { return op.Trace.Time.UnixMilli() }

func millis(t *timestamppb.Timestamp) int64 { return t.AsTime().UnixMilli() }

func addSeconds(t int64, seconds float64) int64 { return t + int64(seconds*1000) }

func compareLogIndex(a, b *history.Op) int { return cmp.Compare(a.Trace.Index, b.Trace.Index) }

func rejected(op *history.Op) bool {
	_, is := op.Output.(models.Rejection)
	return is
}

// succeeded reports whether an operation definitely took effect, and mayHaveSucceeded whether it may have.
func succeeded(op *history.Op) bool        { return op.Outcome == history.Definite && !rejected(op) }
func mayHaveSucceeded(op *history.Op) bool { return op.Outcome == history.Unknown || succeeded(op) }

func newTaskChecker(ops []history.Op, final []*pb.Task) *taskChecker {
	tc := &taskChecker{byID: make(map[string]*task), polls: make(map[string][]*history.Op), responseTimes: make(map[string][]int64)}
	tc.Examined = map[string]int{ExaminedTasks: len(final), examinedLeases: 0, examinedSkips: 0}
	byPayload := make(map[string]*task)
	uses := make(map[string][]*history.Op) // by token
	cancels := make(map[string][]*history.Op)

	add := func(op *history.Op, tasks []*pb.NewTask) {
		inFrame := !slices.ContainsFunc(tasks, func(req *pb.NewTask) bool { return req.DependsOn != nil })
		for i, req := range tasks {
			t := &task{NewTask: req, origin: op}
			if resp, ok := op.Output.(*pb.EnqueueBatchResponse); ok {
				t.response = resp.Results[i]
				t.logPositionKnown = inFrame
			}
			tc.tasks = append(tc.tasks, t)
			byPayload[string(req.Payload)] = t
		}
	}

	for i := range ops {
		op := &ops[i]
		if op.Input.DataType() != typeName {
			continue
		}

		switch req := request(op).(type) {
		case *pb.EnqueueBatchRequest:
			add(op, req.Tasks)
		case *pb.CompleteRequest:
			add(op, req.FollowUps)
		case *pb.TaskRequest:
			cancels[req.TaskId] = append(cancels[req.TaskId], op)
		case *pb.LeaseRequest:
			if succeeded(op) {
				tc.polls[req.Queue] = append(tc.polls[req.Queue], op)
			}
		}

		if req, ok := request(op).(interface{ GetQueue() string }); ok && succeeded(op) && !op.Trace.Time.IsZero() {
			tc.responseTimes[req.GetQueue()] = append(tc.responseTimes[req.GetQueue()], timeOf(op))
		}
		if req, ok := request(op).(interface{ GetLeaseToken() string }); ok {
			uses[req.GetLeaseToken()] = append(uses[req.GetLeaseToken()], op)
		}
	}

	for _, times := range tc.responseTimes {
		slices.Sort(times)
	}

	for _, f := range final {
		t := byPayload[string(f.Payload)]
		if t == nil || t.final != nil || tc.byID[f.TaskId] != nil || t.Queue != f.Queue {
			tc.Violations = append(tc.Violations, models.Violationf(Duplicated, "this task exists twice, or was never enqueued: {%v}", f))
			continue
		}

		t.final = f
		t.cancels = cancels[f.TaskId]
		tc.stored = append(tc.stored, t)
		tc.byID[f.TaskId] = t
	}

	for _, polls := range tc.polls {
		slices.SortFunc(polls, compareLogIndex)
		for _, op := range polls {
			for _, got := range op.Output.(*pb.LeaseResponse).Tasks {
				if t := tc.byID[got.TaskId]; t != nil && t == byPayload[string(got.Payload)] {
					t.leases = append(t.leases, &lease{got, op, uses[got.LeaseToken]})
				} else {
					tc.Violations = append(tc.Violations, models.Violationf(Lost, "this task was leased, but does not exist at the end: {%v}", got))
				}
			}
		}
	}

	return tc
}

func (tc *taskChecker) violate(kind string, t *task, format string, args ...any) {
	tc.Violations = append(tc.Violations, models.Violationf(kind, "%s; enqueued as {%v}; at the end {%v}", fmt.Sprintf(format, args...), t.NewTask, t.final))
}

// due returns the earliest time for the task's first lease.
func (t *task) due() int64 {
	if t.logPositionKnown {
		return addSeconds(timeOf(t.origin), t.Delay)
	}
	return addSeconds(millis(t.final.CreatedAt), t.Delay)
}

// requeueInfo describes when a task became available for leasing, either initially or after a lease ended.
type requeueInfo struct {
	index      uint64 // log index of the last call that affected the task
	releasedAt int64  // when the worker stopped holding the task
	earliest   int64  // the task was due again between earliest and latest
	latest     int64
	exact      bool // no response was lost; if false, only releasedAt and earliest are valid, as lower bounds
}

// After a shard has had no leader for at least minOutageMs, its leases are extended by outageGraceMs.
const minOutageMs, outageGraceMs = 1000, 10_000

// latestLeaseEnd returns the latest time at which a lease may have expired, given that outages extend leases. until is the
// expiry time if there was no outage.
func (tc *taskChecker) latestLeaseEnd(l *lease, until int64) int64 {
	times := tc.responseTimes[l.Queue]
	first, _ := slices.BinarySearch(times, timeOf(l.granted))
	for i := first; i+1 < len(times) && times[i] < until; i++ {
		if times[i+1]-times[i] >= minOutageMs {
			until = max(until, times[i+1]+outageGraceMs)
		}
	}
	return until
}

// backoffOf returns the shortest and the longest retry delay, in seconds, after the attempt under lease l fails.
func backoffOf(l *lease) (minDelay, maxDelay float64) {
	minDelay = backoffSeconds * float64(int(1)<<(l.Attempt-1))
	return minDelay, minDelay * (1 + jitter)
}

// requeueAfter returns when a task became available again after lease l. It derives this from the calls that used l's token.
func (tc *taskChecker) requeueAfter(l *lease) requeueInfo {
	minDelay, maxDelay := backoffOf(l)
	expiry := func(op *history.Op, seconds float64) requeueInfo {
		until := addSeconds(timeOf(op), seconds)
		earliest := addSeconds(until, minDelay)
		if tc.belowRulesLevel { // the old feature level has no backoff after a lease expires
			earliest = until
		}
		return requeueInfo{op.Trace.Index, until, earliest, addSeconds(tc.latestLeaseEnd(l, until), maxDelay), true}
	}

	requeue := expiry(l.granted, request(l.granted).(*pb.LeaseRequest).GetLeaseSeconds())
	for _, op := range l.uses {
		if op.Outcome == history.Unknown {
			return requeueInfo{releasedAt: timeOf(l.granted), earliest: timeOf(l.granted)}
		}
		if _, completes := request(op).(*pb.CompleteRequest); completes && rejected(op) { // a rejected Complete releases a cancelled task
			requeue.releasedAt = min(requeue.releasedAt, timeOf(op))
		}
		if !succeeded(op) {
			continue
		}

		index, now := op.Trace.Index, timeOf(op)
		switch req := request(op).(type) {
		case *pb.ExtendRequest:
			if !op.Output.(*pb.ExtendResponse).Cancelled {
				requeue = expiry(op, req.GetLeaseSeconds())
			}
		case *pb.FailRequest:
			return requeueInfo{index, now, addSeconds(now, minDelay), addSeconds(now, maxDelay), true}
		case *pb.ReleaseRequest:
			return requeueInfo{index, now, addSeconds(now, req.Delay), addSeconds(now, req.Delay), true}
		case *pb.CompleteRequest:
			return requeueInfo{releasedAt: now, earliest: now}
		}
	}

	return requeue
}

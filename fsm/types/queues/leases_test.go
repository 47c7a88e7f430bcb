package queues

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func TestLeaseOrdersByPriorityThenAgeAcrossTypes(t *testing.T) {
	q := newTestQueue(t)
	a := q.add(&state.NewTask{Type: "y", Priority: 5})
	b := q.add(&state.NewTask{Type: "x", Priority: 5})
	c := q.add(&state.NewTask{Type: "y", Priority: math.MaxUint32})
	d := q.add(&state.NewTask{Type: "x", Priority: 1})
	q.lease(d, a, b, c)

	newer := q.add(&state.NewTask{Priority: 5})
	q.Now += 1000 + 1200 // lease duration plus the maximum first backoff
	q.lease(d, a, b, newer, c)
}

func TestWorkersGetOnlyTheirTypesAndLabels(t *testing.T) {
	q := newTestQueue(t)
	gpu := []*state.Pair{{Key: "gpu", Value: "yes"}}
	special := q.add(&state.NewTask{Type: "a", Requires: gpu})
	plain := q.add(&state.NewTask{Type: "a"})
	other := q.add(&state.NewTask{Type: "b"})
	q.leaseWith(leaseOf(&state.Selector{Types: []string{"a"}, Labels: []*state.Pair{{Key: "gpu", Value: "no"}}}), plain)
	q.leaseWith(leaseOf(&state.Selector{Labels: gpu}), special, other)
}

func TestLeaseResultIsCappedAtMaxBytes(t *testing.T) {
	q := newTestQueue(t)
	var ids []uint64
	for range 12 {
		ids = append(ids, q.add(&state.NewTask{Payload: make([]byte, 200_000)}))
	}
	q.lease(ids[:11]...)
}

func TestDelayedTaskBecomesReadyAtExactMillisecond(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{DelayMs: 7001})
	q.advance(7000)
	q.lease()
	q.Now++
	q.lease(id)
}

func TestCompleteRequiresCurrentTokenAndIsIdempotent(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{})
	stale := q.lease(id)
	q.Now += 1000
	wantError(q, "lease was lost", OpComplete, &state.Complete{Token: stale}) // no timer has fired yet
	wantError(q, "lease was lost", OpExtend, &state.Extend{Token: stale})
	q.Now += 1200

	valid := q.lease(id)
	for _, token := range []*state.Token{stale, {Id: id, Fence: valid.Fence, Secret: []byte("guess")}, {Id: id + 1}} {
		wantError(q, "lease was lost", OpComplete, &state.Complete{Token: token})
	}

	q.Now += 999
	for i, result := range []string{"first", "second"} {
		q.equal("repeated", mustApply[state.Outcome](q, OpComplete, &state.Complete{Token: valid, Result: []byte(result)}).Repeated, i > 0)
		wantError(q, "lease was lost", OpFail, &state.Fail{Token: valid})
		q.advance(5000)
	}

	q.equal("result", string(q.get(id).Result), "first")
	q.equal("attempt", Attempt(q.get(id).Task), 2)
	wantError(q, "completed", OpRetry, &state.TaskRef{Id: id})
	q.lease()
}

func TestExtendIsCappedByAttemptTimeout(t *testing.T) {
	q := newTestQueue(t)
	start := q.Now
	token := q.lease(q.add(&state.NewTask{TimeoutMs: 2000, MaxAttempts: 1}))
	for _, want := range []fsm.Time{1900, 2000} {
		q.advance(900)
		q.equal("expiry", mustApply[state.Extended](q, OpExtend, &state.Extend{Token: token}).ExpiresAt, start+want)
	}

	q.advance(200)
	task := q.get(token.Id).Task
	q.equal("state, error", []any{task.State, task.Error}, "[DEAD the attempt reached its timeout]")
}

func TestFailuresBackOffUntilTaskIsDead(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{MaxAttempts: 3})
	for range 2 { // a retry restores all attempts
		for _, delay := range []fsm.Time{1000, 2000} {
			o := q.fail(&state.Fail{Token: q.lease(id)})
			q.Now += delay
			q.equal("state, due", []any{o.State, o.RunAt}, []any{"RETRYING", q.Now})
		}
		q.equal("state", q.fail(&state.Fail{Token: q.lease(id)}).State, "DEAD")
		q.applyToTask(OpRetry, id)
	}

	q.equal("state with retry_after 0", q.fail(&state.Fail{Token: q.lease(id), RetryAfterMs: new(int64(0))}).State, "READY")
}

func TestBackoffDelay(t *testing.T) {
	for _, c := range []struct {
		backoff         *state.Backoff
		attempt, random uint32
		want            int64
	}{
		{nil, 6, 0, 32_000},
		{nil, 1, 1 << 31, 1100},
		{nil, math.MaxUint32, 0, 3_000_000},
		{nil, math.MaxUint32, math.MaxUint32, 3_599_999},
		{&state.Backoff{InitialMs: new(int64(0))}, math.MaxUint32, 1, 0},
		{&state.Backoff{InitialMs: new(int64(day)), Jitter: new(0.0)}, 2, 0, day},
		{&state.Backoff{Multiplier: new(1.5), Jitter: new(0.0)}, 4, 1 << 31, 3375},
	} {
		if got := backoffDelay(c.backoff, c.attempt, c.random, true); got != c.want {
			t.Errorf("backoffDelay(%+v) = %d", c, got)
		}
	}
}

func TestReleasesDoNotCountAsAttemptsAndTimelineIsBounded(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{})
	for range maxTimeline {
		mustApply[state.Outcome](q, OpRelease, &state.Release{Token: q.lease(id)})
	}

	q.fail(&state.Fail{Token: q.lease(id), Error: strings.Repeat("€", 100)})
	task := q.get(id).Task
	q.equal("attempts", task.Attempts, 1)
	q.equal("transitions", len(task.Timeline), maxTimeline)
	q.equal("first event", task.Timeline[0].Event, "ENQUEUED")
	q.equal("last error", task.Timeline[maxTimeline-1].Error, strings.Repeat("€", 85))
}

func TestExpiredTasksAreNotLeasedWhileTimersAreBehind(t *testing.T) {
	q := newTestQueue(t)
	q.addMany(maxSteps+1, &state.NewTask{ExpiresInMs: 10})
	id := q.add(&state.NewTask{ExpiresInMs: 11})
	q.Now += 10
	q.lease()

	token := q.lease(id)
	q.advance(999)
	q.equal("an attempt that started in time", q.complete(token).State, "COMPLETED")
}

func TestTaskHoldsGroupAcrossRetriesAndRedriveAppendsToGroup(t *testing.T) {
	q := newTestQueue(t)
	a := q.add(&state.NewTask{Group: "g", Priority: 9})
	b := q.add(&state.NewTask{Group: "g"})
	c := q.add(&state.NewTask{Group: "g"})
	q.fail(&state.Fail{Token: q.lease(a)})
	q.lease()
	q.Now += 1000
	q.fail(&state.Fail{Token: q.lease(a), Permanent: true})
	q.equal("state after the redrive", q.applyToTask(OpRetry, a), "WAITING")

	for _, id := range []uint64{b, c, a} {
		q.complete(q.lease(id))
	}
}

func TestCancelledTaskHoldsItsGroupUntilItsLeaseEnds(t *testing.T) {
	for name, endLease := range map[string]func(testQueue, *state.Token){
		"release": func(q testQueue, token *state.Token) {
			mustApply[state.Outcome](q, OpRelease, &state.Release{Token: token})
		},
		"fail":   func(q testQueue, token *state.Token) { q.fail(&state.Fail{Token: token}) },
		"expiry": func(q testQueue, _ *state.Token) { q.Now += 1000 },
		"completion": func(q testQueue, token *state.Token) {
			q.equal("rejected", q.complete(token).Late, true)
			q.equal("state", q.get(token.Id).Task.State, state.State_CANCELLED)
		},
	} {
		t.Run(name, func(t *testing.T) {
			q := newTestQueue(t)
			n := &state.NewTask{Group: "g", UniqueKey: "k"}
			token := q.lease(q.add(n))
			q.applyToTask(OpCancel, token.Id)

			next := q.add(n)
			q.equal("cancelled", mustApply[state.Extended](q, OpExtend, &state.Extend{Token: token, LeaseMs: day}).Cancelled, true)
			wantError(q, "still running", OpDeleteTask, &state.TaskRef{Id: token.Id})
			q.lease()
			endLease(q, token)
			q.lease(next)
		})
	}
}

func TestNextHolderOfUniqueKeyWaitsForLeaseOfPreviousOne(t *testing.T) {
	for name, endLease := range map[string]func(testQueue, *state.Token){
		"release":    func(q testQueue, k *state.Token) { mustApply[state.Outcome](q, OpRelease, &state.Release{Token: k}) },
		"fail":       func(q testQueue, k *state.Token) { q.fail(&state.Fail{Token: k}) },
		"completion": func(q testQueue, k *state.Token) { q.complete(k) },
		"expiry":     func(q testQueue, _ *state.Token) { q.Now += 1000 },
		"deletion": func(q testQueue, k *state.Token) {
			mustApply[state.Outcome](q, OpDeleteTask, &state.TaskRef{Id: k.Id, Force: true})
		},
	} {
		for _, replace := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", replace ", replace), func(t *testing.T) {
				q := newTestQueue(t)
				token := q.lease(q.add(&state.NewTask{UniqueKey: "k"}))
				if !replace {
					q.applyToTask(OpCancel, token.Id)
				}

				next := q.add(&state.NewTask{UniqueKey: "k", Replace: replace})
				q.equal("state after a retry", q.applyToTask(OpRetry, next), state.State_WAITING)
				q.lease()

				endLease(q, token)
				q.lease(next)
			})
		}
	}
}

func TestBacklogCountsCancelledTaskUntilItsLeaseEnds(t *testing.T) {
	q := newTestQueue(t)
	q.lease(q.add(&state.NewTask{}))
	mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_CANCEL})
	q.equal("during the lease", q.info().GetBacklog(), 1)

	q.advance(1000)
	q.equal("after the lease", q.info().GetBacklog(), 0)
}

func TestRecreatedQueueHasNoUniqueKeys(t *testing.T) {
	for _, configureFirst := range []bool{false, true} {
		q := newTestQueue(t)
		n := &state.NewTask{UniqueKey: "k", UniqueWindowMs: 2 * day}
		q.complete(q.lease(q.add(n)))
		q.advance(day)
		mustApply[state.Empty](q, OpDeleteQueue, &state.QueueRef{Queue: "q"})

		if configureFirst {
			q.configure(nil)
		}
		holder := q.add(n)

		q.advance(day) // the old window ends
		wantError(q, fmt.Sprint(holder), OpEnqueue, enqueueOf(n))
	}
}

func TestExpiredTaskIsCountedAndKeepsItsLastError(t *testing.T) {
	q := newTestQueue(t)
	id := q.add(&state.NewTask{ExpiresInMs: 500})
	q.fail(&state.Fail{Token: q.lease(id), Error: "smtp 550"})
	q.advance(1000)

	q.equal("error", q.get(id).Task.Error, "the task expired; its last error was: smtp 550")
	q.equal("total, recent", []any{q.info().Queue.Totals.Expired, q.info().Recent.Expired}, "[1 1]")
}

func TestReplacedTaskKeepsItsLastError(t *testing.T) {
	q := newTestQueue(t)
	token := q.lease(q.add(&state.NewTask{UniqueKey: "k"}))
	next := q.add(&state.NewTask{UniqueKey: "k", Replace: true})
	q.fail(&state.Fail{Token: token, Error: "smtp 550"})
	q.equal("error", q.get(token.Id).Task.Error, fmt.Sprint("replaced by task ", next, "; its last error was: smtp 550"))
}

func TestDroppedFollowUpCountsInTotalsAndRates(t *testing.T) {
	q := newTestQueue(t)
	token := q.lease(q.add(&state.NewTask{}))
	q.add(&state.NewTask{UniqueKey: "k"})
	mustApply[state.Outcome](q, OpComplete, &state.Complete{Token: token, FollowUps: []*state.NewTask{{UniqueKey: "k"}}})
	q.equal("total, recent", []any{q.info().Queue.Totals.Dropped, q.info().Recent.Dropped}, "[1 1]")
}

func TestUniqueWindowOutlastsRetentionButNotDeletion(t *testing.T) {
	q := newTestQueue(t)
	n := &state.NewTask{UniqueKey: "k", UniqueWindowMs: 2 * day}
	r := mustApply[state.EnqueueResults](q, OpEnqueueBatch, enqueueOf(n, n)).Results
	holder, _ := DuplicateOf(r[1].Error)
	q.complete(q.lease(holder))
	q.advance(2*day - 1)
	wantError(q, "not found", OpGetTask, &state.TaskRef{Id: holder})
	wantError(q, fmt.Sprint(holder), OpEnqueue, enqueueOf(n))
	q.Now++
	q.applyToTask(OpDeleteTask, q.complete(q.lease(q.add(n))).Id)
	q.add(n)
}

func TestSimultaneousLeaseExpiriesGetJitteredBackoff(t *testing.T) {
	for _, timeout := range []int64{0, 1000} {
		q := newTestQueue(t)
		var ids []uint64
		for range 10 {
			ids = append(ids, q.add(&state.NewTask{TimeoutMs: timeout, Backoff: &state.Backoff{InitialMs: new(int64(60_000))}}))
		}

		q.lease(ids...)
		q.advance(1000)

		due := map[int64]bool{}
		for _, id := range ids {
			task := q.get(id).Task
			delay := task.RunAt - int64(q.Now)
			q.equal("state, and the delay is within the backoff", []any{task.State, 60_000 <= delay && delay <= 72_000}, "[RETRYING true]")
			due[delay] = true
		}
		q.equal("different delays", len(due), len(ids))
	}
}

func TestLateFailureStillStoresItsError(t *testing.T) {
	for _, swept := range []bool{false, true} {
		q := newTestQueue(t)
		token := q.lease(q.add(&state.NewTask{}))
		if q.Now += 1000; swept {
			q.Sweep()
		}

		q.equal("late", q.fail(&state.Fail{Token: token, Error: "rolled back"}).Late, true)
		wantError(q, "lease was lost", OpFail, &state.Fail{Token: token, Error: "again"})
		task := q.get(token.Id).Task
		q.equal("attempts, error", []any{task.Attempts, task.Error}, "[1 the lease expired: rolled back]")
	}
}

func TestOutageExtendsActiveLeasesByGracePeriod(t *testing.T) {
	q := newTestQueue(t)
	finished := q.lease(q.add(&state.NewTask{MaxAttempts: 1}))
	extended := q.lease(q.add(&state.NewTask{MaxAttempts: 1}))
	abandoned := q.lease(q.add(&state.NewTask{MaxAttempts: 1}))
	q.Outage(60_000)
	q.advance(fsm.OutageGrace - 1)
	q.equal("state after a report", q.complete(finished).State, "COMPLETED")
	mustApply[state.Extended](q, OpExtend, &state.Extend{Token: extended})
	q.advance(1)
	q.equal("states", []any{q.get(extended.Id).Task.State, q.get(abandoned.Id).Task.State}, "[RUNNING DEAD]")
}

func TestOutageDoesNotReviveExpiredLease(t *testing.T) {
	q := newTestQueue(t)
	before := q.lease(q.add(&state.NewTask{MaxAttempts: 1}))
	q.Now += 1000
	q.Outage(60_000)
	wantError(q, "lease was lost", OpComplete, &state.Complete{Token: before})

	after := q.lease(q.add(&state.NewTask{MaxAttempts: 1}))
	q.Now += 1000
	wantError(q, "lease was lost", OpComplete, &state.Complete{Token: after})
}

func TestSecondOutageExtendsOnlyUnexpiredLeases(t *testing.T) {
	q := newTestQueue(t)
	prolonged := q.lease(q.add(&state.NewTask{}))
	q.Outage(5000)

	ended := q.lease(q.add(&state.NewTask{}))
	q.Now += 2000

	for range 2 {
		q.Outage(9000)
	}

	wantError(q, "lease was lost", OpComplete, &state.Complete{Token: ended})
	q.equal("state", q.complete(prolonged).State, "COMPLETED")
}

func TestExpiredLeaseIsRequeuedImmediatelyBelowRulesLevel(t *testing.T) {
	q := newTestQueue(t)
	q.Level = fsm.RulesLevel - 1
	id := q.add(&state.NewTask{})
	q.lease(id)
	q.Outage(60_000)
	q.lease(id)
}

func TestForceEndsLeaseOfDeadWorker(t *testing.T) {
	for op, want := range map[uint8]string{OpRetry: "READY", OpCancel: "CANCELLED", OpDeleteTask: "NONE"} {
		q := newTestQueue(t)
		first := q.add(&state.NewTask{Group: "g", MaxAttempts: 1})
		second := q.add(&state.NewTask{Group: "g"})
		token := q.lease(first)
		q.equal("state", mustApply[state.Outcome](q, op, &state.TaskRef{Id: first, Force: true}).State, want)

		wantError(q, "lease was lost", OpComplete, &state.Complete{Token: token})
		if op == OpRetry {
			q.complete(q.lease(first))
		}
		q.lease(second)
	}
}

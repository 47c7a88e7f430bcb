package notifications

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// User-visible behavior is tested in rpc/types/notifications. Here, messagetest verifies the invariants (see check)
// after each log entry.

// jobID returns a job id in the user's slot.
func jobID(user string, number int) []byte {
	return fmt.Appendf([]byte(slotKey(routing.Slot(user))), "%014d", number)
}

// model sends random commands to a shard, including stale and duplicate ones, and tracks which deliveries must not start.
type model struct {
	s        *messagetest.Shard
	jobs     [][]byte
	stopped  map[string]bool // the ids of cancelled jobs, and user id + job id for acknowledged notifications
	optedOut map[string]bool
	attempts []*state.Report
	arrived  map[string][]int64 // by user: when each inbox item of the last 24 hours was added
}

const testCap = 3

func pick[T any](t *rapid.T, of ...T) T { return rapid.SampledFrom(of).Draw(t, "choice") }

func do[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](t *rapid.T, s *messagetest.Shard, op uint8, req PQ) P {
	resp, err := messagetest.Do[R, P](s, op, req)
	if err != nil {
		t.Fatalf("operation %d with {%v}: %v", op, req, err)
	}
	return resp
}

func anyUser(t *rapid.T) string { return pick(t, "ann", "bob") }

func (w *model) send(t *rapid.T) {
	user := anyUser(t)
	plan := &state.Plan{
		Template: "t", Category: "news", Channels: pick(t, []string{pb.Webhook}, []string{pb.InApp, pb.Webhook}, []string{pb.Email, pb.Webhook, pb.InApp}),
		Priority: pick[uint32](t, 3, 5), First: pick(t, false, true), Escalate: 1000, Lifetime: pick[int64](t, 5000, Day), Variables: []byte("{}"),
		Start: pick(t, 0, int64(w.s.Now)+1000),
	}
	if plan.Priority != pb.Critical {
		plan.Digest = pick[int64](t, 0, 1000)
	}

	j := &state.Job{Id: jobID(user, len(w.jobs)), Plan: plan, User: pick(t, user, "")}
	do[state.Job](t, w.s, OpCreateJob, &state.CreateJob{Job: j})
	w.jobs = append(w.jobs, j.Id)
}

func (w *model) putPreference(t *rapid.T) {
	user := anyUser(t)
	enabled := pick(t, true, true, false)
	p := &pb.Preference{Category: pb.Any, Channel: pb.Any, Enabled: &enabled, Settings: &pb.PreferenceSettings{FrequencyCap: testCap}}
	do[state.User](t, w.s, OpPutPreferences, &state.PutPreferences{User: user, Preferences: []*pb.Preference{p}})
	w.optedOut[user] = !enabled
}

func (w *model) cancel(t *rapid.T) {
	ref := &state.JobRef{Job: pick(t, w.jobs...)}
	do[state.Empty](t, w.s, OpMarkCancelled, ref)
	do[state.Empty](t, w.s, OpCancelJob, ref)
	w.stopped[string(ref.Job)] = true
}

func (w *model) receipt(t *rapid.T) {
	kind := pick(t, state.Receipt_ACKNOWLEDGED, state.Receipt_CLICKED, state.Receipt_UNDELIVERED, state.Receipt_ACCEPTED)
	req := &state.Receipt{User: anyUser(t), Id: pick(t, w.jobs...), Channel: pick(t, pb.Webhook, pb.InApp), Type: kind}
	if _, err := messagetest.Do[state.Empty](w.s, OpReceipt, req); err == nil && kind == state.Receipt_ACKNOWLEDGED {
		w.stopped[req.User+string(req.Id)] = true
	}
}

// due returns all work that is due.
func (w *model) due(t *rapid.T) (all []*state.Work) {
	for _, queue := range do[state.Lanes](t, w.s, OpQueues, &state.Empty{}).Lanes {
		all = append(all, do[state.FoundWork](t, w.s, OpFindWork, &state.FindWork{Lane: queue, Until: int64(w.s.Now), Limit: 100}).Work...)
	}
	return all
}

// processDue reads the due work, applies one unrelated event so that the read may be stale, and then processes a random subset.
func (w *model) processDue(t *rapid.T) {
	all := w.due(t)
	pick(t, w.cancel, w.putPreference, w.receipt, w.advanceTime, w.advanceTime, w.advanceTime)(t)

	for _, work := range all {
		if pick(t, true, true, false) {
			w.process(t, work)
		}
	}
}

// process acts as the shard leader for one work item. It treats an in-flight attempt as lost.
func (w *model) process(t *rapid.T, work *state.Work) {
	if j := work.Job; j != nil {
		do[state.FannedOut](t, w.s, OpFanOut, &state.FanOut{Job: j.Id, Plan: j.Plan, Users: []string{"ann", "bob"}})
		do[state.Empty](t, w.s, OpAdvance, &state.Advance{Job: j.Id, Steps: j.Steps})
		return
	}

	n := work.Notifications[0]
	target := &state.Target{User: n.User, Channel: work.Channel}
	for _, member := range work.Notifications {
		target.Notifications = append(target.Notifications, member.Id)
	}

	if d := DeliveryOf(n, work.Channel); d.State == state.State_SENDING {
		do[state.Dropped](t, w.s, OpReport, &state.Report{Target: target, Attempt: d.Attempt, End: &state.End{State: state.State_UNKNOWN}})
		return
	}

	attempt := uint64(len(w.attempts) + 1)
	req := &state.Step{Target: target, Revision: work.User.Revision, Action: &state.Step_Begin{Begin: &state.Begin{Attempt: attempt}}}

	switch {
	case n.ExpiresAt == 0:
		req.Action = &state.Step_Schedule{Schedule: n.Plan.Start}
	case work.Channel == pb.InApp:
		req.Action = &state.Step_Item{Item: &state.InboxEntry{Body: "x"}}
	case pick(t, false, false, false, true):
		req.Action = &state.Step_Postpone{Postpone: &state.Postpone{Parked: "p", Reason: pick(t, ReasonProviderBusy, ReasonProviderDown)}}
	}

	if do[state.Stepped](t, w.s, OpStep, req).Done && (req.GetBegin() != nil || req.GetItem() != nil) {
		w.checkStarted(t, work)
		w.attempts = append(w.attempts, &state.Report{Target: target, Attempt: attempt})
	}
}

// checkStarted fails the test if a delivery that has just started was forbidden or exceeds the cap.
func (w *model) checkStarted(t *rapid.T, work *state.Work) {
	now := int64(w.s.Now)
	user := work.User.Id
	for _, n := range work.Notifications {
		job := string(JobOf(n.Id))
		if w.optedOut[user] || w.stopped[job] || w.stopped[user+job] || now >= n.ExpiresAt {
			t.Fatalf("{%v} was started on %s, although it was opted out, cancelled, acknowledged or expired", n, work.Channel)
		}
	}

	if work.Channel == pb.InApp { // an in-app delivery cannot fail, so it always counts toward the frequency cap
		if w.arrived[user] = append(withinLastDay(w.arrived[user], now), now); len(w.arrived[user]) > testCap {
			t.Fatalf("%s received inbox items at %v, want at most %d in 24 hours", user, w.arrived[user], testCap)
		}
	}
}

// report reports a random outcome for one of the last three attempts, which may already have been reported.
func (w *model) report(t *rapid.T) {
	if len(w.attempts) > 0 {
		req := pick(t, w.attempts[max(0, len(w.attempts)-3):]...)
		req.End, req.RetryAfter = &state.End{State: pick(t, state.State_SENT, state.State_FAILED, state.State_UNKNOWN)}, pick[int64](t, 0, 500)
		if req.End.State == state.State_SENT {
			req.RetryAfter = 0
		}
		do[state.Dropped](t, w.s, OpReport, req)
	}
}

func (w *model) advanceTime(t *rapid.T) {
	w.s.Now += pick[fsm.Time](t, 0, 1, 600, 1000, 1000, ReportTimeoutMillis, Day/2)
	w.s.Sweep()
}

// checkTotals compares the daily totals with the users' notification logs. It returns the number of open deliveries in sum.pending.
func (w *model) checkTotals(t *rapid.T) (sum tally) {
	var got, want state.Totals
	for _, day := range do[state.Days](t, w.s, OpDays, &state.ReadDays{Template: "t"}).Days {
		for _, c := range day.Counts {
			c.Channel = ""
		}
		MergeTotals(&got, day)
	}

	for _, user := range []string{"ann", "bob"} {
		for _, n := range do[state.Log](t, w.s, OpLog, &state.ReadLog{User: user, Limit: 1000}).Notifications {
			for _, d := range n.Deliveries {
				tallyOf(d).addTo(&want, "", "")
				sum.pending += tallyOf(d).pending
			}
		}
	}

	if !proto.Equal(&got, &want) {
		t.Fatalf("the totals are {%v}, but the logs have {%v}", &got, &want)
	}
	return sum
}

func TestRandomCommandsNeverStartForbiddenDeliveriesAndAllFinish(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := &model{s: messagetest.New(t, Type()), stopped: map[string]bool{}, optedOut: map[string]bool{}, arrived: map[string][]int64{}}
		for _, user := range []string{"ann", "bob"} {
			p := &pb.Preference{Category: pb.Any, Channel: pb.Any, Settings: &pb.PreferenceSettings{FrequencyCap: testCap}}
			do[state.User](rt, w.s, OpPutPreferences, &state.PutPreferences{User: user, Preferences: []*pb.Preference{p}})
		}

		w.send(rt)
		for range 30 { // few enough steps that no notification reaches the end of its retention
			pick(rt, w.send, w.send, w.processDue, w.processDue, w.processDue, w.report, w.report, w.receipt, w.resend)(rt)
		}

		// Drain the queues.
		for range 6 {
			w.s.Now += Day
			w.s.Sweep()
			for _, work := range w.due(rt) {
				w.process(rt, work)
			}
		}

		if open := w.checkTotals(rt).pending; open > 0 {
			rt.Fatalf("%d deliveries have no outcome", open)
		}

		// Everything expires eventually, except for the rows of the two users.
		const userRows = 2
		if rows := (messagetest.Cluster{w.s}).Advance(2 * dayTotalsTTL); rows != userRows || w.s.Expiries() != 0 {
			rt.Fatalf("got %d entries in the expiry index, and these rows:\n%s", w.s.Expiries(), w.s.Dump())
		}
	})
}

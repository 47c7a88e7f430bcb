package notifications

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

func TestDigestFallsBackOnlyAfterAllAttemptsAndAsOneMessage(t *testing.T) {
	c := messagetest.NewCluster(t, Type(), 1)
	plan := &state.Plan{Template: "t", Channels: []string{pb.Webhook, pb.InApp}, Priority: 3, First: true, Digest: 1000, Lifetime: Day}
	var ids [][]byte
	for i := range 2 {
		mustDo[state.Job](t, c, OpCreateJob, &state.CreateJob{Job: &state.Job{Id: jobID("ann", i), Plan: plan, User: "ann"}})
		ids = append(ids, notificationID(jobID("ann", i), 0))
	}
	c.Advance(1000)

	step := func(channel string, members [][]byte, req *state.Step) bool {
		req.Target = &state.Target{User: "ann", Notifications: members, Channel: channel}
		return mustDo[state.Stepped](t, c, OpStep, req).Done
	}

	// An outage makes the inbox due for both members. Then the webhook starts for the second one alone, as for half of a large digest.
	step(pb.Webhook, ids, &state.Step{Action: &state.Step_Postpone{Postpone: &state.Postpone{Reason: ReasonProviderDown}}})
	if !step(pb.Webhook, ids[1:], &state.Step{Action: &state.Step_Begin{Begin: &state.Begin{Attempt: 1}}}) {
		t.Fatal("the webhook did not start")
	}

	if step(pb.InApp, ids, &state.Step{Action: &state.Step_Item{Item: &state.InboxEntry{}}}) {
		t.Error("the digest reached the inbox while its second member was in flight")
	}

	// The fallback now waits for a moment. If the attempt fails sooner, the digest must still not be split.
	mustDo[state.Job](t, c, OpCreateJob, &state.CreateJob{Job: &state.Job{Id: jobID("ann", 2), Plan: plan, User: "ann"}})
	ids = append(ids, notificationID(jobID("ann", 2), 0))
	c.Advance(1000)
	step(pb.InApp, ids[:2], &state.Step{Action: &state.Step_Item{Item: &state.InboxEntry{}}})

	target := &state.Target{User: "ann", Notifications: ids[1:], Channel: pb.Webhook}
	step(pb.Webhook, ids[2:], &state.Step{Action: &state.Step_Begin{Begin: &state.Begin{Attempt: 1}}})
	mustDo[state.Dropped](t, c, OpReport, &state.Report{Target: target, Attempt: 1, End: &state.End{State: state.State_UNKNOWN}})
	if !step(pb.InApp, ids[1:], &state.Step{Action: &state.Step_Item{Item: &state.InboxEntry{}}}) {
		t.Error("the members of the failed message are not due together")
	}
}

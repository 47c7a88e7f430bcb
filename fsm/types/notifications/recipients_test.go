package notifications

import (
	"testing"

	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// resend resends a random job, and fails the test if that changes a delivery that was not failed, or is not idempotent.
func (w *model) resend(t *rapid.T) {
	user := anyUser(t)
	log := do[state.Log](t, w.s, OpLog, &state.ReadLog{User: user, Limit: 1000}).Notifications
	if len(log) == 0 {
		return
	}

	before := pick(t, log...)
	req := &state.Resend{Id: pick[uint64](t, 1, 2, 3), Notifications: []*state.Notification{{User: user, Id: before.Id}}}
	do[state.Resent](t, w.s, OpResend, req)

	for _, after := range do[state.Log](t, w.s, OpLog, &state.ReadLog{User: user, Limit: 1000}).Notifications {
		if string(after.Id) != string(before.Id) {
			continue
		}

		for i, d := range before.Deliveries {
			mayChange := (d.State == state.State_FAILED && before.Resend != req.Id) || isNotNeeded(d)
			if after.Deliveries[i].State != d.State && !mayChange {
				t.Fatalf("the resend {%v} has changed {%v} into {%v}", req, before, after)
			}
		}
	}
}

// The checker of the test shard recounts the unread items and the gaps after every command.
func TestRandomInboxEditsKeepCountsExactAndExpire(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := &model{s: messagetest.New(t, Type())}
		ids := []uint64{1}
		for number := range 20 {
			switch pick(rt, "add", "add", "edit", "edit", "read", "wait") {
			case "add":
				plan := &state.Plan{Template: "t", Channels: []string{pb.InApp}, Priority: 3, Lifetime: Day}
				job := do[state.Job](rt, w.s, OpCreateJob, &state.CreateJob{Job: &state.Job{Id: jobID("ann", number), Plan: plan, User: "ann"}})
				target := &state.Target{User: "ann", Channel: pb.InApp, Notifications: [][]byte{notificationID(job.Id, 0)}}
				do[state.Stepped](rt, w.s, OpStep, &state.Step{Target: target, Action: &state.Step_Item{Item: &state.InboxEntry{Body: "x"}}})
				ids = append(ids, do[state.InboxPage](rt, w.s, OpInbox, &state.ReadInbox{User: "ann"}).Head.Last)
			case "edit":
				action := pick(rt, state.EditItems_ARCHIVE, state.EditItems_UNARCHIVE, state.EditItems_DELETE)
				do[state.InboxHead](rt, w.s, OpEditItems, &state.EditItems{User: "ann", Action: action, Ids: []uint64{pick(rt, ids...), pick(rt, ids...)}})
			case "read":
				do[state.InboxHead](rt, w.s, OpMarkRead, &state.MarkRead{User: "ann", UpTo: pick(rt, ids...)})
			case "wait":
				w.s.Now += Retention / 2
				w.s.Sweep()
			}

			unread := do[state.InboxPage](rt, w.s, OpInbox, &state.ReadInbox{User: "ann", Folder: state.ReadInbox_INBOX, OnlyUnread: true, Limit: 100})
			if len(unread.Items) != int(unread.Head.GetUnread()) {
				rt.Fatalf("the filter returns %d items, but the head is {%v}", len(unread.Items), unread.Head)
			}
		}

		if rows := (messagetest.Cluster{w.s}).Advance(2 * dayTotalsTTL); rows != 0 {
			rt.Fatalf("these rows never expire:\n%s", w.s.Dump())
		}
	})
}

package notifications

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func mustDo[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](t *testing.T, c messagetest.Cluster, op uint8, req PQ) P {
	t.Helper()
	slots, _ := SlotsOf(req)
	resp, err := messagetest.Do[R, P](c.ShardAt(slots.First), op, req)
	if err != nil {
		t.Fatalf("operation %d: %v", op, err)
	}
	return resp
}

func TestTotalsCapsAndCancellationsSurviveSplitsAndRestores(t *testing.T) {
	const users = 20
	job := jobID("job", 1)
	cancelled := jobID("job", 2)
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		var runs uint64
		return func(c messagetest.Cluster) {
			for i := range users {
				user := fmt.Sprint("user", i)
				if runs == 0 {
					p := &pb.Preference{Category: pb.Any, Channel: pb.Any, Settings: &pb.PreferenceSettings{FrequencyCap: 2}}
					mustDo[state.User](t, c, OpPutPreferences, &state.PutPreferences{User: user, Preferences: []*pb.Preference{p}})
					messagetest.Do[state.Empty](c.ShardAt(routing.Slot(user)), OpMarkCancelled, &state.JobRef{Job: cancelled})
				}

				plan := &state.Plan{Template: "t", Channels: []string{pb.InApp}, Priority: 3, Lifetime: Day}
				for _, id := range [][]byte{job, cancelled} {
					mustDo[state.FannedOut](t, c, OpFanOut, &state.FanOut{Job: id, Run: runs, Plan: plan, Users: []string{user}})
				}

				if runs > 0 { // send the previous run's delivery, so that a split or restore occurs between its creation and its send
					mustDo[state.Stepped](t, c, OpStep, &state.Step{
						Target:   &state.Target{User: user, Notifications: [][]byte{notificationID(job, runs-1)}, Channel: pb.InApp},
						Revision: mustDo[state.User](t, c, OpUser, &state.UserRef{User: user}).Revision, Action: &state.Step_Item{Item: &state.InboxEntry{}},
					})
				}
			}

			var got state.Totals
			for _, s := range c {
				for _, id := range [][]byte{job, cancelled} {
					part, _ := messagetest.Do[state.Totals](s, OpJobTotals, &state.JobRef{Job: id})
					MergeTotals(&got, part)
				}
			}

			ended := int64(runs) * users
			sent := min(ended, 2*users)

			want := &state.Totals{Recipients: ended + users, Counts: []*state.Tally{{Channel: pb.InApp, Pending: users, Sent: sent, Delivered: sent, Skipped: ended - sent}}}
			if !proto.Equal(&got, want) {
				t.Fatalf("after %d runs: got {%v}, want {%v}", runs, &got, want)
			}

			runs++
		}
	})
}

func TestFanOutSkipsErasedUserUnlessItKnowsTheLatestErasure(t *testing.T) {
	c := messagetest.NewCluster(t, Type(), 1)
	plan := &state.Plan{Template: "t", Channels: []string{pb.InApp}, Priority: 3, Lifetime: Day}
	erase := func() { mustDo[state.Dropped](t, c, OpErase, &state.UserRef{User: "ann"}) }
	fanOut := func(when string, known []uint64, want int) (unknown []uint64) {
		t.Helper()
		result := mustDo[state.FannedOut](t, c, OpFanOut, &state.FanOut{Job: jobID("job", 1), Plan: plan, Users: []string{"ann"}, Erasures: known})
		if got := len(mustDo[state.Log](t, c, OpLog, &state.ReadLog{User: "ann", Limit: 10}).Notifications); got != want {
			t.Fatalf("%s: got %d notifications, want %d", when, got, want)
		}
		return result.Erasures
	}

	c[0].Level = UnlistLevel - 1
	erase()
	fanOut("below the feature level", nil, 1)

	c[0].Level = UnlistLevel
	erase()
	first := fanOut("after an erasure", nil, 0)
	fanOut("with the erasure's id", first, 1)

	erase()
	fanOut("after another erasure in the same millisecond", first, 0)
	c = c.Split().Restore(3)
	fanOut("after a split and a restore", first, 0)

	if rows := c.Advance(2 * dayTotalsTTL); rows != 0 {
		t.Errorf("got %d rows after everything has expired, want 0", rows)
	}
}

// Raft logs and rows must stay readable, so no field may change its number or its type.
func TestStoredFieldNumbersAndTypesAreStable(t *testing.T) {
	messagetest.GoldenFields(t,
		state.File_holdfast_notificationstate_v1_rows_proto, state.File_holdfast_notificationstate_v1_ops_proto, pb.File_holdfast_notifications_v1_template_proto)
}

func TestKeysAndRowsStayTheSame(t *testing.T) {
	c := messagetest.NewCluster(t, Type(), 1)
	plan := &state.Plan{Template: "t", Version: "1", Category: "news", Channels: []string{pb.InApp, pb.Email}, Priority: 3, Digest: 1000, Lifetime: Day}
	mustDo[pb.Template](t, c, OpPutTemplate, &state.PutTemplate{Template: &pb.Template{TemplateId: "t", Version: "1"}})
	mustDo[state.Staged](t, c, OpStageDevice, &state.StageDevice{User: "bob", Device: &state.Device{Id: "d", Address: "token", Claim: 1}})
	mustDo[state.Owner](t, c, OpClaim, &state.Claim{Address: "hash", Owner: &state.Owner{User: "bob", Claim: 1}})
	mustDo[state.Empty](t, c, OpStorePages, &state.StorePages{Job: jobID("job", 2), Pages: []*state.Page{{Users: []string{"bob"}}}})
	mustDo[state.Job](t, c, OpCreateJob, &state.CreateJob{Job: &state.Job{Id: jobID("job", 2), Plan: plan, Audience: &state.Audience{Pages: 1}}})
	mustDo[state.Job](t, c, OpCreateJob, &state.CreateJob{Job: &state.Job{Id: jobID("ann", 1), Plan: plan, User: "ann"}})
	mustDo[state.FannedOut](t, c, OpFanOut, &state.FanOut{Job: jobID("job", 2), Plan: plan, Users: []string{"bob"}})
	mustDo[state.Empty](t, c, OpMarkCancelled, &state.JobRef{Job: jobID("job", 3)})
	c[0].Now += 1000
	target := &state.Target{User: "ann", Notifications: [][]byte{notificationID(jobID("ann", 1), 0)}, Channel: pb.InApp}
	mustDo[state.Stepped](t, c, OpStep, &state.Step{Target: target, Action: &state.Step_Item{Item: &state.InboxEntry{Body: "x"}}})
	fsmtest.GoldenFile(t, "rows.golden", c[0].Dump())
}

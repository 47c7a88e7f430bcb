package queues_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// wantOccurrences leases all tasks in queue f.b and checks their scheduled times, given in minutes since the start of the test.
func (f *flowCluster) wantOccurrences(minutes ...int) {
	f.t.Helper()
	for i, t := range f.leaseAll(f.b, len(minutes)) {
		f.equal("occurrence", t.Occurrence.AsTime(), time.Date(2000, 1, 1, 0, minutes[i], 0, 0, time.UTC))
	}
}

func TestScheduleFiresOnTimeWithoutPolling(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		f.ok(f.PutSchedule(f.t.Context(), &pb.PutScheduleRequest{Name: f.a, Cron: "10 * * * *", Queue: f.b, Payload: []byte("p")}))
		queriesBefore := f.QueryCount.Load()
		time.Sleep(8 * time.Minute)
		f.equal("queries while idle", f.QueryCount.Load()-queriesBefore, 0)
		f.ShardForKey(f.a).FailNext(servetest.ResponseLost)
		time.Sleep(3 * time.Minute)

		got := f.leaseAll(f.b, 1)[0]
		f.equal("task", []string{got.Schedule, got.Type, string(got.Payload)}, []string{f.a, f.a, "p"})
		f.equal("created", got.CreatedAt.AsTime(), got.Occurrence.AsTime())
	})
}

func TestScheduleContinuesAfterRunIsDeadLettered(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		f.ok(f.PutSchedule(f.t.Context(), &pb.PutScheduleRequest{Name: "sync", Cron: "* * * * *", Task: &pb.NewTask{Queue: f.b, UniqueKey: "sync", MaxAttempts: new(uint32(1))}}))
		time.Sleep(2 * time.Minute) // the second run is skipped, because the first still holds the unique key
		first := f.leaseAll(f.b, 1)[0]
		f.failPermanently(first)
		time.Sleep(time.Minute)
		f.wantOccurrences(3)
		f.equal("first run", f.get(first.TaskId).State, "dead")
	})
}

func TestScheduleCatchesUpOnLatestMissedRuns(t *testing.T) {
	for catchUp, want := range [][]int{{}, {9}, {6, 9}} {
		withFlowCluster(t, func(f *flowCluster) {
			f.ok(f.PutSchedule(f.t.Context(), &pb.PutScheduleRequest{Name: f.a, Cron: "*/3 * * * *", Queue: f.b, CatchUp: new(uint32(catchUp))}))
			f.ShardForKey(f.a).Leaderless.Store(true)
			time.Sleep(10 * time.Minute)
			f.ShardForKey(f.a).Leaderless.Store(false)
			time.Sleep(time.Minute)
			f.wantOccurrences(want...)
			time.Sleep(time.Minute)
			f.wantOccurrences(12)
		})
	}
}

func TestPausedAndDeletedSchedulesEnqueueNothing(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		ctx := f.t.Context()
		ref := &pb.ScheduleRequest{Name: f.a}
		f.ok(f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "@daily", Queue: f.b}))
		f.ok(f.PauseSchedule(ctx, ref))
		f.ok(f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "* * * * *", Queue: f.b}))
		time.Sleep(2 * time.Minute)
		f.ok(f.ResumeSchedule(ctx, ref))
		time.Sleep(time.Minute)
		f.ok(f.DeleteSchedule(ctx, ref))
		time.Sleep(2 * time.Minute)
		f.wantOccurrences(3)
	})
}

func TestRegisteringScheduleAgainKeepsItsNextTime(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		for range 4 {
			f.ok(f.PutSchedule(f.t.Context(), &pb.PutScheduleRequest{Name: f.a, Cron: "@every 90s", Queue: f.b}))
			time.Sleep(time.Minute)
		}
		f.leaseAll(f.b, 2)
	})
}

func TestSchedulesAreListedByName(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		for _, name := range []string{"shop%2Fc", "other", "shop%2Fa", "shop%2Fb"} {
			status, s := f.REST("PUT", "/api/v1/schedules/"+name, `{"cron": "@daily", "payload": {"n": 1}}`)
			f.equal("status", status, http.StatusOK)
			f.wantContains(s["task"], "payload:map[n:1]")
		}

		req := &pb.ListSchedulesRequest{Prefix: "shop/", PageSize: 2}
		for _, want := range []string{"[shop/a shop/b]", "[shop/c]"} {
			page, err := f.ListSchedules(f.t.Context(), req)
			f.ok(page, err)

			var names []string
			for _, s := range page.Schedules {
				names = append(names, s.Name)
			}

			f.equal("page", names, want)
			req.PageToken = page.NextPageToken
		}

		f.equal("last token", req.PageToken, "")
	})
}

func TestPreviewShowsTimesInTheirZone(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		_, got := f.REST("POST", "/api/v1/schedules:preview", `{"cron": "30 2 * * *", "zone": "Europe/Berlin", "after": "2026-10-24T12:00:00+02:00", "next": 2}`)
		f.equal("times", got["times"], "[2026-10-25T02:30:00+02:00 2026-10-26T02:30:00+01:00]")
	})
}

func TestBadSchedulesAreRejected(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		for want, req := range map[string]*pb.PutScheduleRequest{
			"never":      {Cron: "0 0 30 2 *"},
			"Mars":       {Cron: "@daily", Zone: "Mars"},
			"catch_up":   {Cron: "@daily", CatchUp: new(uint32(1001))},
			"run_at":     {Cron: "@daily", Task: &pb.NewTask{RunAt: timestamppb.Now()}},
			"depends_on": {Cron: "@daily", Task: &pb.NewTask{DependsOn: []string{fmt.Sprint(1 << 16)}}},
		} {
			req.Name = "s"
			_, err := f.PutSchedule(f.t.Context(), req)
			f.wantContains(err, want)
		}
	})
}

func TestScheduleCountsSkippedRuns(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		skipped := func(runs, lastMinute int) {
			f.t.Helper()
			s, err := f.GetSchedule(f.t.Context(), &pb.ScheduleRequest{Name: f.a})
			f.ok(s, err)
			f.equal("skipped runs, and the minute of the last", []any{s.SkippedRuns, s.LastSkippedAt.AsTime().Minute()}, []int{runs, lastMinute})
		}

		f.ok(f.PutSchedule(f.t.Context(), &pb.PutScheduleRequest{Name: f.a, Cron: "*/3 * * * *", CatchUp: new(uint32), Task: &pb.NewTask{Queue: f.b, UniqueKey: "k"}}))
		time.Sleep(10 * time.Minute)
		skipped(2, 9)
		f.ShardForKey(f.a).Leaderless.Store(true)
		time.Sleep(6 * time.Minute)
		f.ShardForKey(f.a).Leaderless.Store(false)
		time.Sleep(time.Minute)
		skipped(4, 15)
	})
}

func TestUniqueWindowEqualToIntervalDropsNoRun(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		f.ok(f.PutSchedule(f.t.Context(), &pb.PutScheduleRequest{Name: f.a, Cron: "* * * * *", Task: &pb.NewTask{Queue: f.b, UniqueKey: "k", UniqueWindow: 60}}))
		f.ShardForKey(f.b).FailNext(servetest.Rejected) // the first run arrives late
		time.Sleep(10 * time.Second)

		for range 3 {
			time.Sleep(time.Minute)
			f.complete(f.leaseAll(f.b, 1)[0], "")
		}
	})
}

func TestChangingScheduleQueueWarnsOrFailsWithKeepQueue(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		ctx := serve.WithWarnings(f.t.Context())
		f.ok(f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "@daily", Queue: f.b, KeepQueue: true}))
		_, err := f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "@daily", Queue: f.c, KeepQueue: true})
		f.wantContains(err, "exists for another queue")
		ctx = serve.WithWarnings(ctx)
		f.ok(f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "@daily", Queue: f.c}))
		f.wantContains(serve.Warnings(ctx), "gets no more runs")
	})
}

func TestPutRejectsAChangeOfPaused(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		ctx := f.t.Context()
		queueClient := pb.NewQueuesClient(f.Conn)
		expectAccepted := func(stored bool) {
			f.ok(f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "@daily", Queue: f.b, Paused: &stored}))
			_, err := f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "@daily", Queue: f.b, Paused: new(!stored)})
			f.wantContains(err, "pause or resume the schedule")

			f.ok(queueClient.Configure(ctx, &pb.ConfigureRequest{Queue: f.b, Paused: &stored}))
			_, err = queueClient.Configure(ctx, &pb.ConfigureRequest{Queue: f.b, Paused: new(!stored)})
			f.wantContains(err, "pause or resume the queue")
		}

		expectAccepted(false)
		f.ok(f.PauseSchedule(ctx, &pb.ScheduleRequest{Name: f.a}))
		f.ok(queueClient.Pause(ctx, &pb.PauseRequest{Queue: f.b}))
		expectAccepted(true)
	})
}

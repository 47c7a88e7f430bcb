package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/timestamppb"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
	counterspb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

const day = 24 * time.Hour

// reboot cuts the power of all servers, and restarts the given servers with their clocks ahead by the given duration.
func (o *operator) reboot(ahead time.Duration, servers ...*server) {
	for _, s := range o.list() {
		s.powerCut(100)
		s.skew.Store(0)
	}

	for _, s := range servers {
		s.skew.Store(int64(ahead))
		s.start()
	}
}

// checkLimitRefills checks that the policy "api" (2 requests in 2 s) denies a third request, and allows a request again 3 s later.
func (o *operator) checkLimitRefills() {
	o.t.Helper()
	for i := range 6 {
		name := fmt.Sprint("client", i)
		for _, want := range []bool{true, true, false} {
			if d, err := o.check(o.t.Context(), name); err != nil || d.Allowed != want {
				o.t.Fatalf("%s: got %+v, %v; want allowed %v", name, d, err, want)
			}
		}

		time.Sleep(3 * time.Second)
		if d, err := o.check(o.t.Context(), name); err != nil || !d.Allowed {
			o.t.Fatalf("%s after 3 s: got %+v, %v; want it allowed", name, d, err)
		}
	}
}

// Only two nodes are running at first, so comparing their clocks cannot show which one is wrong.
func TestClusterRecoversFromOneSkewedClockAtBoot(t *testing.T) {
	testenv.Slow(t)
	for _, ahead := range []time.Duration{day, -day} {
		operate(t, Options{Nodes: 3, Shards: 4}, func(o *operator) {
			all := o.list()
			login, err := o.sdk.Sessions().Create(o.t.Context(), "alice", &sessions.CreateOptions{AbsoluteTimeout: time.Hour})
			o.must(err)
			time.Sleep(5 * time.Minute) // let the shard time of idle shards fall far behind the real time
			o.reboot(ahead, all[2])

			all[0].start()
			if h := o.awaitIssue("clock_wrong"); h.Healthy {
				t.Errorf("got %v, want it unhealthy", h)
			}

			o.must(o.writeEveryType())
			all[1].start()
			time.Sleep(20 * time.Second)
			all[2].skew.Store(0)
			o.awaitHealthy()

			o.checkLimitRefills()
			if v, err := o.sdk.Sessions().Validate(o.t.Context(), login.Token, nil); err != nil || !v.Valid {
				t.Errorf("a session with a one-hour timeout: got %+v, %v; want it valid", v, err)
			}
		})
	}
}

func TestShardTimeCanBeSetBackAfterAllClocksWereAhead(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 2}, func(o *operator) {
		ctx := o.t.Context()
		q := o.sdk.Queues()
		users := o.sdk.Sessions()
		login := func(ttl time.Duration) sessions.Tokens {
			tokens, err := users.Create(ctx, "alice", &sessions.CreateOptions{AbsoluteTimeout: ttl, IdleTimeout: ttl})
			o.must(err)
			return tokens
		}
		valid := func(tokens sessions.Tokens) bool {
			v, err := users.Validate(ctx, tokens.Token, nil)
			o.must(err)
			return v.Valid
		}
		leaseAll := func(queue string) []*queues.Task {
			tasks, err := q.Lease(ctx, queue, &queues.LeaseOptions{Max: 1000, Duration: 12 * time.Hour})
			o.must(err)
			return tasks
		}
		expired := login(time.Hour)
		nextWeek := time.Now().Add(7 * day).Truncate(time.Second)
		link, err := o.sdk.Links().Create(ctx, "https://example.com/", &links.CreateOptions{ExpiresAt: time.Now().Add(time.Hour)})
		o.must(err)
		o.ok(o.sdk.Counters().Add(ctx, "expired", 1, &counters.AddOptions{TTL: time.Hour}))
		keys := keyspb.NewKeysClient(o.sdk.Conn())
		o.ok(keys.CreateKey(ctx, &keyspb.CreateKeyRequest{Name: "expired", Grants: []string{"read"}, ExpiresAt: timestamppb.New(link.ExpiresAt)}))
		later, err := q.Enqueue(ctx, "later", "", nil, &queues.EnqueueOptions{RunAt: nextWeek})
		o.must(err)
		o.ok(q.PutSchedule(ctx, "often", queues.ScheduleConfig{Cron: "* * * * *", Task: queues.NewTask{Queue: "cron"}}, nil))
		time.Sleep(2 * time.Minute)

		const ahead = 3 * time.Hour
		o.reboot(ahead, o.list()...)
		o.awaitHealthy()
		time.Sleep(3 * time.Minute)
		revoked := login(day)
		alive := login(10 * time.Minute)
		o.ok(users.Revoke(ctx, revoked.SessionID))
		o.ok(q.Enqueue(ctx, "delayed", "", nil, &queues.EnqueueOptions{Delay: 5 * time.Minute}))
		for range 6 { // enough tasks that setting the shard time back takes several steps
			o.ok(q.EnqueueBatch(ctx, "many", make([]queues.NewTask, 500)))
		}
		addIdempotent := func() int64 {
			change, err := counterspb.NewCountersClient(o.sdk.Conn()).Add(metadata.AppendToOutgoingContext(ctx, options.HeaderKey, "once"), &counterspb.AddRequest{Key: "once"})
			o.must(err)
			return change.Value
		}
		addIdempotent()

		o.reboot(0, o.list()...)
		if h := o.awaitIssue("shard_time"); h.Healthy {
			t.Fatalf("got %v, want it unhealthy", h)
		}
		stop := o.keepAdding("during")
		o.await("the reset is accepted", func() bool {
			_, err := o.api.ResetTime(ctx, &pb.ResetTimeRequest{})
			return err == nil
		})
		o.leader(1).kill() // the next leader must finish the time reset
		for _, s := range o.list() {
			s.start()
		}
		o.awaitHealthy()
		if added, got := stop(), o.counter("during"); got != added {
			t.Errorf("%d additions were acknowledged during the reset, but the counter is %d", added, got)
		}

		o.checkLimitRefills()
		if valid(expired) || valid(revoked) || !valid(alive) {
			t.Errorf("valid sessions: expired %v, revoked %v, alive %v", valid(expired), valid(revoked), valid(alive))
		}
		if l, err := o.sdk.Links().Get(ctx, link.ShortCode, nil); err != nil || !l.Expired || o.counter("expired") != 0 {
			t.Errorf("got the link %v, %v and the counter %d; want both expired", l, err, o.counter("expired"))
		}
		list, err := keys.ListKeys(ctx, &keyspb.ListKeysRequest{})
		o.must(err)
		if !slices.ContainsFunc(list.Keys, func(k *keyspb.Key) bool { return k.Name == "expired" && k.ExpiresAt.AsTime().Before(time.Now()) }) {
			t.Errorf("got the keys %v, want one that has expired", list.Keys)
		}
		if task, err := q.Get(ctx, later); err != nil || !task.RunAt.Equal(nextWeek) {
			t.Errorf("a task from before the jump: got %+v, %v; want it to run at %v", task, err, nextWeek)
		}
		if got := addIdempotent(); got != 1 || len(leaseAll("delayed")) != 0 || len(leaseAll("many")) != 1000 {
			t.Errorf("a retry got %d, want 1; or the wrong tasks are ready", got)
		}
		fired := leaseAll("cron")
		time.Sleep(11 * time.Minute)
		if valid(alive) || len(leaseAll("delayed")) != 1 {
			t.Error("after 11 minutes, the 10-minute session is still valid, or the task delayed by 5 minutes is not ready")
		}
		soon := leaseAll("cron")
		if len(soon) < 10 {
			t.Errorf("a schedule for every minute fired %d times in 11 minutes", len(soon))
		}
		o.checkAudited(ctx, "ResetTime")
		seen := make(map[time.Time]bool)
		for _, task := range append(fired, soon...) {
			if seen[task.Occurrence] {
				t.Errorf("the schedule fired twice for %v", task.Occurrence)
			}
			seen[task.Occurrence] = true
		}
		_, err = o.checkAgreement(ctx)
		o.must(err)
	})
}

// A new leader knows its shard's time only after it has applied the log. Polling fast hits the moment before that in some seeds.
func TestTimeResetRightAfterElectionsIncludesEveryShard(t *testing.T) {
	testenv.Slow(t)
	const shards = 4
	for seed := range uint64(12) {
		operate(t, Options{Nodes: 3, Shards: shards, Seed: seed + 1}, func(o *operator) {
			o.reboot(3*time.Hour, o.list()...)
			o.awaitHealthy()
			o.must(o.writeEveryType())
			o.reboot(0, o.list()...)

			var reset *pb.ResetTimeResponse
			for begin := time.Now(); reset == nil && time.Since(begin) < time.Minute; time.Sleep(time.Millisecond) {
				reset, _ = o.api.ResetTime(o.t.Context(), &pb.ResetTimeRequest{DryRun: true})
			}
			if len(reset.GetShards()) != shards+1 {
				o.t.Errorf("seed %d: got %v, want the catalog and %d shards", seed+1, reset, shards)
			}
		})
	}
}

func (o *operator) counter(key string) int64 {
	c, err := o.sdk.Counters().Get(o.t.Context(), key)
	o.must(err)
	return c.Value
}

// keepAdding increments a counter in the background until stop is called. stop returns the number of successful increments.
func (o *operator) keepAdding(key string) (stop func() int64) {
	stopped := make(chan struct{})
	total := make(chan int64)
	go func() {
		for added := int64(0); ; added++ {
			select {
			case <-stopped:
				total <- added
				return
			case <-o.t.Context().Done(): // the test has failed; a leaked goroutine would bury its message under a panic
				return
			case <-time.After(time.Millisecond):
			}

			if _, err := o.sdk.Counters().Add(o.t.Context(), key, 1, nil); errors.Is(err, client.ErrUnavailable) {
				added-- // ErrUnavailable guarantees that the increment was not applied
			} else if err != nil {
				o.t.Error(err)
			}
		}
	}()

	return func() int64 {
		close(stopped)
		return <-total
	}
}

func (o *operator) checkAudited(ctx context.Context, operation string) {
	for record, err := range o.sdk.Audit().List(ctx, nil) {
		if o.must(err); record.Operation == operation && record.Outcome == "OK" {
			return
		}
	}
	o.t.Errorf("the audit log has no record of %s", operation)
}

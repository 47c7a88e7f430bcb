package holdfasttest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/admin/keys"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/suggest"
)

func TestLocalFlagsFollowAdvance(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	shop := cluster.Client().Flags().Set("shop", nil)
	ann := flags.Context{"targetingKey": "ann"}

	cfg := flags.Boolean(false)
	cfg.Rollout = &flags.Rollout{Variant: "on", Steps: []flags.RolloutStep{{At: cluster.Now().Add(day).Truncate(time.Second), Percent: 100}}}
	if err := shop.WaitFor(t.Context(), must(shop.Put(t.Context(), "sale", cfg, nil)).Revision); err != nil {
		t.Fatal(err)
	}

	// Block the watch, so that no heartbeat can bring the new time.
	blocked := make(chan struct{})
	stop := shop.OnUpdate(func(flags.Update) {
		close(blocked)
		<-t.Context().Done()
	})
	must(cluster.Client().Flags().Set("shop", nil).Put(t.Context(), "other", flags.Boolean(true), nil))
	<-blocked
	stop()

	if shop.Bool(t.Context(), "sale", true, ann) {
		t.Error("the flag is on before its rollout")
	}
	cluster.Advance(day)
	if !shop.Bool(t.Context(), "sale", false, ann) {
		t.Error("the flag is off after its rollout")
	}
}

func TestClientDatesSamplesAtAdvancedTime(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	db := cluster.Client().Metrics().Database("default")

	cluster.Advance(2 * day)
	must(db.Push(t.Context(), "up 1", nil))

	cluster.Advance(time.Second)
	if got := must(db.Query(t.Context(), "up", nil)).Series; len(got) != 1 {
		t.Errorf("got %+v, want the sample that was just pushed", got)
	}
}

func TestClientDatesEventsAtAdvancedTime(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	s := cluster.Client().Activity()
	must(s.ConfigureProject(t.Context(), "shop", activity.ProjectConfig{}, nil))
	shop := s.Project("shop")

	cluster.Advance(2 * day)
	if err := shop.Track(t.Context(), activity.Action{UserID: "ann", Event: "Tracked"}); err != nil {
		t.Fatal(err)
	}
	must(shop.Import(t.Context(), activity.FormatSegment, []string{`{"type":"track","userId":"ann","event":"Imported"}`}, nil))

	today := &activity.GetPersonOptions{From: cluster.Now().Add(-time.Hour), To: cluster.Now().Add(time.Hour)}
	if got := must(shop.GetPerson(t.Context(), "ann", today)).Events; len(got) != 2 {
		t.Errorf("got %+v, want both events", got)
	}
}

func TestAdvanceEndsRulesOfAutocomplete(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	s := cluster.Client().Suggest()
	must(s.ConfigureIndex(t.Context(), "shop", suggest.IndexConfig{}, nil))
	shop := s.Index("shop")

	pin := suggest.RuleConfig{Action: suggest.Pin, Text: "sale", Prefix: "s", Until: cluster.Now().Add(day)}
	must(shop.PutRule(t.Context(), "sale", pin))
	if got := must(shop.Complete(t.Context(), "sa", nil)).Suggestions; len(got) != 1 {
		t.Fatalf("got %+v, want the pinned phrase", got)
	}

	cluster.Advance(day)
	if got := must(shop.Complete(t.Context(), "sa", nil)).Suggestions; len(got) != 0 {
		t.Errorf("got %+v after the pin has ended, want nothing", got)
	}
}

func TestAdvanceEmptiesSessionCache(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	s := cluster.Client().Sessions()
	cached := &sessions.ValidateOptions{MaxStale: time.Minute}
	token := must(s.Create(t.Context(), "ann", &sessions.CreateOptions{IdleTimeout: time.Hour})).Token

	must(s.Validate(t.Context(), token, cached))
	cluster.Advance(time.Minute)
	if v := must(s.Validate(t.Context(), token, cached)); !v.Valid || v.Age != 0 {
		t.Errorf("got %+v, want a valid result from the cluster", v)
	}

	cluster.Advance(2 * time.Hour)
	if must(s.Validate(t.Context(), token, cached)).Valid {
		t.Error("the session is valid after its idle timeout")
	}
}

func TestAdvanceReturnsLeasedTokensAndForgetsDenials(t *testing.T) {
	const limit = 100
	cluster := holdfasttest.Start(t, 1)
	l := cluster.Client().Limits()
	must(l.CreatePolicy(t.Context(), "api", limits.PolicyConfig{Limit: limit, Window: 100 * day}))

	// The tokens are back before time moves. The shard would not refund them once their lease has expired. On a busy machine, the
	// lease can expire in real time first, so a slow attempt is repeated with another client.
	var req limits.Request
	for attempt := 1; ; attempt++ {
		req = limits.Request{Client: fmt.Sprint("ann", attempt)}
		if err := l.Assign(t.Context(), "api", []string{req.Client}, nil); err != nil {
			t.Fatal(err)
		}

		began := time.Now()
		must(l.Async(t.Context(), req))
		cluster.Advance(time.Minute)
		took := time.Since(began)

		got := must(l.GetStatus(t.Context(), req)).Limits[0].Remaining
		if got == limit-1 {
			break
		}
		if took < 800*time.Millisecond || attempt == 10 {
			t.Fatalf("%d tokens remain after one request, want %d", got, limit-1)
		}
	}

	must(l.Record(t.Context(), req, limit-1))
	if must(l.Async(t.Context(), req)).Allowed {
		t.Error("a request is allowed beyond the limit")
	}
	cluster.Advance(100 * day)
	if !must(l.Async(t.Context(), req)).Allowed {
		t.Error("a request is denied after the refill")
	}
}

func TestRunningWorkerFollowsAdvance(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	q := cluster.Client().Queues()
	w := q.NewWorker([]string{"mail"}, quiet)
	w.Handle("welcome", func(_ context.Context, task *queues.Task) error {
		if task.Attempt == 1 {
			return errors.New("mailbox full")
		}
		return nil
	})

	stopped := make(chan error)
	go func() { stopped <- w.Run(t.Context()) }()
	t.Cleanup(func() {
		if err := <-stopped; err != nil {
			t.Errorf("Run: %v", err)
		}
	})

	backoff := &queues.Backoff{Initial: new(time.Hour), Jitter: new(0.0)}
	id := must(q.Enqueue(t.Context(), "mail", "welcome", nil, &queues.EnqueueOptions{Delay: day, Backoff: backoff}))
	cluster.Advance(day / 2)
	cluster.RequireEnqueued(t, "mail", "welcome", &holdfasttest.TaskOptions{State: queues.Scheduled})

	cluster.Advance(day / 2)
	for deadline := time.Now().Add(time.Minute); must(q.Get(t.Context(), id)).State != queues.Retrying; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the worker has not made the first attempt")
		}
	}
	cluster.Advance(30 * time.Minute)
	cluster.RequireEnqueued(t, "mail", "welcome", &holdfasttest.TaskOptions{State: queues.Retrying})

	cluster.Advance(30 * time.Minute)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if task := must(q.Await(ctx, id)); task.State != queues.Completed || task.Attempt != 2 {
		t.Errorf("got state %s after attempt %d, want completed after 2", task.State, task.Attempt)
	}
}

func TestAdvanceExpiresFiles(t *testing.T) {
	a := start(t, 1)
	a.call("PUT /spaces/reports", `{}`)
	f := a.Client().Files()
	id := must(f.Space("reports").Upload(t.Context(), strings.NewReader("march"), 5, nil)).ID
	must(f.Update(t.Context(), id, &files.UpdateOptions{ExpiresAt: new(a.Now().Add(day))}))

	a.Advance(day / 2)
	must(f.Get(t.Context(), id))

	a.Advance(day / 2)
	if _, err := f.Get(t.Context(), id); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("Get of an expired file returned %v, want ErrNotFound", err)
	}
}

func TestAdvanceExpiresAPIKeys(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	key := must(cluster.Client().Keys().Create(t.Context(), "shop", []string{"admin"}, &keys.CreateOptions{ExpiresAt: cluster.Now().Add(day)}))
	c := must(client.Dial(t.Context(), client.Config{Addrs: cluster.Addrs(), APIKey: key.Secret}))
	defer c.Close()

	cluster.Advance(day / 2)
	must(c.Counters().Add(t.Context(), "visits", 1, nil))

	cluster.Advance(day / 2)
	if _, err := c.Counters().Add(t.Context(), "visits", 1, nil); !errors.Is(err, client.ErrUnauthenticated) {
		t.Errorf("a call with an expired key returned %v, want ErrUnauthenticated", err)
	}
}

func TestExamplePasses(t *testing.T) {
	t.Run("session", idleSessionEnds)
	t.Run("retry", failedTaskIsRetried)
	t.Run("failover", serviceSurvivesLossOfNode)
}

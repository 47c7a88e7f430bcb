package sim

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/backup"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	linkrows "github.com/holdfastdb/holdfast/fsm/types/links"
	queuerows "github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv"
	restore "github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	stored "github.com/holdfastdb/holdfast/storage/backup"
)

// mustValue unwraps the results of a call: mustValue(f())(t) returns the value of f, or fails the test if f returned an error.
func mustValue[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// shop is a fixture with a cluster and an SDK. Its methods act as a sample application with known data.
type shop struct {
	*Cluster
	sdk *client.Client
	t   *testing.T
}

func withShop(ctx context.Context, t *testing.T, nodes int, shards uint32, test func(shop)) {
	t.Logf("%d nodes, %d shards", nodes, shards)
	c := New(Options{
		Seed: 1, Nodes: nodes, Shards: shards, Types: all.Types(), ThinkTime: 200 * time.Millisecond, TrailingEntries: 4096,
		Logger: slog.New(slog.DiscardHandler),
	})
	defer func() {
		if err, violations := c.Stop(), c.recordedViolations(); err != nil || len(violations) > 0 {
			t.Error(err, violations)
		}
	}()

	mustValue(0, c.Start(ctx))(t)
	time.Sleep(10 * time.Second) // until leadership is balanced
	sdk := mustValue(c.Dial(ctx, "10.0.1.9"))(t)
	defer sdk.Close()
	test(shop{c, sdk, t})
}

// customer holds the IDs and tokens that a user of the shop received before the backup.
type customer struct {
	name, reservation string
	login, loggedOut  sessions.Tokens
	request           limits.Request
}

const (
	customers     = 6
	workflowSteps = 3 // each step has its own queue
)

// populate creates the shop's settings and customers, and returns the customers.
func (s shop) populate(ctx context.Context) (list []customer) {
	t, f, q := s.t, s.sdk.Flags().Set("restored", nil), s.sdk.Queues()
	for _, scope := range []string{"client", "ip"} {
		mustValue(limitspb.NewPoliciesClient(s.sdk.Conn()).CreatePolicy(ctx, &limitspb.CreatePolicyRequest{
			Name: "shop-" + scope, Scope: scope, Algorithm: "sliding_log", RateLimit: 10, TimeWindow: 3600,
		}))(t)
	}

	mustValue(f.Put(ctx, "sale", flags.Boolean(true), nil))(t)
	mustValue(f.StartExperiment(ctx, "sale", "off", []string{"paid"}, nil))(t)
	mustValue(q.PutSchedule(ctx, "report", queues.ScheduleConfig{Cron: "0 12 * * *"}, nil))(t)
	mustValue(q.ConfigureQueue(ctx, "held", queues.QueueConfig{MaxAttempts: new(3)}))(t)
	mustValue(q.PauseQueue(ctx, "held", nil))(t)
	mustValue(q.ConfigureQueue(ctx, "step0", queues.QueueConfig{MaxAttempts: new(3)}))(t)

	for i := range customers {
		c := customer{name: fmt.Sprint("customer", i)}
		c.request = limits.Request{Client: c.name, IP: fmt.Sprint("192.0.2.", i), Weight: 5, Policies: []string{"shop-client", "shop-ip"}}
		c.reservation = mustValue(s.sdk.Limits().Reserve(ctx, c.request, &limits.ReserveOptions{TTL: time.Hour}))(t).ID
		login := &sessions.CreateOptions{Attributes: map[string]any{"cart": i}}
		c.login = mustValue(s.sdk.Sessions().Create(ctx, c.name, login))(t)
		c.loggedOut = mustValue(s.sdk.Sessions().Create(ctx, c.name, login))(t)
		mustValue(s.sdk.Sessions().Logout(ctx, c.loggedOut.Token, nil))(t)
		mustValue(0, s.sdk.Sessions().PutSaved(ctx, sessions.KeyOf(c.name), []byte(c.name), time.Now().Add(time.Hour)))(t)
		mustValue(f.Expose(ctx, "sale", c.name, []string{"on", "off"}[i%2]))(t)
		mustValue(s.sdk.Links().Create(ctx, oldTarget, &links.CreateOptions{Alias: c.name, UserID: c.name}))(t)
		list = append(list, c)
	}

	s.click(ctx, list)
	note := notifications.TemplateConfig{Channels: []notifications.Channel{notifications.InApp}, Content: []notifications.Content{{Body: "Hello"}}}
	mustValue(s.sdk.Notifications().PutTemplate(ctx, "note", note))(t)
	mustValue(s.sdk.Notifications().Send(ctx, "note", []string{list[0].name}, &notifications.SendOptions{At: time.Now().Add(notificationDelay)}))(t)
	return list
}

// notificationDelay is the delay of the scheduled notification. It is long enough that the notification is still pending during the backup.
const notificationDelay = 20 * time.Second

// checkNotificationDelivery checks that a restored cluster delivers an overdue notification only after deliveries are resumed.
func (s shop) checkNotificationDelivery(ctx context.Context, c customer) {
	items := func() int {
		return len(mustValue(client.Collect(s.sdk.Notifications().ListInbox(ctx, c.name, nil)))(s.t))
	}
	time.Sleep(notificationDelay)
	s.expect("items before the resume", items(), 0)
	mustValue(0, restore.ResumeDeliveries(ctx, s.sdk.Conn(), nil))(s.t)
	time.Sleep(3 * time.Second)
	s.expect("items after the resume", items(), 1)
}

const clicksPerLink = 12

// click visits the customers' links with long Referer headers, so that the click data grows enough to be compacted into separate rows.
func (s shop) click(ctx context.Context, list []customer) {
	host := s.net.Host("10.0.1.8")
	browser := &http.Transport{DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }}
	defer browser.CloseIdleConnections()

	for i := range clicksPerLink * len(list) {
		url := fmt.Sprint("http://", s.list()[0].ip, ":", httpPort, "/", list[i/clicksPerLink].name)
		req := mustValue(http.NewRequestWithContext(ctx, http.MethodGet, url, nil))(s.t)
		req.Header.Set("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0")
		req.Header.Set("Referer", fmt.Sprintf("https://r%040d.example/", i))
		resp, err := browser.RoundTrip(req)
		mustValue(0, err)(s.t)
		_ = resp.Body.Close()
	}
}

// startCrossShardWrites starts goroutines that rename a link and submit workflows until ctx is done. Both kinds of write span shards.
func (s shop) startCrossShardWrites(ctx context.Context, working *sync.WaitGroup, c customer) {
	working.Go(func() {
		for i, code := 0, c.name; sleep.For(ctx, time.Millisecond) == nil; i++ {
			if l, err := s.sdk.Links().Update(ctx, code, &links.UpdateOptions{Alias: fmt.Sprint(c.name, "-", i)}); err == nil {
				code = l.ShortCode
			}
		}
	})

	working.Go(func() {
		for i := 0; sleep.For(ctx, 20*time.Millisecond) == nil; i++ {
			id := fmt.Sprint(c.name, "-", i)
			var chain []queues.NewTask
			var earlier []string
			for step := range workflowSteps {
				name := fmt.Sprint("step", step)
				opts := queues.EnqueueOptions{DependsOn: earlier}
				chain = append(chain, queues.NewTask{Name: name, Queue: name, Payload: []byte(id), Options: opts})
				earlier = append(earlier, name)
			}
			_, _ = s.sdk.Queues().SubmitWorkflow(ctx, id, chain) // errors do not matter: the expected workflows are derived from the Raft logs
		}
	})
}

// backUpUnderLoad takes a backup under load and returns the expected contents, computed from the logs at the backup's indexes.
// It retries until the backup has rows in all required tables, including cross-shard messages in flight.
func (s shop) backUpUnderLoad(ctx context.Context, dir string, list []customer) (want contents) {
	l, err := startLoad(ctx, s.Cluster)
	defer func() { _ = l.close() }()

	mustValue(0, err)(s.t)
	var working sync.WaitGroup
	defer working.Wait()

	loadCtx, stopLoad := context.WithCancel(ctx)
	defer stopLoad()

	working.Go(func() { l.run(loadCtx) })
	time.Sleep(5 * time.Second)

	for _, c := range list {
		s.startCrossShardWrites(loadCtx, &working, c)
	}

	for range 10 {
		time.Sleep(200 * time.Millisecond)
		id := mustValue(backup.Create(ctx, s.sdk.Conn(), dir, nil))(s.t).ID
		all := mustValue(stored.List(dir))(s.t)
		shards := all[slices.IndexFunc(all, func(m *stored.Manifest) bool { return m.ID == id })].Shards
		want = s.contentsAt(s.t, func(group uint32) uint64 {
			return shards[slices.IndexFunc(shards, func(s stored.Shard) bool { return s.ID == group })].Index
		})
		if want.emptyRequiredTables() == nil {
			return want
		}
	}

	s.t.Fatalf("the load left the tables %+v empty", want.emptyRequiredTables())
	return nil
}

// expect fails the test unless got and want print the same.
func (s shop) expect(what string, got, want any) {
	s.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		s.t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// verifyCustomer checks that a customer's reservation, sessions, flag exposure and link still work in the restored cluster.
func (s shop) verifyCustomer(ctx context.Context, c customer) {
	t, logins, f := s.t, s.sdk.Sessions(), s.sdk.Flags().Set("restored", nil)
	status := func(policy string) []limits.State {
		return mustValue(s.sdk.Limits().GetStatus(ctx, limits.Request{Client: c.name, IP: c.request.IP, Policies: []string{policy}}))(t).Limits
	}
	used := func() (n []uint32) {
		for _, state := range slices.Concat(status("shop-client"), status("shop-ip")) {
			if strings.HasPrefix(state.PolicyName, "shop-") {
				n = append(n, state.Used)
			}
		}
		return n
	}
	s.expect("reserved tokens", used(), "[5 5]")
	mustValue(limitspb.NewLimitsClient(s.sdk.Conn()).Commit(ctx, &limitspb.CommitRequest{ReservationId: c.reservation, Actual: new(uint32(2))}))(t)
	s.expect("committed tokens", used(), "[2 2]")

	s.expect("a session is valid", mustValue(logins.Validate(ctx, c.login.Token, nil))(t).Valid, true)
	s.expect("an ended session is valid", mustValue(logins.Validate(ctx, c.loggedOut.Token, nil))(t).Valid, false)
	mustValue(logins.Create(ctx, c.name, nil))(t)
	s.expect("sessions", len(mustValue(client.Collect(logins.List(ctx, c.name)))(t)), 2)
	s.expect("saved session", string(mustValue(logins.GetSaved(ctx, c.name))(t).Data), c.name)

	s.expect("flag", f.Bool(ctx, "sale", false, flags.Context{}), true)
	s.expect("a second exposure counts", mustValue(f.Expose(ctx, "sale", c.name, "on"))(t), false)
	s.expect("a conversion counts", mustValue(f.Convert(ctx, "sale", c.name, "paid"))(t), true)

	search := linkspb.NewLinksClient(conn.Of(s.sdk.Conn()).Retrying()).Search // the SDK does not return the total
	page := mustValue(search(ctx, &linkspb.SearchRequest{UserId: c.name}))(t)
	s.expect("links and their total", fmt.Sprint(len(page.Links), page.GetTotal()), "1 1")
	for _, l := range page.Links {
		mustValue(s.sdk.Links().Update(ctx, l.ShortCode, &links.UpdateOptions{Alias: c.name + "-new"}))(t)
		s.expect("clicks", mustValue(s.sdk.Links().GetStats(ctx, c.name+"-new", nil))(t).Clicks, clicksPerLink)
	}
}

// finishWorkflows checks that the restored queues are paused, resumes them, and checks that each step of each restored workflow runs
// exactly once.
func (s shop) finishWorkflows(ctx context.Context, want contents) {
	t, q := s.t, s.sdk.Queues()
	s.expect("tasks before the resume", len(mustValue(q.Lease(ctx, "step0", nil))(t)), 0)
	_, schedules, err := q.ResumeRestored(ctx)
	s.expect("resumed schedules", mustValue(schedules, err)(t), 1)
	s.expect("an older pause stays", mustValue(q.GetQueue(ctx, "held"))(t).Paused, true)

	wantRuns := make(map[string]int)
	for key := range want[table{false, queuerows.TypeID, workflowRows}] {
		wantRuns[key[3:]] = 1
	}

	for step := range workflowSteps {
		runs := make(map[string]int)
		for attempt := 0; len(runs) < len(wantRuns) && attempt < 60; attempt++ {
			time.Sleep(time.Second)
			for _, task := range mustValue(q.Lease(ctx, fmt.Sprint("step", step), &queues.LeaseOptions{Max: 100}))(t) {
				runs[string(task.Payload)]++
				mustValue(q.Complete(ctx, task))(t)
			}
		}
		s.expect(fmt.Sprint("runs of step ", step), runs, wantRuns)
	}
}

// resolveLinks checks that every link in want resolves to its target.
func (s shop) resolveLinks(ctx context.Context, want contents) {
	for _, value := range want[table{false, linkrows.TypeID, 'l'}] {
		var l linkspb.Link
		mustValue(0, l.UnmarshalVT([]byte(value)))(s.t)
		if l.ShortCode != "" { // a row without a short code only points to another link
			s.expect("target of "+l.ShortCode, mustValue(s.sdk.Links().Get(ctx, l.ShortCode, nil))(s.t).LongURL, l.LongUrl)
		}
	}
}

func TestBackupUnderLoadRestoresIntoLargerAndSmallerClusters(t *testing.T) {
	testenv.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Minute)
		defer cancel()

		dir := t.TempDir()
		var list []customer
		var want contents
		withShop(ctx, t, 3, 3, func(s shop) {
			list = s.populate(ctx)
			want = s.backUpUnderLoad(ctx, dir, list)
		})

		want.pause(t)
		b := mustValue(stored.Open(ctx, dir, "", nil))(t)
		defer b.Close()

		restored := func(s shop) {
			mustValue(restore.Run(ctx, s.sdk.Conn(), b, restore.Options{}))(t)
			s.contentsAt(t, s.restoredAt).mustEqual(t, want)
			s.resolveLinks(ctx, want)

			for _, c := range list {
				s.verifyCustomer(ctx, c)
			}

			var results []uint32
			for _, r := range mustValue(s.sdk.Flags().Set("restored", nil).GetExperimentResults(ctx, "sale", nil))(t).Results {
				results = append(results, r.Exposures, r.Conversions)
			}

			s.expect("exposures and conversions", results, slices.Repeat([]int{customers / 2}, 4))
			s.checkNotificationDelivery(ctx, list[0])
			s.finishWorkflows(ctx, want)
			s.contentsAt(t, func(group uint32) uint64 { return uint64(len(s.appliedLog.entries(group))) }) // called only for its checks of row placement and invariants
		}

		withShop(ctx, t, 4, 5, restored)
		withShop(ctx, t, 1, 2, restored)
	})
}

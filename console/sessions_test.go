package console_test

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/structpb"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	section "github.com/holdfastdb/holdfast/console/types/sessions"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/node/process"
)

func TestSuspiciousSessionIsVisibleOnAnyNodeAndRevocable(t *testing.T) {
	runNodes(t, 3, func(t *testing.T, c *site) {
		sessions := sessionspb.NewSessionsClient(c.conn)
		req := &sessionspb.CreateSessionRequest{
			UserId: imageTag, Ip: "192.0.2.7", Device: must(structpb.NewStruct(map[string]any{"os": imageTag, "fingerprint": "private-print"})),
			Attributes: must(structpb.NewStruct(map[string]any{"mail": "private-mail"})),
		}
		s := must(sessions.Create(t.Context(), req))
		validate := func(want string) {
			t.Helper()
			if got := must(sessions.Validate(t.Context(), &sessionspb.ValidateSessionRequest{Token: s.Token, Ip: "203.0.113.9"})).Reason; got != want {
				t.Errorf("got reason %q, want %q", got, want)
			}
		}
		validate("")
		time.Sleep(time.Second)
		c.get("http://"+c.nodes[1].HTTPAddr()+"/console/sessions").status(200).has(s.SessionId, "network changed").lacks("onerror")
		userURL := "session-user?user=" + url.QueryEscape(imageTag)
		sessionURL := "session?id=" + s.SessionId
		c.get(userURL).status(200).has("flagged", "network changed").lacks("<img", "private-").golden("session-user", `ses_[\w-]+`)
		c.get("session-search?suspicious=true").status(200).has(s.SessionId).lacks("<img", "private-", "End all that match")
		c.get(sessionURL+"&reveal=1").has("private-mail", "private-print").lacks("<img")
		c.get("search?q=" + s.SessionId).has(sessionURL)

		viewer := c.as("read")
		tenant := c.as("admin:sessions:acme/*")
		for _, action := range strings.Fields("end step-up clear end-user end-matching policy-save") {
			viewer.post("session-"+action, "id", s.SessionId, "user", imageTag, "type", "web", "_confirmed", "1").status(403)
		}
		viewer.get("session-search").status(200).has("needs the role admin")
		tenant.get("sessions").status(200).lacks(s.SessionId)
		tenant.get(sessionURL).status(404)
		tenant.post("session-step-up", "id", s.SessionId).status(404)
		validate("")

		c.get(sessionURL).lacks("private-").submit("session-clear").has(">active<").submit("session-step-up").has("step-up required")
		validate("step_up_required")
		s = must(sessions.Rotate(t.Context(), &sessionspb.RotateSessionRequest{Token: s.Token, StepUpDone: true}))
		validate("")
		c.get(sessionURL).submit("session-end").has("ended: revoked")
		validate("ended")
		c.post("session-step-up", "id", s.SessionId).status(404)
		must(sessions.Create(t.Context(), req))
		c.get(userURL).submit("session-end-user").lacks("<img").submit("session-end-user").has("Ended 1 session.", "no active session")
	})
}

func TestSessionSweepShowsCountBeforeRevoking(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		for i := range 120 {
			must(sessionspb.NewSessionsClient(c.conn).Create(t.Context(), &sessionspb.CreateSessionRequest{UserId: fmt.Sprint("u", i), Ip: fmt.Sprintf("10.0.%d.1", i%2)}))
		}

		c.get("session-search?ip_range=x").has("neither an address", `value="x"`)
		c.get("session-search?created_before=1h").has("No active session")
		c.get("session-search?ip_range=10.0.1.0/24").has("Next page", "End all that match").lacks("10.0.0.1")
		c.get("session-sweep").submit("session-end-matching").status(400)

		plan := c.get("session-sweep").submit("session-end-matching", "ip_range", "10.0.1.0/24").has("matches 60 sessions.", "session sweep --ip-range=10.0.1.0/24")
		plan.submit("session-end-matching").status(400)
		c.get("session-search").has("120 in total")
		plan.submit("session-end-matching", "_name", "end sessions").has("Ended 60 sessions.")
		c.get("session-search").has("60 in total").lacks("10.0.1.1")
	})
}

// slowScans is a connection on which each sweep call scans only one shard, and exceeds the time limit for one round (one form
// submission) of the sweep.
type slowScans struct{ grpc.ClientConnInterface }

func (c slowScans) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	defer time.Sleep(6 * time.Second)
	return c.ClientConnInterface.Invoke(nearDeadline{ctx}, method, req, resp)
}

// nearDeadline is a context that always reports a deadline one nanosecond away, but never expires.
type nearDeadline struct{ context.Context }

func (nearDeadline) Deadline() (time.Time, bool) { return time.Now().Add(time.Nanosecond), true }

// withSlowScans makes the calls of f go through slowScans.
func withSlowScans[T any](f func(*page.Request) (T, error)) func(*page.Request) (T, error) {
	return func(r *page.Request) (T, error) {
		r.Conn = slowScans{r.Conn}
		return f(r)
	}
}

// withSlowSweep adds the action slow-sweep, which is session-end-matching with slowScans.
func withSlowSweep(cfg *process.Config) {
	actions := section.Section().Actions
	a := actions[slices.IndexFunc(actions, func(a page.Action) bool { return a.Path == "session-end-matching" })]
	cfg.Console.Extra = []page.Section{{Actions: []page.Action{{Path: "slow-sweep", Plan: withSlowScans(a.Plan), Do: withSlowScans(a.Do)}}}}
	cfg.Node.Shards = 4
}

func TestSessionSweepKeepsFilterAcrossRounds(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		create := func(ip string) {
			for i := range 20 {
				must(sessionspb.NewSessionsClient(c.conn).Create(t.Context(), &sessionspb.CreateSessionRequest{UserId: fmt.Sprint("u", i), Ip: ip}))
			}
		}

		create("10.0.0.1")
		create("10.0.1.1")
		time.Sleep(5 * time.Second)
		create("10.0.1.2") // too new to match, unless later rounds wrongly recompute the cutoff time

		round := c.post("slow-sweep", "ip_range", "10.0.1.0/24", "created_before", "2s").has("in the first 25% of all sessions, so about").
			submit("slow-sweep", "_name", "end sessions")
		for _, percent := range []string{"25", "50", "75"} {
			round.status(200).has("Not finished.</b> " + percent + "%")
			round.body = strings.ReplaceAll(round.body, "session-end-matching", "slow-sweep")
			round = round.submit("slow-sweep")
		}

		round.status(200).has("Ended 20 sessions.").lacks("Not finished")
		c.get("session-search").has("40 in total").lacks("10.0.1.1")
	}, withSlowSweep)
}

func TestConcurrentSessionPolicyEditsConflict(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		const save = "session-policy-save"
		editor := c.get("session-policy?type=web").status(200)
		editor.submit(save, "idle_timeout", "").status(400)

		saved := editor.submit(save, "idle_timeout", "15m").has("session set-policy web --idle-timeout=15m").submit(save).has("<td>15m<")
		editor.submit(save, "idle_timeout", "20m").status(409)
		saved.submit(save).submit(save).has("<td>30m<") // undo
		c.get("session-policies").golden("session-policies")
	})
}

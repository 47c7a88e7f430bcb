package sessions

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestTravelDetectorDetectsAlternatingNetworks(t *testing.T) {
	type use struct {
		from string
		at   fsm.Time
		want bool
	}

	const home, cafe, train, ipv6Net, otherIPv6Net = "192.0.1.0/24", "192.0.2.0/24", "192.0.3.0/24", "2001:db8:1::/48", "2001:db8:2::/48"
	for name, uses := range map[string][]use{
		"one network":                    {{home, 0, false}, {home, 1, false}, {home, 2, false}},
		"changed network":                {{home, 0, false}, {cafe, 5, false}, {cafe, 6, false}},
		"back within 10 seconds":         {{cafe, 1000, false}, {home, 11_000, true}},
		"back later":                     {{cafe, 1000, false}, {home, 11_001, false}},
		"alternately":                    {{cafe, 1000, false}, {home, 2000, true}, {cafe, 3000, true}, {home, 4000, true}},
		"three networks":                 {{cafe, 1, false}, {train, 2, false}, {home, 3, false}, {train, 4, true}},
		"stayed for 20 seconds":          {{cafe, 1, false}, {cafe, 20_000, false}, {home, 20_001, false}},
		"stayed for long":                {{cafe, 1, false}, {cafe, 50_000, false}, {cafe, 100_000, false}, {cafe, 150_000, false}, {home, 150_001, false}, {cafe, 150_002, true}},
		"forgotten after a minute":       {{cafe, 1, false}, {home, 70_000, false}, {cafe, 70_001, false}, {home, 70_002, true}},
		"out of order":                   {{cafe, 1000, false}, {home, 998, false}, {home, 1000, false}, {cafe, 1001, false}, {home, 1002, true}},
		"IPv4 and IPv6":                  {{ipv6Net, 1, false}, {home, 2, false}, {ipv6Net, 3, false}, {home, 4, false}},
		"IPv6 between two IPv4 networks": {{cafe, 1, false}, {ipv6Net, 2, false}, {cafe, 3, false}, {ipv6Net, 4, false}, {home, 5, true}},
		"two IPv6 networks":              {{ipv6Net, 1, false}, {otherIPv6Net, 2, false}, {ipv6Net, 3, false}},
	} {
		p := travelDetector{tracked: make(map[sessions.Key]networkHistory)}
		for n, u := range uses {
			got := p.observe(sessions.Key{Number: 1}, netip.MustParsePrefix(home), netip.MustParsePrefix(u.from), 1_000_000+u.at)
			if got != u.want {
				t.Errorf("%s, use %d from %s: got %v, want %v", name, n, u.from, got, u.want)
			}
		}
	}
}

// The stored network of a session can change to the other address family while the session is tracked.
func TestTravelDetectorComparesWithinAddressFamily(t *testing.T) {
	p := travelDetector{tracked: make(map[sessions.Key]networkHistory)}
	k, ipv6Net := sessions.Key{Number: 1}, netip.MustParsePrefix("2001:db8::/48")
	for n, u := range []struct{ stored, from netip.Prefix }{{net24(1), net24(2)}, {ipv6Net, ipv6Net}, {ipv6Net, net24(2)}, {net24(2), ipv6Net}, {net24(2), net24(2)}} {
		if p.observe(k, u.stored, u.from, fsm.Time(1_000_000+n)) {
			t.Errorf("use %d: got true, want false", n)
		}
	}

	if !p.observe(k, ipv6Net, net24(1), 1_000_010) {
		t.Error("last use: got false, want true although the stored network has the other family")
	}
}

func TestTravelDetectorRateLimitsReports(t *testing.T) {
	p := travelDetector{tracked: make(map[sessions.Key]networkHistory)}
	k := sessions.Key{Number: 1}
	p.observe(k, net24(1), net24(2), 1000)

	for n, u := range []struct {
		rateLimited bool
		at          fsm.Time
		want        bool
	}{{true, 1000, true}, {true, 2000, false}, {false, 3000, true}, {true, 3000 + reportInterval - 1, false}, {true, 3000 + reportInterval, true}} {
		p.observe(k, net24(1), net24(1+n%2), u.at)
		if got := p.shouldReport(k, u.rateLimited, u.at); got != u.want {
			t.Errorf("report %d: got %v, want %v", n, got, u.want)
		}
	}

	if !p.shouldReport(sessions.Key{Number: 2}, true, 1000) || len(p.tracked) != 1 {
		t.Error("a session that is not tracked must be reported without becoming tracked")
	}
}

func net24(n int) netip.Prefix { return netip.MustParsePrefix(fmt.Sprintf("192.0.%d.0/24", n)) }

func TestTravelDetectorBoundsTrackedSessions(t *testing.T) {
	p := travelDetector{tracked: make(map[sessions.Key]networkHistory)}
	for n := range uint64(maxTracked + 10) {
		p.observe(sessions.Key{Number: n}, net24(1), net24(2), 1_000_000)
	}

	if len(p.tracked) != maxTracked {
		t.Errorf("got %d tracked sessions, want %d", len(p.tracked), maxTracked)
	}

	for _, u := range []struct {
		at   fsm.Time
		want int
	}{{1_000_000 + reportInterval - 1, maxTracked}, {1_000_000 + reportInterval, 0}} {
		p.observe(sessions.Key{Number: 1 << 40}, net24(1), net24(1), u.at)
		if len(p.tracked) != u.want || p.numTracked.Load() != int64(u.want) {
			t.Errorf("after %d ms: got %d tracked sessions, want %d", u.at-1_000_000, len(p.tracked), u.want)
		}
	}

	p.lastPruned = 5_000_000
	p.observe(sessions.Key{}, net24(1), net24(2), 1_000_000)
	if p.lastPruned != 5_000_000 {
		t.Error("a use with an earlier time started a cleanup")
	}
}

func TestTravelDetectorConcurrentUse(t *testing.T) {
	p := travelDetector{tracked: make(map[sessions.Key]networkHistory)}
	var work sync.WaitGroup
	var found atomic.Int64
	for w := range uint64(4) {
		work.Go(func() {
			for n := range 1000 {
				if k := (sessions.Key{Number: w}); p.observe(k, net24(1), net24(1+n%2), fsm.Time(1_000_000+n)) && p.shouldReport(k, n%3 == 0, fsm.Time(1_000_000+n)) {
					found.Add(1)
				}
			}
		})
	}
	work.Wait()

	if found.Load() == 0 || len(p.tracked) != 4 {
		t.Errorf("got %d signals of %d sessions, want some of 4", found.Load(), len(p.tracked))
	}
}

// The session is used from two networks alternately. This must not cause a write for every use.
func TestTwoNetworksSignalTriggersPolicyAction(t *testing.T) {
	ips := []string{"192.0.2.9", "203.0.113.8"}
	for action, want := range map[string]struct {
		reason string
		marks  int
		events []string // expected events, after an initial "changed" event for storing the IPv6 address
	}{
		"ignore": {},
		"flag":   {"", 1, []string{"suspicious two_networks", "changed "}}, "step_up": {"step_up_required", 1, []string{"suspicious two_networks", "changed "}},
		"revoke": {"ended", 1, []string{"suspicious two_networks", "ended suspicious"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "ignore", OnTwoNetworks: action})
			m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip = "192.0.2.7" })
			ctx, cancel := context.WithCancel(servetest.Context(t))
			w := c.follow(ctx, c.ShardForKey("alice").ID)
			w.readUntilPong(1)

			for n, ip := range []string{"192.0.2.8", "203.0.113.9", "2001:db8::1", "203.0.113.9"} {
				if got := c.invalidReason(m.Token, from(ip, nil)); got != "" {
					t.Errorf("%s, slow use %d: got reason %q, want none", action, n, got)
				}
				time.Sleep(time.Second)
			}

			for n := range 4 { // before the signal is written to the shard
				if got := c.invalidReason(m.Token, from(ips[n%2], nil)); got != want.reason {
					t.Errorf("%s, fast use %d: got reason %q, want %q", action, n, got, want.reason)
				}
				time.Sleep(10 * time.Millisecond)
			}

			time.Sleep(time.Second)
			for n := range 40 {
				if got := c.invalidReason(m.Token, from(ips[n%2], nil)); got != want.reason {
					t.Errorf("%s, later use %d: got reason %q, want %q", action, n, got, want.reason)
				}
				time.Sleep(time.Second)
			}

			if marks := c.ShardForKey("alice").CommandCount(sessions.OpMark); marks != want.marks {
				t.Errorf("%s: got %d marks for 44 uses, want %d", action, marks, want.marks)
			}
			if session := c.get(m.SessionId); session.Flagged != (action == "flag" || action == "step_up") || session.StepUpRequired != (action == "step_up") || (action == "revoke" && session.Ended != "suspicious") {
				t.Errorf("%s: got session %v", action, session)
			}

			go func() { w.pings <- &pb.FollowRequest{Ping: 2} }()
			if events, _ := w.readUntilPong(2); !slices.Equal(events, append([]string{"changed "}, want.events...)) {
				t.Errorf("%s: got events %q, want changed and %q", action, events, want.events)
			}

			cancel()
			w.waitCode(t)
			if counted := !strings.Contains(c.metricsText(), `holdfast_sessions_suspicious_total{sign="two_networks"} 0`); counted != (want.marks > 0) {
				t.Errorf("%s: got metric for two_networks: %v, want %v", action, counted, want.marks > 0)
			}
		})
	}
}

// metricsText returns the metrics as text.
func (c *testCluster) metricsText() string {
	w := httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return w.Body.String()
}

// With the default policy, the network change already flags the session. Both signals must still be reported, but their writes must be
// throttled.
func TestTwoNetworksAreReportedDespiteFlag(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip = "192.0.2.7" })
		ctx, cancel := context.WithCancel(servetest.Context(t))
		w := c.follow(ctx, c.ShardForKey("alice").ID)
		w.readUntilPong(1)

		use := func(n int) {
			if got := c.invalidReason(m.Token, from([]string{"203.0.113.9", "192.0.2.7"}[n%2], nil)); got != "" {
				t.Fatalf("use %d: got reason %q, want none", n, got)
			}
			time.Sleep(time.Second)
		}

		use(0)
		use(1)
		go func() { w.pings <- &pb.FollowRequest{Ping: 2} }()
		if events, _ := w.readUntilPong(2); !slices.Equal(events, []string{"suspicious network_changed", "changed ", "suspicious two_networks", "changed "}) {
			t.Errorf("got events %q, want network_changed and two_networks", events)
		}

		cancel()
		w.waitCode(t)

		for n := range 300 {
			use(n)
		}

		if n := c.ShardForKey("alice").CommandCount(sessions.OpMark); n < 4 || n > 12 {
			t.Errorf("got %d marks in five minutes, want 4 to 12", n)
		}
	})
}

// If the session is still used in two places after a step-up, another step-up is required.
func TestTwoNetworksAreReportedAgainAfterStepUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "ignore", OnTwoNetworks: "step_up"})
		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip = "192.0.2.7" })

		token := m.Token
		rejected := 0
		for n := range 100 {
			if c.invalidReason(token, from([]string{"203.0.113.9", "192.0.2.7"}[n%2], nil)) != "" {
				rejected++
			}

			time.Sleep(time.Second)
			if n%20 == 19 {
				next, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: token, StepUpDone: true})
				if err != nil {
					t.Fatal(err)
				}
				token = next.Token
			}
		}

		if n := c.ShardForKey("alice").CommandCount(sessions.OpMark); n != 5 || rejected < 90 {
			t.Errorf("got %d marks and %d rejected uses with 4 step-ups, want 5 and at least 90", n, rejected)
		}
	})
}

// A thief who tries a stolen token from outside its IP or device binding must not get the user's session revoked.
func TestRejectedRequestsAreNotSuspicious(t *testing.T) {
	for want, edit := range map[string]func(*pb.CreateSessionRequest){
		"ip_mismatch": func(req *pb.CreateSessionRequest) { req.Ip, req.IpBinding = "192.0.2.7", "subnet" },
		"device_mismatch": func(req *pb.CreateSessionRequest) {
			req.Ip, req.Device, req.DeviceBinding = "192.0.2.7", fields("id", "a"), true
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnTwoNetworks: "revoke"})
			m := c.login("alice", edit)
			for range 5 {
				if got := c.invalidReason(m.Token, from("203.0.113.9", fields("id", "b"))); got != want {
					t.Errorf("from elsewhere: got reason %q, want %q", got, want)
				}

				time.Sleep(10 * time.Millisecond) // the order of uses with the same time is unknown
				if got := c.invalidReason(m.Token, from("192.0.2.7", fields("id", "a"))); got != "" {
					t.Errorf("from home: got reason %q, want none", got)
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
}

// A phone at the edge of a Wi-Fi network alternates between two networks, so the mobile policy ignores that signal.
func TestMobileSessionsCanSwitchNetworks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Type, req.Ip = "mobile", "192.0.2.7" })
		for n := range 6 {
			if got := c.invalidReason(m.Token, from([]string{"192.0.2.9", "203.0.113.8"}[n%2], nil)); got != "" {
				t.Errorf("use %d: got reason %q, want none", n, got)
			}
			time.Sleep(10 * time.Millisecond)
		}

		time.Sleep(time.Second)
		if session := c.get(m.SessionId); session.Flagged {
			t.Errorf("got session %v, want no flag", session)
		}
	})
}

// If one validation triggers two risk signals, the stronger action applies.
func TestValidateAppliesStrongerOfTwoRiskActions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "revoke", OnTwoNetworks: "flag"})
		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip = "192.0.2.7" })
		for n, want := range []string{"", "ended", "", "ended"} { // before the signal is written to the shard
			if got := c.invalidReason(m.Token, from([]string{"192.0.2.9", "203.0.113.8"}[n%2], nil)); got != want {
				t.Errorf("use %d: got reason %q, want %q", n, got, want)
			}
			time.Sleep(50 * time.Millisecond)
		}
	})
}

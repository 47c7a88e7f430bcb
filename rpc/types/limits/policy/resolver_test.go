package policy_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/catalog/catalogtest"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// fakeCatalog is an in-memory catalog.
type fakeCatalog struct {
	*catalogtest.Shard
	watch func()
	// beforeWatch is called just before a resolver begins to watch the catalog.
	beforeWatch func()
}

func (s *fakeCatalog) CatalogView() kv.View { return s.View() }

func (s *fakeCatalog) WatchCatalog(f func()) (stop func()) {
	if s.beforeWatch != nil {
		s.beforeWatch()
	}
	s.watch = f
	return func() { s.watch = func() {} }
}

func newSource(t testing.TB) *fakeCatalog {
	s := &fakeCatalog{Shard: catalogtest.New(t, catalog.Type()), watch: func() {}}
	s.OpenOnce = true
	s.command(catalog.Call(catalog.OpBootstrap, catalog.Bootstrap{
		ClusterID: "c", Shards: 1, Replicas: 1, Node: catalog.Node{ID: "n", Name: "n", Peer: "n:1", GRPC: "n:2", HTTP: "n:3"},
	}))
	return s
}

// command executes a call, which must succeed, and notifies the resolver.
func (s *fakeCatalog) command(call fsm.Call) []byte {
	s.T.Helper()
	r := s.Do(call)
	if r.Code != fsm.OK {
		s.T.Fatalf("command failed: %v %s", r.Code, r.Body)
	}

	s.watch()
	return r.Body
}

// put creates a policy. By default, it allows 10 tokens per second for each client.
func (s *fakeCatalog) put(name string, change func(p *catalog.Policy)) uint32 {
	s.T.Helper()
	p := catalog.Policy{Name: name, Algorithm: "token_bucket", Rate: 10, Burst: 10, WindowMS: 1000, Active: true, Rollout: 100, Scope: "client", OnUnavailable: "deny"}
	if change != nil {
		change(&p)
	}

	created, err := catalog.Decode[catalog.Policy](s.command(catalog.Call(catalog.OpCreatePolicy, catalog.PolicyEdit{Policy: p, Actor: "test"})))
	if err != nil {
		s.T.Fatalf("decode the policy: %v", err)
	}
	return created.Number
}

func (s *fakeCatalog) assign(a catalog.Assign) {
	s.T.Helper()
	a.Actor = "test"
	s.command(catalog.Call(catalog.OpAssign, a))
}

func resolver(t testing.TB, s *fakeCatalog) *policy.Resolver {
	t.Helper()
	r, err := policy.New(s)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(r.Close)
	return r
}

func atStart() fsm.Time { return catalogtest.Start }

// resolveSummary returns the names and rates of the policies that apply, in order.
func resolveSummary(t testing.TB, r *policy.Resolver, req policy.Request) string {
	t.Helper()
	matches, err := r.Resolve(nil, &req, atStart)
	if err != nil {
		t.Fatal(err)
	}

	var names []string
	for _, m := range matches {
		names = append(names, fmt.Sprintf("%s %d", m.Policy.Name, m.Limit.Rate))
	}
	return strings.Join(names, ", ")
}

func TestResolverSeesChangeWhileStarting(t *testing.T) {
	s := newSource(t)
	s.beforeWatch = func() {
		s.put("p", nil)
		s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
	}

	if got := resolveSummary(t, resolver(t, s), policy.Request{Client: "a"}); got != "p 10" {
		t.Errorf("got %q, want p 10", got)
	}
}

func TestResolve(t *testing.T) {
	const now = catalogtest.Start
	priority := int32(9)

	scope := func(s string) func(*catalog.Policy) { return func(p *catalog.Policy) { p.Scope = s } }
	resource := func(s string) func(*catalog.Policy) { return func(p *catalog.Policy) { p.Resource = s } }
	for name, tt := range map[string]struct {
		setup func(s *fakeCatalog)
		req   policy.Request
		want  string
	}{
		"no policy":    {func(*fakeCatalog) {}, policy.Request{Client: "a"}, ""},
		"not assigned": {func(s *fakeCatalog) { s.put("p", nil) }, policy.Request{Client: "a"}, ""},
		"assigned to every client": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, "p 10"},
		"assigned to another client": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"b", "aa"}})
		}, policy.Request{Client: "a"}, ""},
		"rate of the assignment": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, Rate: 77})
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, "p 77"},
		"higher priority": {func(s *fakeCatalog) {
			s.put("low", nil)
			s.put("high", func(p *catalog.Policy) { p.Priority = 5 })
			s.assign(catalog.Assign{Policy: "low", Clients: []string{"*"}})
			s.assign(catalog.Assign{Policy: "high", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, "high 10"},
		"priority of the assignment": {func(s *fakeCatalog) {
			s.put("low", nil)
			s.put("high", func(p *catalog.Policy) { p.Priority = 5 })
			s.assign(catalog.Assign{Policy: "low", Clients: []string{"a"}, Priority: &priority})
			s.assign(catalog.Assign{Policy: "high", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, "low 10"},
		"both of two alike": {func(s *fakeCatalog) {
			s.put("second", nil)
			s.put("day", nil)
			s.assign(catalog.Assign{Policy: "day", Clients: []string{"*"}})
			s.assign(catalog.Assign{Policy: "second", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, "second 10, day 10"},
		"both of two alike for a prefix": {func(s *fakeCatalog) {
			for _, name := range []string{"second", "day"} {
				s.put(name, resource("/orders/*"))
				s.assign(catalog.Assign{Policy: name, Clients: []string{"*"}})
			}
			s.put("all", nil)
			s.assign(catalog.Assign{Policy: "all", Clients: []string{"*"}})
		}, policy.Request{Client: "a", Resource: "/orders/7"}, "second 10, day 10"},
		"two of one priority, without a lower one": {func(s *fakeCatalog) {
			for i, name := range []string{"low", "second", "day"} {
				s.put(name, func(p *catalog.Policy) { p.Priority = min(int32(i), 1) })
				s.assign(catalog.Assign{Policy: name, Clients: []string{"*"}})
			}
		}, policy.Request{Client: "a"}, "second 10, day 10"},
		"a client's own policy instead of everyone's": {func(s *fakeCatalog) {
			for _, name := range []string{"second", "day", "premium"} {
				s.put(name, nil)
			}
			s.assign(catalog.Assign{Policy: "second", Clients: []string{"*"}})
			s.assign(catalog.Assign{Policy: "day", Clients: []string{"*"}})
			s.assign(catalog.Assign{Policy: "premium", Clients: []string{"a"}})
		}, policy.Request{Client: "a"}, "premium 10"},
		"a client's own rate in one of everyone's policies": {func(s *fakeCatalog) {
			for _, name := range []string{"second", "day"} {
				s.put(name, nil)
				s.assign(catalog.Assign{Policy: name, Clients: []string{"*"}})
			}
			s.assign(catalog.Assign{Policy: "second", Clients: []string{"a"}, Rate: 50})
		}, policy.Request{Client: "a"}, "second 50, day 10"},
		"a client's own assignment to a policy with a priority for everyone": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}, Priority: &priority})
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, Rate: 77})
		}, policy.Request{Client: "a"}, "p 77"},
		"a shadow policy does not replace another one": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.put("trial", func(p *catalog.Policy) { p.Shadow, p.Priority, p.Resource = true, 5, "/orders/*" })
			s.put("own-trial", func(p *catalog.Policy) { p.Shadow, p.Priority, p.Resource = true, 5, "/orders/*" })
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
			s.assign(catalog.Assign{Policy: "trial", Clients: []string{"*"}})
			s.assign(catalog.Assign{Policy: "own-trial", Clients: []string{"a"}})
		}, policy.Request{Client: "a", Resource: "/orders/7"}, "p 10, own-trial 10"},
		"two of a client's own policies": {func(s *fakeCatalog) {
			for _, name := range []string{"second", "day"} {
				s.put(name, nil)
				s.assign(catalog.Assign{Policy: name, Clients: []string{"a"}})
			}
		}, policy.Request{Client: "a"}, "second 10, day 10"},
		"one for each scope": {func(s *fakeCatalog) {
			for _, sc := range []string{"client", "ip", "client+resource"} {
				s.put("by-"+strings.ReplaceAll(sc, "+", "-"), scope(sc))
				s.assign(catalog.Assign{Policy: "by-" + strings.ReplaceAll(sc, "+", "-"), Clients: []string{"*"}})
			}
		}, policy.Request{Client: "a", IP: "1.2.3.4", Resource: "/r"}, "by-client 10, by-ip 10, by-client-resource 10"},
		"request without the scope": {func(s *fakeCatalog) {
			s.put("by-ip", scope("ip"))
			s.assign(catalog.Assign{Policy: "by-ip", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, ""},
		"same resource": {func(s *fakeCatalog) {
			s.put("p", resource("/orders"))
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a", Resource: "/orders"}, "p 10"},
		"another resource": {func(s *fakeCatalog) {
			s.put("p", resource("/orders"))
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a", Resource: "/orders/7"}, ""},
		"prefix of the resource": {func(s *fakeCatalog) {
			s.put("p", resource("/orders/*"))
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a", Resource: "/orders/7"}, "p 10"},
		"other prefix, assigned to the client": {func(s *fakeCatalog) {
			s.put("p", resource("/orders/*"))
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}})
		}, policy.Request{Client: "a", Resource: "/users/7"}, ""},
		"not active": {func(s *fakeCatalog) {
			s.put("p", func(p *catalog.Policy) { p.Active = false })
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, ""},
		"rollout of 0 percent": {func(s *fakeCatalog) {
			s.put("p", func(p *catalog.Policy) { p.Rollout = 0 })
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
		}, policy.Request{Client: "a"}, ""},
		"assignment that has not begun": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, From: now + 1})
		}, policy.Request{Client: "a"}, ""},
		"assignment that has just begun": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, From: now, To: now + 1})
		}, policy.Request{Client: "a"}, "p 10"},
		"assignment that has ended": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, From: now - 5, To: now})
		}, policy.Request{Client: "a"}, ""},
		"by name, without an assignment": {func(s *fakeCatalog) { s.put("p", nil) }, policy.Request{Client: "a", Policies: []string{"p"}}, "p 10"},
		"by id":                          {func(s *fakeCatalog) { s.put("p", nil) }, policy.Request{Client: "a", Policies: []string{"p1"}}, "p 10"},
		"named several times":            {func(s *fakeCatalog) { s.put("p", nil) }, policy.Request{Client: "a", Policies: []string{"p", "p1", "p"}}, "p 10"},
		"by name, with the rate of the assignment": {func(s *fakeCatalog) {
			s.put("p", nil)
			s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, Rate: 3})
		}, policy.Request{Client: "a", Policies: []string{"p"}}, "p 3"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSource(t)
			before := resolver(t, s) // applies the changes incrementally
			tt.setup(s)

			after := resolver(t, s) // loads the final state
			for which, r := range map[string]*policy.Resolver{"before": before, "after": after} {
				if got := resolveSummary(t, r, tt.req); got != tt.want {
					t.Errorf("resolver created %s the changes: got %q, want %q", which, got, tt.want)
				}
			}
		})
	}
}

func TestNextRequestSeesChange(t *testing.T) {
	s := newSource(t)
	r := resolver(t, s)
	req := policy.Request{Client: "a"}

	s.put("p", nil)
	if got := resolveSummary(t, r, req); got != "" {
		t.Fatalf("before the assignment: got %q, want none", got)
	}

	s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}})
	if got := resolveSummary(t, r, req); got != "p 10" {
		t.Errorf("assigned: got %q, want p 10", got)
	}

	s.assign(catalog.Assign{Policy: "p", Clients: []string{"a"}, Rate: 4})
	if got := resolveSummary(t, r, req); got != "p 4" {
		t.Errorf("assigned with a rate: got %q, want p 4", got)
	}

	s.command(catalog.Call(catalog.OpUnassign, catalog.Assign{Policy: "p", Clients: []string{"a"}, Actor: "test"}))
	if got := resolveSummary(t, r, req); got != "" {
		t.Errorf("unassigned: got %q, want none", got)
	}

	s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})
	if got := resolveSummary(t, r, req); got != "p 10" {
		t.Errorf("assigned to every client: got %q, want p 10", got)
	}

	s.command(catalog.Call(catalog.OpDeletePolicy, catalog.PolicyRef{Policy: "p", Actor: "test"}))
	if got := resolveSummary(t, r, req); got != "" {
		t.Errorf("deleted: got %q, want none", got)
	}
}

// If one assignment ends when another begins, exactly one of them must apply at any time.
func TestResolveReadsClockOnce(t *testing.T) {
	s := newSource(t)
	for i, name := range []string{"first", "second"} {
		s.put(name, nil)
		const change = catalogtest.Start + 1
		s.assign([]catalog.Assign{
			{Policy: name, Clients: []string{"a"}, From: change}, // has not begun when it is checked
			{Policy: name, Clients: []string{"a"}, To: change},   // would have ended if the clock was read again
		}[i])
	}

	now := catalogtest.Start
	clockReads := 0
	matches, err := resolver(t, s).Resolve(nil, &policy.Request{Client: "a"}, func() fsm.Time { now++; clockReads++; return now - 1 })
	if err != nil || len(matches) != 1 || clockReads != 1 {
		t.Errorf("got %d limits, error %v, clock read %d times; want 1 limit and 1 read", len(matches), err, clockReads)
	}
}

func TestInvalidPolicyNamesAreRejected(t *testing.T) {
	s := newSource(t)
	s.put("by-ip", func(p *catalog.Policy) { p.Scope = "ip" })

	r := resolver(t, s)
	many := make([]string, limits.MaxLimits+1)
	for name, tt := range map[string]struct {
		req  policy.Request
		code fsm.Code
	}{
		"unknown name":              {policy.Request{Client: "a", Policies: []string{"nope"}}, fsm.NotFound},
		"unknown id":                {policy.Request{Client: "a", Policies: []string{"p9"}}, fsm.NotFound},
		"request without the scope": {policy.Request{Client: "a", Policies: []string{"by-ip"}}, fsm.Invalid},
		"too many policies":         {policy.Request{Client: "a", Policies: many}, fsm.Invalid},
	} {
		_, err := r.Resolve(nil, &tt.req, atStart)
		fsmErr, ok := err.(*fsm.Error) //nolint:errorlint // it is not wrapped
		if !ok || fsmErr.Code != tt.code {
			t.Errorf("%s: got error %v, want %v", name, err, tt.code)
		}
	}
}

func TestLargerRolloutIncludesSmallerOne(t *testing.T) {
	s := newSource(t)
	n := s.put("p", func(p *catalog.Policy) { p.Rollout = 30 })
	s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})

	r := resolver(t, s)
	const clients = 5000
	inRollout := func() map[string]bool {
		set := make(map[string]bool)
		for i := range clients {
			if name := fmt.Sprint("client-", i); resolveSummary(t, r, policy.Request{Client: name}) != "" {
				set[name] = true
			}
		}
		return set
	}

	thirty := inRollout()
	if share := float64(len(thirty)) / clients; share < 0.27 || share > 0.33 {
		t.Errorf("got %.1f %% of the clients, want about 30 %%", 100*share)
	}

	p := *r.Policy(n)
	p.Rollout = 60
	s.command(catalog.Call(catalog.OpUpdatePolicy, catalog.PolicyEdit{Policy: p, Actor: "test"}))

	sixty := inRollout()
	if share := float64(len(sixty)) / clients; share < 0.57 || share > 0.63 {
		t.Errorf("got %.1f %% of the clients, want about 60 %%", 100*share)
	}

	for name := range thirty {
		if !sixty[name] {
			t.Fatalf("%s is in the rollout of 30 %% but not in that of 60 %%", name)
		}
	}
}

func TestRolloutDependsOnlyOnScope(t *testing.T) {
	s := newSource(t)
	s.put("p", func(p *catalog.Policy) { p.Rollout, p.Scope = 50, "ip" })
	s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})

	r := resolver(t, s)
	limited := 0
	for i := range 20 {
		address := fmt.Sprint("192.0.2.", i)
		alone := resolveSummary(t, r, policy.Request{IP: address})
		if alone != "" {
			limited++
		}

		for _, name := range []string{"a", "b", "c", "d", "e"} {
			if got := resolveSummary(t, r, policy.Request{Client: name, APIKey: name, IP: address}); got != alone {
				t.Fatalf("address %s with client %s: got %q, want %q", address, name, got, alone)
			}
		}
	}

	if limited == 0 || limited == 20 {
		t.Errorf("got %d of 20 addresses in the rollout, want about half", limited)
	}
}

func TestParseScope(t *testing.T) {
	for given, want := range map[string]string{
		"client": "client", "resource+client": "client+resource", "region+ip+api_key": "api_key+ip+region",
		"": "", "client+client": "", "user": "", "client,ip": "",
	} {
		got, err := policy.ParseScope(given)
		if got != want || (err == nil) != (want != "") {
			t.Errorf("ParseScope(%q) = %q, %v; want %q", given, got, err, want)
		}
	}
}

// The time per Resolve call must not depend on the number of policies and assignments.
func BenchmarkResolve(b *testing.B) {
	for _, size := range []struct{ policies, assignments int }{{1, 0}, {10_000, 0}, {10_000, 1_000_000}} {
		b.Run(fmt.Sprintf("policies=%d/assignments=%d", size.policies, size.assignments), func(b *testing.B) {
			s := newSource(b)
			for i := range size.policies {
				name := fmt.Sprint("policy-", i)
				s.put(name, func(p *catalog.Policy) { p.Resource = fmt.Sprint("/r/", i) })
				s.assign(catalog.Assign{Policy: name, Clients: []string{"*"}})
			}

			names := make([]string, 0, catalog.MaxAssign)
			for i := 0; i < size.assignments; i += len(names) {
				names = names[:0]
				for len(names) < catalog.MaxAssign {
					names = append(names, fmt.Sprint("client-", i+len(names)))
				}
				s.assign(catalog.Assign{Policy: fmt.Sprint("policy-", i/len(names)%size.policies), Clients: names, Rate: 5})
			}

			r := resolver(b, s)
			var matches []policy.Match
			b.ResetTimer()

			for i := range b.N {
				req := policy.Request{Client: fmt.Sprint("client-", i%10_000), Resource: "/r/0"}
				var err error
				if matches, err = r.Resolve(matches[:0], &req, atStart); err != nil || len(matches) != 1 {
					b.Fatal(matches, err)
				}
			}
		})
	}
}

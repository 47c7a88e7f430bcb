package sdk_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

// remaining returns the remaining quota according to Peek.
func remaining(t *testing.T, c *client.Client, req limits.Request) uint32 {
	t.Helper()
	d, err := c.Limits().Peek(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return d.Remaining
}

// isErrorWith reports whether err matches kind and its message contains reason.
func isErrorWith(err, kind error, reason string) bool {
	return errors.Is(err, kind) && strings.Contains(err.Error(), reason)
}

func TestCheckTakesTokensUntilNoneAreLeft(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(5))
	req.Resource = "/orders"
	d, err := c.Limits().Check(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	if !d.Allowed || d.Remaining != 4 || d.RetryAfter != 0 || d.Policy == "" || d.ReleaseToken != "" || d.Fallback {
		t.Errorf("first Check() = %+v, want allowed with 4 remaining", d)
	}
	if until := time.Until(d.ResetAt); until <= 0 || until > 366*24*time.Hour {
		t.Errorf("ResetAt = %v, want a time within the next year", d.ResetAt)
	}

	if len(d.Limits) != 1 {
		t.Fatalf("Limits = %+v, want one limit", d.Limits)
	}

	if s := d.Limits[0]; s.PolicyID != d.Policy || s.PolicyName != t.Name() || s.Scope != "client" || s.Limit != 5 ||
		s.Remaining != 4 || s.Used != 1 || s.Window < 365*24*time.Hour || s.Denied || s.Shadow || !s.ResetAt.Equal(d.ResetAt) {
		t.Errorf("Limits[0] = %+v, want the test's policy with 1 of 5 used", s)
	}

	req.Weight = 3
	if d, err = c.Limits().Check(t.Context(), req); err != nil || !d.Allowed || d.Remaining != 1 {
		t.Errorf("Check(weight 3) = %+v, %v, want allowed with 1 remaining", d, err)
	}

	// One token is left. A request for two is denied and takes nothing.
	req.Weight = 2
	if d, err = c.Limits().Check(t.Context(), req); err != nil || d.Allowed || d.RetryAfter <= 0 || len(d.Limits) != 1 || !d.Limits[0].Denied {
		t.Errorf("Check(weight 2) = %+v, %v, want denied", d, err)
	}

	req.Weight = 0 // means 1
	if d, err = c.Limits().Check(t.Context(), req); err != nil || !d.Allowed || d.Remaining != 0 {
		t.Errorf("Check(weight 0) = %+v, %v, want allowed with 0 remaining", d, err)
	}
}

func TestBlockedClientIsDeniedByEveryCheck(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(5))
	if _, err := limitspb.NewPoliciesClient(c.Conn()).AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: t.Name(), ClientIds: []string{req.Client}, Blocked: true}); err != nil {
		t.Fatal(err)
	}

	for name, decide := range map[string]func(context.Context, limits.Request) (limits.Decision, error){
		"check": c.Limits().Check, "async": c.Limits().Async, "peek": c.Limits().Peek,
	} {
		d, err := decide(t.Context(), req)
		if err != nil || d.Allowed || d.RetryAfter >= 0 || d.Fallback || len(d.Limits) != 1 || d.Limits[0].Limit != 0 || !d.Limits[0].ResetAt.IsZero() {
			t.Errorf("%s = %+v, %v, want a permanent denial", name, d, err)
		}
	}
}

func TestPeekAndStatusConsumeNoTokens(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(3))
	for range 5 {
		d, err := c.Limits().Peek(t.Context(), req)
		if err != nil || !d.Allowed || d.Remaining != 3 || len(d.Limits) != 1 || d.Limits[0].Used != 0 {
			t.Fatalf("Peek() = %+v, %v, want 3 remaining", d, err)
		}

		status, err := c.Limits().GetStatus(t.Context(), req)
		if err != nil || len(status.Limits) != 1 || status.Limits[0].Remaining != 3 || status.Limits[0].Used != 0 || status.Limits[0].PolicyName != t.Name() {
			t.Fatalf("GetStatus() = %+v, %v, want 3 remaining", status, err)
		}
	}

	if d, err := c.Limits().Check(t.Context(), req); err != nil || d.Remaining != 2 {
		t.Errorf("Check() after Peek and Status = %+v, %v, want 2 remaining", d, err)
	}

	// Peek and Status reflect the token that Check consumed.
	req.Weight = 3
	if d, err := c.Limits().Peek(t.Context(), req); err != nil || d.Allowed || d.RetryAfter <= 0 {
		t.Errorf("Peek(weight 3) = %+v, %v, want denied", d, err)
	}

	if status, err := c.Limits().GetStatus(t.Context(), req); err != nil || len(status.Limits) != 1 || status.Limits[0].Used != 1 {
		t.Errorf("GetStatus() after Check = %+v, %v, want 1 used", status, err)
	}
}

func TestClientWithoutPolicyIsUnlimited(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := limits.Request{Client: "nobody knows me"}
	d, err := c.Limits().Check(t.Context(), req)
	if err != nil || !d.Allowed || d.Remaining != limits.Unlimited || d.Policy != "" || d.Limits != nil {
		t.Errorf("Check() = %+v, %v, want allowed and unlimited", d, err)
	}

	if status, err := c.Limits().GetStatus(t.Context(), req); err != nil || len(status.Limits) != 0 {
		t.Errorf("GetStatus() = %+v, %v, want no limits", status, err)
	}
}

func TestEachScopeHasSeparateCounter(t *testing.T) {
	c, _ := dialCluster(t, 0)
	policies := limitspb.NewPoliciesClient(c.Conn())
	for scope, req := range map[string]limits.Request{
		"api_key": {APIKey: "key-1"}, "ip": {IP: "192.0.2.1"}, "region": {Region: "eu"}, "resource": {Resource: "/only"},
	} {
		t.Run(scope, func(t *testing.T) {
			p := yearlyPolicy(2)
			p.Scope = scope
			createPolicy(t, p)

			// Scopes other than client apply only to clients that are assigned to the policy, so assign all clients.
			if _, err := policies.AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: p.Name, ClientIds: []string{"*"}}); err != nil {
				t.Fatal(err)
			}

			for i := range 2 {
				d, err := c.Limits().Check(t.Context(), req)
				if err != nil || !d.Allowed || d.Remaining != uint32(1-i) || len(d.Limits) != 1 || d.Limits[0].Scope != limits.Scope(scope) {
					t.Errorf("Check() = %+v, %v, want allowed and counted in this scope", d, err)
				}
			}

			if d, err := c.Limits().Check(t.Context(), req); err != nil || d.Allowed {
				t.Errorf("Check() beyond the limit = %+v, %v, want denied", d, err)
			}
		})
	}
}

func TestNamedPoliciesOverrideMatchingPolicies(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(5))
	other := yearlyPolicy(100)
	other.Name = t.Name() + "-other"
	createPolicy(t, other)
	req.Policies = []string{other.Name}
	d, err := c.Limits().Check(t.Context(), req)
	if err != nil || d.Remaining != 99 || len(d.Limits) != 1 || d.Limits[0].PolicyName != other.Name {
		t.Errorf("Check(policy name) = %+v, %v, want 99 remaining", d, err)
	}

	req.Policies = []string{d.Policy}
	if d, err := c.Limits().Async(t.Context(), req); err != nil || d.Remaining != 98 || len(d.Limits) != 1 {
		t.Errorf("Async(policy ID) = %+v, %v, want 98 remaining", d, err)
	}

	if status, err := c.Limits().GetStatus(t.Context(), req); err != nil || len(status.Limits) != 1 || status.Limits[0].Used != 2 {
		t.Errorf("GetStatus() = %+v, %v, want 2 used", status, err)
	}
	if n := remaining(t, c, limits.Request{Client: req.Client}); n != 5 {
		t.Errorf("remaining quota of the policy that was not named = %d, want 5", n)
	}
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	c, _ := dialCluster(t, 0)
	for name, tt := range map[string]struct {
		req         limits.Request
		want        error
		wantMessage string
	}{
		"nothing to limit": {limits.Request{}, client.ErrInvalid, "at least one of client_id"},
		"absurd weight":    {limits.Request{Client: "a", Weight: 4_000_000_000}, client.ErrInvalid, "weight must be"},
		"unknown policy":   {limits.Request{Client: "a", Policies: []string{"no-such-policy"}}, client.ErrNotFound, "no-such-policy"},
	} {
		l := c.Limits()
		_, checkErr := l.Check(t.Context(), tt.req)

		_, peekErr := l.Peek(t.Context(), tt.req)
		_, reserveErr := l.Reserve(t.Context(), tt.req, &limits.ReserveOptions{TTL: time.Minute})
		for method, err := range map[string]error{"check": checkErr, "peek": peekErr, "reserve": reserveErr} {
			if !isErrorWith(err, tt.want, tt.wantMessage) {
				t.Errorf("%s, %s: %v, want %v about %q", name, method, err, tt.want, tt.wantMessage)
			}
		}

		if tt.req.Weight > 0 { // the other methods have no weight
			continue
		}

		_, statusErr := l.GetStatus(t.Context(), tt.req)
		_, resetErr := l.Reset(t.Context(), tt.req)
		for method, err := range map[string]error{"status": statusErr, "reset": resetErr} {
			if !isErrorWith(err, tt.want, tt.wantMessage) {
				t.Errorf("%s, %s: %v, want %v about %q", name, method, err, tt.want, tt.wantMessage)
			}
		}
	}
}

func TestResetRestoresFullQuota(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(2))
	for range 3 {
		if _, err := c.Limits().Check(t.Context(), req); err != nil {
			t.Fatal(err)
		}
	}

	if n, err := c.Limits().Reset(t.Context(), req); err != nil || n != 1 {
		t.Errorf("Reset() = %d, %v, want 1 limit reset", n, err)
	}
	if n := remaining(t, c, req); n != 2 {
		t.Errorf("remaining after Reset = %d, want 2", n)
	}
}

func TestRecordChargesBeyondLimit(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(10))
	if all, err := c.Limits().Record(t.Context(), req, 25); err != nil || len(all) != 1 || all[0].Used != 25 {
		t.Fatalf("record 25: got %+v, %v; want 25 used", all, err)
	}

	if d, err := c.Limits().Check(t.Context(), req); err != nil || d.Allowed {
		t.Errorf("check with 25 tokens used and a limit of 10: got %+v, %v; want it denied", d, err)
	}
	if _, err := c.Limits().Record(t.Context(), req, -20); err != nil {
		t.Fatal(err)
	}
	if n := remaining(t, c, req); n != 5 {
		t.Errorf("remaining after returning 20 of 25 tokens = %d, want 5", n)
	}
	if _, err := c.Limits().Record(t.Context(), req, 0); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("record 0: got %v, want ErrInvalid", err)
	}
}

func TestReservationSettlesAtActualCost(t *testing.T) {
	c, _ := dialCluster(t, 0)
	l := c.Limits()
	req := createPolicy(t, yearlyPolicy(100))
	req.Weight = 40

	reserve := func() *limits.Reservation {
		t.Helper()
		r, err := l.Reserve(t.Context(), req, &limits.ReserveOptions{TTL: time.Hour})
		if err != nil || !r.Allowed || r.ID == "" {
			t.Fatalf("Reserve() = %+v, %v, want allowed with an ID", r, err)
		}
		return r
	}

	wantRemaining := func(what string, n uint32) {
		t.Helper()
		if got := remaining(t, c, limits.Request{Client: req.Client}); got != n {
			t.Errorf("%s: %d left, want %d", what, got, n)
		}
	}

	r := reserve()
	if until := time.Until(r.ExpiresAt); until < 59*time.Minute || until > 61*time.Minute {
		t.Errorf("reservation expires in %v, want about 1h", until)
	}

	wantRemaining("reserved", 60)
	if err := r.Commit(t.Context(), 10); err != nil {
		t.Fatal(err)
	}

	wantRemaining("it cost less", 90)
	if err := r.Commit(t.Context(), 10); !isErrorWith(err, client.ErrNotFound, "no such reservation") {
		t.Errorf("second Commit() = %v, want ErrNotFound", err)
	}

	r = reserve()
	if err := r.Refund(t.Context()); err != nil {
		t.Fatal(err)
	}

	wantRemaining("refunded", 90)
	if err := r.Refund(t.Context()); !isErrorWith(err, client.ErrNotFound, "no such reservation") {
		t.Errorf("second Refund() = %v, want ErrNotFound", err)
	}

	r = reserve()
	if err := r.Commit(t.Context(), 70); err != nil {
		t.Fatal(err)
	}

	wantRemaining("it cost more", 20)
	denied, err := l.Reserve(t.Context(), req, nil)
	if err != nil || denied.Allowed || denied.ID != "" || denied.RetryAfter <= 0 {
		t.Errorf("Reserve() beyond the quota = %+v, %v, want denied", denied, err)
	}

	wantRemaining("denied", 20)
}

func TestExpiredReservationIsRefunded(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(10))
	req.Weight = 6
	began := time.Now()
	r, err := c.Limits().Reserve(t.Context(), req, &limits.ReserveOptions{TTL: time.Second})
	if err != nil || !r.Allowed {
		t.Fatalf("Reserve() = %+v, %v, want allowed", r, err)
	}

	eventually(t, "the refund", func() bool { return remaining(t, c, req) == 10 })
	if took := time.Since(began); took < 900*time.Millisecond {
		t.Errorf("refunded after %v, want at least a second", took)
	}
}

func TestReleaseFreesConcurrencySlot(t *testing.T) {
	c, _ := dialCluster(t, 0)
	l := c.Limits()
	req := createPolicy(t, &limitspb.CreatePolicyRequest{Algorithm: "concurrency", RateLimit: 1, TimeWindow: 600})
	held, err := l.Check(t.Context(), req)
	if err != nil || !held.Allowed || held.ReleaseToken == "" {
		t.Fatalf("Check() = %+v, %v, want allowed with a release token", held, err)
	}

	if d, err := l.Check(t.Context(), req); err != nil || d.Allowed || d.ReleaseToken != "" {
		t.Errorf("Check() while the slot is held = %+v, %v, want denied", d, err)
	}
	if err := l.Release(t.Context(), req, held.ReleaseToken); err != nil {
		t.Fatal(err)
	}

	// Concurrency slots cannot be leased, so Async behaves like Check, and the slot that it acquires can be released too.
	d, err := l.Async(t.Context(), req)
	if err != nil || !d.Allowed || d.ReleaseToken == "" {
		t.Errorf("Async() after Release = %+v, %v, want allowed with a release token", d, err)
	}

	if err := l.Release(t.Context(), req, d.ReleaseToken); err != nil {
		t.Error(err)
	}
	if err := l.Release(t.Context(), req, "nonsense"); !isErrorWith(err, client.ErrInvalid, "the token was not returned") {
		t.Errorf("Release(invalid token) = %v, want ErrInvalid", err)
	}
}

// limitAllClients creates a policy of n tokens that applies to all clients, with one counter per value of scope, such as per IP address.
func limitAllClients(t *testing.T, scope string, n uint32, shadow bool) {
	t.Helper()
	p := yearlyPolicy(n)
	p.Name = strings.ReplaceAll(t.Name()+"/"+scope, "+", "-")
	p.Scope = scope
	p.Shadow = shadow
	p.Resource = t.Name()
	createPolicy(t, p)

	c, _ := dialCluster(t, 0)
	if _, err := limitspb.NewPoliciesClient(c.Conn()).AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: p.Name, ClientIds: []string{"*"}}); err != nil {
		t.Fatal(err)
	}
}

// usedByScope returns the number of used tokens in each scope.
func usedByScope(t *testing.T, c *client.Client, req limits.Request) map[string]uint32 {
	t.Helper()
	status, err := c.Limits().GetStatus(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}

	all := make(map[string]uint32)
	for _, s := range status.Limits {
		all[string(s.Scope)] = s.Used
	}
	return all
}

// multiShardRequests returns requests from eight clients that share an IP address and a region. Eight is enough for some
// per-client counters to be in the same shard as the IP and region counters, and for others to be in a different shard.
func multiShardRequests(t *testing.T) (list []limits.Request) {
	for i := range 8 {
		list = append(list, limits.Request{Client: fmt.Sprintf("%s-%d", t.Name(), i), IP: "192.0.2.7", Region: "eu", Resource: t.Name()})
	}
	return list
}

func TestMultiShardCheckChargesAllLimitsOrNone(t *testing.T) {
	c, _ := dialCluster(t, 0)
	limitAllClients(t, "client", 3, false)
	limitAllClients(t, "ip", 6, false)
	limitAllClients(t, "region", 100, false)

	allowed := make(map[string]int)
	for range 2 {
		for _, req := range multiShardRequests(t) {
			d, err := c.Limits().Check(t.Context(), req)
			if err != nil || len(d.Limits) != 3 {
				t.Fatalf("Check() = %+v, %v, want 3 limits", d, err)
			}
			if d.Allowed {
				allowed[req.Client]++
			}
		}
	}

	for i, req := range multiShardRequests(t) {
		want := 1 // six of the eight clients pass, once each
		if i >= 6 {
			want = 0
		}
		if got := usedByScope(t, c, req); allowed[req.Client] != want || got["client"] != uint32(want) || got["ip"] != 6 || got["region"] != 6 {
			t.Errorf("client %d: allowed %d times with usage %v, want all three limits charged only for allowed checks", i, allowed[req.Client], got)
		}
	}
}

func TestShadowLimitInAnotherShardNeverDenies(t *testing.T) {
	c, _ := dialCluster(t, 0)
	limitAllClients(t, "client", 100, false)
	limitAllClients(t, "ip", 2, true)

	for i, req := range multiShardRequests(t) {
		d, err := c.Limits().Check(t.Context(), req)
		if err != nil || !d.Allowed {
			t.Fatalf("client %d: Check() = %+v, %v, want allowed", i, d, err)
		}

		req.Weight = 5
		r, err := c.Limits().Reserve(t.Context(), req, &limits.ReserveOptions{TTL: time.Minute})
		if err != nil || !r.Allowed {
			t.Fatalf("client %d: Reserve() = %+v, %v, want allowed", i, r, err)
		}

		if err := r.Commit(t.Context(), 2); err != nil {
			t.Fatalf("client %d, commit: %v", i, err)
		}
		if got := usedByScope(t, c, req); got["client"] != 3 || got["ip"] != uint32(min(i+1, 2)) {
			t.Errorf("client %d: usage = %v, want 3 for the client and at most 2 for the shadow limit", i, got)
		}
	}
}

func TestMultiShardReservationSettlesInAllShards(t *testing.T) {
	c, _ := dialCluster(t, 0)
	limitAllClients(t, "client", 100, false)
	limitAllClients(t, "ip", 100, false)
	limitAllClients(t, "region", 100, false)

	for i, req := range multiShardRequests(t) {
		req.Weight = 10
		r, err := c.Limits().Reserve(t.Context(), req, &limits.ReserveOptions{TTL: time.Minute})
		if err != nil || !r.Allowed {
			t.Fatalf("Reserve() = %+v, %v, want allowed", r, err)
		}

		if err := r.Commit(t.Context(), 4); err != nil {
			t.Fatal(err)
		}
		if err := r.Commit(t.Context(), 4); !isErrorWith(err, client.ErrNotFound, "no such reservation") {
			t.Errorf("second Commit() = %v, want ErrNotFound", err)
		}
		if got, all := usedByScope(t, c, req), uint32(4*(i+1)); got["client"] != 4 || got["ip"] != all || got["region"] != all {
			t.Errorf("client %d: usage = %v, want 4 tokens per commit in every scope", i, got)
		}
	}
}

// If no policy applies, Reserve reserves no tokens, so Commit and Refund succeed without any effect.
func TestSettlingReservationWithoutPolicyIsNoop(t *testing.T) {
	c, _ := dialCluster(t, 0)
	reserve := func() *limits.Reservation {
		r, err := c.Limits().Reserve(t.Context(), limits.Request{Client: "nobody limits me"}, &limits.ReserveOptions{TTL: time.Minute})
		if err != nil || !r.Allowed || r.ID != "" || !r.ExpiresAt.IsZero() {
			t.Fatalf("Reserve() = %+v, %v, want allowed without an ID or expiry", r, err)
		}
		return r
	}
	if err := reserve().Commit(t.Context(), 4); err != nil {
		t.Errorf("commit: %v", err)
	}

	if err := reserve().Refund(t.Context()); err != nil {
		t.Errorf("refund: %v", err)
	}
}

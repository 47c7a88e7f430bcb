package sessions

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestSessionPolicies(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	list, err := c.ListPolicies(t.Context(), &pb.ListSessionPoliciesRequest{})
	if err != nil || len(list.Policies) != 3 || list.Policies[0].Type != "web" || list.Policies[0].Revision != 0 || list.Policies[0].OnDeviceChange != "step_up" {
		t.Fatalf("got policies %v, error %v; want the defaults", list, err)
	}

	seconds := 60.0
	sessions := uint32(1)
	first := c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", IdleTimeout: &seconds, MaxSessions: &sessions, IpBinding: "subnet", OnLimit: "evict_oldest"})

	second := c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", AbsoluteTimeout: &seconds, ExpectedRevision: first.Revision})
	if second.Revision != 2 || second.IdleTimeout != 60 || second.AbsoluteTimeout != 60 || second.OnDeviceChange != "step_up" || second.UpdatedAt == nil {
		t.Errorf("got %v, want the omitted fields unchanged", second)
	}

	if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", AbsoluteTimeout: &seconds, ExpectedRevision: first.Revision}); serve.KindOf(err) != serve.Conflict {
		t.Errorf("with an old revision: got error %v, want a conflict", err)
	}

	web := func(req *pb.CreateSessionRequest) { req.Ip = "192.0.2.7" }
	a := c.login("alice", web)
	b := c.login("alice", web)
	if b.Evicted != 1 || c.invalidReason(a.Token) != "ended" || c.invalidReason(b.Token, from("203.0.113.9", nil)) != "ip_mismatch" || c.get(b.SessionId).IdleTimeout != 60 {
		t.Errorf("got session %v, want the limits, timeouts and binding of the policy", c.get(b.SessionId))
	}

	bad := -1.0
	for name, req := range map[string]*pb.PutSessionPolicyRequest{
		"no type": {}, "another type": {Type: "x"}, "idle": {Type: "web", IdleTimeout: &bad}, "absolute": {Type: "web", AbsoluteTimeout: new(float64)},
		"refresh": {Type: "web", RefreshTimeout: &bad}, "binding": {Type: "web", IpBinding: "x"}, "act": {Type: "web", OnBurst: "x"}, "two networks": {Type: "web", OnTwoNetworks: "x"}, "limit": {Type: "web", OnLimit: "x"},
	} {
		if _, err := c.PutPolicy(t.Context(), req); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s: got error %v, want INVALID", name, err)
		}
	}

	if list, err = c.ListPolicies(t.Context(), &pb.ListSessionPoliciesRequest{}); err != nil || list.Policies[0].Revision != 2 || list.Policies[1].Revision != 0 {
		t.Errorf("got policies %v, error %v; want only web changed", list, err)
	}
}

// The node's cached policy lacks the latest change. An update to a different field must not overwrite that change.
func TestConcurrentPolicyChangesAreMerged(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnBurst: "ignore"})
	old := c.sessions.policies.table.Load()
	c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnBurst: "revoke"})

	c.sessions.policies.table.Store(old)
	if m := c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "revoke"}); m.OnBurst != "revoke" || m.OnNetworkChange != "revoke" || m.Revision != 3 {
		t.Errorf("got %v, want both changes", m)
	}

	c.sessions.policies.table.Store(old)
	if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", OnDeviceChange: "flag", ExpectedRevision: 3}); serve.KindOf(err) != serve.Conflict {
		t.Errorf("with a revision that this node does not know: got error %v, want a conflict", err)
	}
}

// Policies that were stored before on_two_networks existed use that setting's default until it is set.
func TestOlderPolicyHasDefaultForTwoNetworks(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	for name, want := range map[string]string{"web": "flag", "mobile": "ignore", "api": "flag"} {
		p := c.sessions.policies.of(kindNamed(name)).SessionPolicy
		if p.OnTwoNetworks != want {
			t.Errorf("%s, default: got %q, want %q", name, p.OnTwoNetworks, want)
		}

		p.OnTwoNetworks = ""
		p.Burst = 7
		if _, err := c.Catalog(t.Context(), catalog.Call(catalog.OpPutSessionPolicy, p)); err != nil {
			t.Fatal(err)
		}

		if p := c.sessions.policies.of(kindNamed(name)); p.Burst != 7 || p.OnTwoNetworks != want || p.onTwoNetworks != actionsByName[want] {
			t.Errorf("%s, older policy: got %+v, want %q", name, p, want)
		}
		if m := c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: name, OnTwoNetworks: "revoke"}); m.OnTwoNetworks != "revoke" || m.Burst != 7 {
			t.Errorf("%s, changed: got %v, want revoke", name, m)
		}
	}
}

package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	pb "github.com/holdfastdb/holdfast/rpc/holdfastpb"
)

func TestListsAreFiltered(t *testing.T) {
	s, n := newPolicies(t)
	for name, algorithm := range map[string]string{"api": "token_bucket", "web": "fixed_window"} {
		if _, err := s.CreatePolicy(t.Context(), &pb.CreatePolicyRequest{Name: name, Algorithm: algorithm, RateLimit: 5, TimeWindow: 60}); err != nil {
			t.Fatal(err)
		}
	}
	for q, want := range map[*pb.ListPoliciesRequest]int{{}: 2, {Contains: "p"}: 1, {Algorithm: "fixed_window"}: 1, {Scope: "ip"}: 0} {
		if r, err := s.ListPolicies(t.Context(), q); err != nil || len(r.Policies) != want {
			t.Errorf("%v: got %v, %v; want %d policies", q, r, err, want)
		}
	}
	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: []string{"ann", "bob"}}))
	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: []string{"bot"}, Blocked: true}))
	for q, want := range map[*pb.ListClientsRequest]int{{}: 3, {Contains: "bo"}: 2, {Blocked: true}: 1, {Unlimited: true}: 0} {
		q.PolicyId = "api"
		if r, err := s.ListClients(t.Context(), q); err != nil || len(r.Clients) != want {
			t.Errorf("%v: got %v, %v; want %d clients", q, r, err, want)
		}
	}
}

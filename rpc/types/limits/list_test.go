package limits

import (
	"fmt"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestListsAreFiltered(t *testing.T) {
	s, n := newPolicies(t)
	for name, algorithm := range map[string]string{"api": "token_bucket", "web": "fixed_window"} {
		if _, err := s.CreatePolicy(servetest.Context(t), &pb.CreatePolicyRequest{Name: name, Algorithm: algorithm, RateLimit: 5, TimeWindow: 60}); err != nil {
			t.Fatal(err)
		}
	}

	for q, want := range map[*pb.ListPoliciesRequest]int{{}: 2, {Contains: "p"}: 1, {Algorithm: "fixed_window"}: 1, {Scope: "ip"}: 0} {
		if r, err := s.ListPolicies(servetest.Context(t), q); err != nil || len(r.Policies) != want {
			t.Errorf("%v: got %v, %v; want %d policies", q, r, err, want)
		}
	}

	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: []string{"ann", "bob"}}))
	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: []string{"bot"}, Blocked: true}))

	for q, want := range map[*pb.ListClientsRequest]int{{}: 3, {Contains: "bo"}: 2, {Blocked: true}: 1, {Unlimited: true}: 0} {
		q.PolicyId = "api"
		if r, err := s.ListClients(servetest.Context(t), q); err != nil || len(r.Clients) != want {
			t.Errorf("%v: got %v, %v; want %d clients", q, r, err, want)
		}
	}
}

func TestPolicyFiltersAreReadLikePolicies(t *testing.T) {
	s, _ := newPolicies(t)
	if _, err := s.CreatePolicy(servetest.Context(t), &pb.CreatePolicyRequest{Name: "api", Scope: "ip+client", RateLimit: 5, TimeWindow: 60}); err != nil {
		t.Fatal(err)
	}

	if r, err := s.ListPolicies(servetest.Context(t), &pb.ListPoliciesRequest{Scope: "ip+client"}); err != nil || len(r.Policies) != 1 {
		t.Errorf("got %v, %v; want the policy", r, err)
	}

	for _, q := range []*pb.ListPoliciesRequest{{Scope: "user"}, {Algorithm: "bucket"}} {
		if r, err := s.ListPolicies(servetest.Context(t), q); err == nil {
			t.Errorf("%v: got %v, want an error", q, r)
		}
	}
}

func TestListsHaveTotals(t *testing.T) {
	s, n := newPolicies(t)
	create(t, s, "web")
	create(t, s, "api")

	var clients []string
	for i := range 101 { // more than a page
		clients = append(clients, fmt.Sprint(i))
	}

	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: clients}))
	n.shard.Do(catalog.Call(catalog.OpPutDomain, catalog.Domain{Name: "d", YAML: "domain: d"}))
	if r, err := s.ListClients(servetest.Context(t), &pb.ListClientsRequest{PolicyId: "api", PageSize: 1}); int(r.GetTotal()) != len(clients) {
		t.Errorf("got %v, %v; want a total of %d", r, err, len(clients))
	}

	if r, err := s.ListPolicies(servetest.Context(t), &pb.ListPoliciesRequest{PageSize: 1}); r.GetTotal() != 2 {
		t.Errorf("got %v, %v; want a total of 2", r, err)
	}
	if r, err := s.ListEnvoy(servetest.Context(t), &pb.ListEnvoyRequest{}); r.GetTotal() != 1 {
		t.Errorf("got %v, %v; want a total of 1", r, err)
	}
}

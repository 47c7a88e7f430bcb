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

	for req, want := range map[*pb.ListPoliciesRequest]int{{}: 2, {Contains: "p"}: 1, {Algorithm: "fixed_window"}: 1, {Scope: "ip"}: 0} {
		if resp, err := s.ListPolicies(servetest.Context(t), req); err != nil || len(resp.Policies) != want {
			t.Errorf("%v: got %v, %v; want %d policies", req, resp, err, want)
		}
	}

	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: []string{"ann", "bob"}}))
	n.shard.Do(catalog.Call(catalog.OpAssign, catalog.Assign{Policy: "api", Clients: []string{"bot"}, Blocked: true}))

	for req, want := range map[*pb.ListClientsRequest]int{{}: 3, {Contains: "bo"}: 2, {Blocked: true}: 1, {Unlimited: true}: 0} {
		req.PolicyId = "api"
		if resp, err := s.ListClients(servetest.Context(t), req); err != nil || len(resp.Clients) != want {
			t.Errorf("%v: got %v, %v; want %d clients", req, resp, err, want)
		}
	}
}

func TestListPoliciesNormalizesAndValidatesFilters(t *testing.T) {
	s, _ := newPolicies(t)
	if _, err := s.CreatePolicy(servetest.Context(t), &pb.CreatePolicyRequest{Name: "api", Scope: "ip+client", RateLimit: 5, TimeWindow: 60}); err != nil {
		t.Fatal(err)
	}

	if resp, err := s.ListPolicies(servetest.Context(t), &pb.ListPoliciesRequest{Scope: "ip+client"}); err != nil || len(resp.Policies) != 1 {
		t.Errorf("got %v, %v; want the policy", resp, err)
	}

	for _, req := range []*pb.ListPoliciesRequest{{Scope: "user"}, {Algorithm: "bucket"}} {
		if resp, err := s.ListPolicies(servetest.Context(t), req); err == nil {
			t.Errorf("%v: got %v, want an error", req, resp)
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
	if resp, err := s.ListClients(servetest.Context(t), &pb.ListClientsRequest{PolicyId: "api", PageSize: 1}); int(resp.GetTotal()) != len(clients) {
		t.Errorf("got %v, %v; want a total of %d", resp, err, len(clients))
	}

	if resp, err := s.ListPolicies(servetest.Context(t), &pb.ListPoliciesRequest{PageSize: 1}); resp.GetTotal() != 2 {
		t.Errorf("got %v, %v; want a total of 2", resp, err)
	}
	if resp, err := s.ListEnvoy(servetest.Context(t), &pb.ListEnvoyRequest{}); resp.GetTotal() != 1 {
		t.Errorf("got %v, %v; want a total of 1", resp, err)
	}
}

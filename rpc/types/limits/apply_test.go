package limits

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// applyAndListChanges applies a request and returns the changes as lines.
func applyAndListChanges(t *testing.T, s *policies, req *pb.ApplyPoliciesRequest) string {
	t.Helper()
	resp, err := s.ApplyPolicies(servetest.Context(t), req)
	if err != nil {
		t.Fatal(err)
	}

	var lines []string
	for _, c := range resp.Changes {
		lines = append(lines, strings.TrimSpace(c.Action+" "+c.Policy+" "+c.Detail))
	}
	return strings.Join(lines, "\n")
}

func spec(name string, rate uint32, clients ...*pb.Assignment) *pb.PolicySpec {
	return &pb.PolicySpec{Name: name, RateLimit: rate, TimeWindow: 60, Clients: clients}
}

func TestApplyMakesOnlyNecessaryChanges(t *testing.T) {
	s, n := newPolicies(t)
	n.shard.OpenOnce = true
	create(t, s, "other")
	if _, err := s.AssignClients(servetest.Context(t), &pb.AssignClientsRequest{PolicyId: "other", ClientIds: []string{"zoe"}}); err != nil {
		t.Fatal(err)
	}

	everyone, alice := &pb.Assignment{ClientId: "*"}, &pb.Assignment{ClientId: "alice", OverrideRateLimit: proto.Uint32(500)}
	rich := &pb.PolicySpec{
		Name: "rich", Algorithm: "fixed_window", RateLimit: 7, Calendar: "day", Scope: "resource+client", Resource: "/a/*", Active: proto.Bool(false),
		RolloutPercent: proto.Uint32(50), Priority: -3, OnUnavailable: "deny", Description: "é", Shadow: true,
	}

	for _, step := range []struct {
		name string
		req  *pb.ApplyPoliciesRequest
		want string
	}{
		{"new policies", &pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 10, everyone, alice), rich}}, "create api\nassign api *\nassign api alice\ncreate rich"},
		{"the same again", &pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 10, everyone, alice), rich}}, ""},
		{
			"another rate and another client",
			&pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 20, everyone, &pb.Assignment{ClientId: "bob"})}},
			"update api rate_limit: 10 → 20, burst_capacity: 10 → 20\nassign api bob",
		},
		{
			"a client's setting that is gone",
			&pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 20, &pb.Assignment{ClientId: "alice"})}},
			"assign api alice",
		},
		{"a policy without clients", &pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 20), spec("other", 5), rich}, Prune: true}, ""},
		{
			"prune", &pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 20, everyone)}, Prune: true},
			"unassign api alice, bob\ndelete other\ndelete rich",
		},
	} {
		step.req.DryRun = true
		for range 2 { // a dry run changes nothing, so the second one reports the same changes
			if got := applyAndListChanges(t, s, step.req); got != step.want {
				t.Errorf("%s, dry run: changes %q, want %q", step.name, got, step.want)
			}
		}

		step.req.DryRun = false
		if got := applyAndListChanges(t, s, step.req); got != step.want {
			t.Errorf("%s: changes %q, want %q", step.name, got, step.want)
		}

		if got := applyAndListChanges(t, s, step.req); got != "" {
			t.Errorf("%s, repeated: got changes %q, want none", step.name, got)
		}
	}

	list, err := s.ListPolicies(servetest.Context(t), &pb.ListPoliciesRequest{})
	if err != nil || len(list.Policies) != 1 || list.Policies[0].RateLimit != 20 {
		t.Errorf("ListPolicies = %v, %v; want one policy with rate 20", list, err)
	}
}

func TestPoliciesCanBeAppliedOverREST(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	const body = `{"policies":[{"name":"api","rate_limit":10,"time_window":1,"clients":[{"client_id":"*"}]}]}`
	for _, want := range []int{2, 0} {
		code, resp := c.REST(http.MethodPost, "/api/v1/policies:apply", body)
		if list, _ := resp["changes"].([]any); code != http.StatusOK || len(list) != want {
			t.Errorf("status %d, %v; want %d changes", code, resp, want)
		}
	}
}

// Clients with the same settings are assigned by one command.
func TestApplyAssignsManyClientsAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // in real time, a slow machine would reach applyTimeBudget
		s, n := newPolicies(t)
		commands := 0
		n.beforeCommand = func() { commands++ }

		var clients []*pb.Assignment
		for i := range 2500 {
			clients = append(clients, &pb.Assignment{ClientId: fmt.Sprint("client-", i), Blocked: i >= 1200})
		}

		applyAndListChanges(t, s, &pb.ApplyPoliciesRequest{Policies: []*pb.PolicySpec{spec("api", 10, clients...)}})
		if commands != 5 { // the policy, 1000 and 200 clients, 1000 and 300 blocked ones
			t.Errorf("got %d commands, want 5", commands)
		}
	})
}

func TestApplyChangesNothingIfAnyPolicyIsInvalid(t *testing.T) {
	s, n := newPolicies(t)
	n.beforeCommand = func() { t.Error("a command was executed") }

	good := spec("good", 10)
	for text, bad := range map[string][]*pb.PolicySpec{
		`policy "bad", number 2 in the list`: {good, spec("bad", 0)},
		`policy "good" is listed twice`:      {good, good},
		`client "a" is listed twice`:         {good, spec("bad", 1, &pb.Assignment{ClientId: "a"}, &pb.Assignment{ClientId: "a"})},
		`client "a": use only one of`:        {good, spec("bad", 1, &pb.Assignment{ClientId: "a", Blocked: true, Unlimited: true})},
		"empty id":                           {good, spec("bad", 1, &pb.Assignment{})},
		"name must have":                     {good, {}},
	} {
		_, err := s.ApplyPolicies(servetest.Context(t), &pb.ApplyPoliciesRequest{Policies: bad})
		if serve.KindOf(err) != serve.Invalid || !strings.Contains(err.Error(), text) {
			t.Errorf("ApplyPolicies error = %v, want INVALID with %q", err, text)
		}
	}
}

// A request stops making changes before its deadline. The next request makes the remaining ones.
func TestIncompleteApplyResumesOnNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, n := newPolicies(t)
		n.beforeCommand = func() { time.Sleep(2 * time.Second) }

		req := &pb.ApplyPoliciesRequest{}
		for i := range 7 {
			req.Policies = append(req.Policies, spec(fmt.Sprint("policy-", i), 10))
		}

		var changesPerRequest []int
		for more := true; more; {
			resp, err := s.ApplyPolicies(servetest.Context(t), req)
			if err != nil {
				t.Fatal(err)
			}
			changesPerRequest = append(changesPerRequest, len(resp.Changes))
			more = resp.Incomplete
		}

		if !slices.Equal(changesPerRequest, []int{3, 3, 1}) {
			t.Errorf("changes per request = %v, want [3 3 1]", changesPerRequest)
		}
	})
}

package limits

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// createYearlyPolicies creates policies that apply to every client, each with a quota for a year.
func createYearlyPolicies(t *testing.T, c *servetest.Cluster, rates ...uint32) (ids []string) {
	t.Helper()
	api := pb.NewPoliciesClient(c.Conn)
	for i, rate := range rates {
		p, err := api.CreatePolicy(t.Context(), &pb.CreatePolicyRequest{
			Name: fmt.Sprint("limit-", i), Algorithm: "fixed_window", RateLimit: rate, Calendar: "year",
		})
		if err != nil {
			t.Fatal(err)
		}

		if _, err := api.AssignClients(t.Context(), &pb.AssignClientsRequest{PolicyId: p.PolicyId, ClientIds: []string{"*"}}); err != nil {
			t.Fatal(err)
		}
		ids = append(ids, p.PolicyId)
	}

	return ids
}

// usageSummary returns a client's usage of each of its limits, as Status reports it.
func usageSummary(t *testing.T, c *servetest.Cluster, client string) string {
	t.Helper()
	resp, err := pb.NewLimitsClient(c.Conn).Status(t.Context(), &pb.LimitStatusRequest{ClientId: client})
	if err != nil {
		t.Fatal(err)
	}

	var list []string
	for _, p := range resp.Policies {
		list = append(list, fmt.Sprintf("%s %d/%d", p.PolicyName, p.CurrentUsage, p.Limit))
	}
	return strings.Join(list, ", ")
}

func TestCheckTakesFromAllPoliciesOrNone(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := createYearlyPolicies(t, c, 10, 3)
	api := pb.NewLimitsClient(c.Conn)
	check := func(weight uint32) *pb.CheckResponse {
		t.Helper()
		req := &pb.CheckRequest{ClientId: "a", Weight: &weight}
		peek, err := api.Peek(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}

		resp, err := api.Check(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		if peek.Allowed != resp.Allowed || peek.PolicyApplied != resp.PolicyApplied || len(peek.Limits) != len(resp.Limits) {
			t.Errorf("Peek returned %v, but Check returned %v", peek, resp)
		}
		return resp
	}
	if resp := check(2); !resp.Allowed || resp.RemainingQuota != 1 || resp.PolicyApplied != ids[1] || len(resp.Limits) != 2 {
		t.Errorf("first check = %v, want allowed with 1 remaining", resp)
	}

	if resp := check(2); resp.Allowed || resp.PolicyApplied != ids[1] || resp.RetryAfter <= 0 {
		t.Errorf("check over one limit = %v, want denied with a retry time", resp)
	}
	if got, want := usageSummary(t, c, "a"), "limit-0 2/10, limit-1 2/3"; got != want {
		t.Errorf("used: %s, want %s", got, want)
	}

	// Both policies deny. The first would allow the check in its next window, but the weight exceeds the second one's capacity.
	if resp := check(9); resp.Allowed || resp.PolicyApplied != ids[1] || resp.RetryAfter != -1 {
		t.Errorf("check over a limit's capacity = %v, want denied with retry_after -1", resp)
	}
	if resp, err := api.Reset(t.Context(), &pb.LimitResetRequest{ClientId: "a"}); err != nil || resp.Reset_ != 2 {
		t.Errorf("Reset = %v, %v; want 2 limits reset", resp, err)
	}
	if got, want := usageSummary(t, c, "a"), "limit-0 0/10, limit-1 0/3"; got != want {
		t.Errorf("used after the reset: %s, want %s", got, want)
	}
}

func TestLeaseTakesFromAllPolicies(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	createYearlyPolicies(t, c, 100, 40)
	lease, err := proto.Marshal(&pb.LeaseRequest{Check: &pb.CheckRequest{ClientId: "a"}, Want: 1000, TtlMs: 1000})
	if err != nil {
		t.Fatal(err)
	}

	resp := c.Frames(&corepb.PackedFrame{
		Client: []byte("0123456789abcdef"), Shard: c.ShardForKey("client:a").ID, Seq: 1,
		Ops: servetest.Packed(&corepb.Op{Type: fsmlimits.TypeID, Method: methodLease, Request: lease}),
	})[0]
	if resp.Error != nil {
		t.Fatal(resp.Error)
	}

	var g pb.LeaseResponse
	if err := proto.Unmarshal(resp.Results[0].Response, &g); err != nil || !g.Leasable || g.Granted != 20 {
		t.Errorf("%v, %v; want half of the smaller quota", &g, err)
	}

	if got, want := usageSummary(t, c, "a"), "limit-0 20/100, limit-1 20/40"; got != want {
		t.Errorf("used: %s, want %s", got, want)
	}
}

func TestExcessLimitsAreRejectedOrIgnored(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()
	policies := pb.NewPoliciesClient(c.Conn)
	createYearlyPolicies(t, c, append([]uint32{1}, slices.Repeat([]uint32{5}, fsmlimits.MaxLimits-1)...)...)
	extra, err := policies.CreatePolicy(t.Context(), &pb.CreatePolicyRequest{Name: "extra", RateLimit: 5, TimeWindow: 60})
	if err != nil {
		t.Fatal(err)
	}
	assign := &pb.AssignClientsRequest{PolicyId: extra.PolicyId, ClientIds: []string{"*"}}
	if _, err := policies.AssignClients(t.Context(), assign); serve.KindOf(err) != serve.Conflict {
		t.Errorf("one limit too many: got %v, want a conflict", err)
	}

	setPriority := func(priority int32) error {
		_, err := policies.UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: extra.PolicyId, Priority: &priority})
		return err
	}
	err1 := setPriority(-1)
	_, err2 := policies.AssignClients(t.Context(), assign)
	if err := setPriority(0); serve.KindOf(err) != serve.Conflict {
		t.Errorf("priority change that results in one limit too many: got %v, want a conflict", err)
	}

	// A policy that is assigned to individual clients can be activated even if that exceeds MaxLimits. Checks then ignore
	// it in favor of the policies for all clients.
	_, err3 := policies.CreatePolicy(t.Context(), &pb.CreatePolicyRequest{Name: "own", RateLimit: 5, TimeWindow: 60, Scope: "ip", Active: new(false)})
	_, err4 := policies.AssignClients(t.Context(), &pb.AssignClientsRequest{PolicyId: "own", ClientIds: []string{"a"}})
	_, err5 := policies.UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: "own", Active: new(true)})
	if err := errors.Join(err1, err2, err3, err4, err5); err != nil {
		t.Fatal(err)
	}
	for _, want := range []bool{true, false} {
		resp, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a", Ip: "192.0.2.1"})
		if err != nil || resp.Allowed != want || len(resp.Limits) != fsmlimits.MaxLimits {
			t.Errorf("got %v, %v; want allowed %v by %d limits", resp, err, want, fsmlimits.MaxLimits)
		}
	}
}

package limits

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func assign(t *testing.T, c *servetest.Cluster, req *pb.AssignClientsRequest) {
	t.Helper()
	if _, err := pb.NewPoliciesClient(c.Conn).AssignClients(t.Context(), req); err != nil {
		t.Fatal(err)
	}
}

// Every kind of request from a blocked client is denied, and consumes no tokens from the client's other policies.
func TestBlockedClientIsDeniedAndTakesNoTokens(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()
	ids := createYearlyPolicies(t, c, 10, 20)
	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[1], ClientIds: []string{"a"}, Blocked: true})
	api := pb.NewLimitsClient(c.Conn)
	req := &pb.CheckRequest{ClientId: "a"}

	responses := make(map[string]*pb.CheckResponse)
	var err error
	if responses["check"], err = api.Check(t.Context(), req); err != nil {
		t.Fatal(err)
	}
	if responses["peek"], err = api.Peek(t.Context(), req); err != nil {
		t.Fatal(err)
	}
	if responses["async"], err = api.Check(t.Context(), &pb.CheckRequest{ClientId: "a", Async: true}); err != nil {
		t.Fatal(err)
	}
	if responses["by name"], err = api.Check(t.Context(), &pb.CheckRequest{ClientId: "a", Policies: ids}); err != nil {
		t.Fatal(err)
	}
	reserved, err := api.Reserve(t.Context(), &pb.ReserveRequest{Check: req})
	if err != nil || reserved.ReservationId != "" {
		t.Fatalf("Reserve = %v, %v; want no reservation id", reserved, err)
	}
	responses["reserve"] = reserved.Check

	frame := func(method uint32, req, resp proto.Message) {
		t.Helper()
		body, err := proto.Marshal(req)
		if err != nil {
			t.Fatal(err)
		}

		f := c.Frames(&corepb.PackedFrame{
			Client: []byte("0123456789abcdef"), Shard: c.ShardForKey("client:a").ID, Seq: uint64(method),
			Ops: servetest.Packed(&corepb.Op{Type: fsmlimits.TypeID, Method: method, Request: body}),
		})[0]
		if f.Error != nil {
			t.Fatal(f.Error)
		}

		if err := proto.Unmarshal(f.Results[0].Response, resp); err != nil {
			t.Fatal(err)
		}
	}

	responses["frame"] = new(pb.CheckResponse)
	frame(methodCheck, req, responses["frame"])

	var lease pb.LeaseResponse
	frame(methodLease, &pb.LeaseRequest{Check: req, Want: 5, TtlMs: 1000}, &lease)
	if lease.Granted != 0 || lease.Leasable || lease.OnUnavailable != pb.OnUnavailable_ON_UNAVAILABLE_DENY {
		t.Errorf("Lease = %v, want no tokens, not leasable, and the fallback DENY", &lease)
	}

	for name, resp := range responses {
		if resp.Allowed || resp.RetryAfter != -1 || resp.PolicyApplied != ids[1] || resp.RemainingQuota != 0 || len(resp.Limits) != 1 || resp.Limits[0].Limit != 0 {
			t.Errorf("%s = %v, want a permanent denial by the blocking policy", name, resp)
		}
	}
	if got, want := usageSummary(t, c, "a"), "limit-0 0/10, limit-1 0/0"; got != want {
		t.Errorf("used: %s, want %s", got, want)
	}

	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[1], ClientIds: []string{"a"}})
	if resp, err := api.Check(t.Context(), req); err != nil || !resp.Allowed {
		t.Errorf("after the client was unblocked: %v, %v", resp, err)
	}
}

func TestBlockedClientGets429WithoutRetryAfter(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := createYearlyPolicies(t, c, 10)
	status, body := c.REST(http.MethodPut, "/api/v1/policies/"+ids[0]+"/clients", `{"client_ids":["a"],"blocked":true}`)
	if status != http.StatusOK {
		t.Fatal(status, body)
	}

	w := httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/api/v1/ratelimit/check?http_status=true", strings.NewReader(`{"client_id":"a"}`)))
	if w.Code != http.StatusTooManyRequests || w.Header().Get("Retry-After") != "" || w.Header().Get("RateLimit") != `"limit-0";r=0` {
		t.Errorf("got status %d and headers %v, want 429 without Retry-After", w.Code, w.Header())
	}
}

func TestUnlimitedClientIsStillLimitedByOtherPolicies(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := createYearlyPolicies(t, c, 10, 20)
	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[0], ClientIds: []string{"a"}, Unlimited: true})
	resp, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a", Weight: proto.Uint32(15)})
	if err != nil || !resp.Allowed || resp.PolicyApplied != ids[1] {
		t.Errorf("Check = %v, %v; want allowed by the second policy", resp, err)
	}

	if got, want := usageSummary(t, c, "a"), "limit-1 15/20"; got != want {
		t.Errorf("used: %s, want %s", got, want)
	}
}

func TestAssignmentOverridesBurst(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	api := pb.NewPoliciesClient(c.Conn)
	for _, algorithm := range []string{"token_bucket", "fixed_window"} {
		if _, err := api.CreatePolicy(t.Context(), &pb.CreatePolicyRequest{Name: algorithm, Algorithm: algorithm, RateLimit: 10, TimeWindow: 3600}); err != nil {
			t.Fatal(err)
		}
	}

	for client, tt := range map[string]struct {
		rate, burst *uint32
		free        uint32
	}{
		"none": {nil, nil, 10}, "rate": {proto.Uint32(7), nil, 7}, "burst": {nil, proto.Uint32(30), 30}, "both": {proto.Uint32(7), proto.Uint32(3), 3},
	} {
		assign(t, c, &pb.AssignClientsRequest{PolicyId: "token_bucket", ClientIds: []string{client}, OverrideRateLimit: tt.rate, OverrideBurstCapacity: tt.burst})
		resp, err := pb.NewLimitsClient(c.Conn).Peek(t.Context(), &pb.CheckRequest{ClientId: client})
		if err != nil || resp.RemainingQuota != tt.free {
			t.Errorf("%s: %v, %v; want %d free", client, resp, err, tt.free)
		}
	}

	for name, req := range map[string]*pb.AssignClientsRequest{
		"a policy without a burst": {PolicyId: "fixed_window", OverrideBurstCapacity: proto.Uint32(5)},
		"no tokens":                {PolicyId: "token_bucket", OverrideBurstCapacity: proto.Uint32(0)},
		"blocked and unlimited":    {PolicyId: "token_bucket", Blocked: true, Unlimited: true},
		"blocked with a rate":      {PolicyId: "token_bucket", Blocked: true, OverrideRateLimit: proto.Uint32(5)},
	} {
		req.ClientIds = []string{"a"}
		if _, err := api.AssignClients(t.Context(), req); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s: got error %v, want INVALID", name, err)
		}
	}
}

// The check is allowed, and its response reports that the policy would have denied it.
func TestShadowPolicyDoesNotBlockClients(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := createYearlyPolicies(t, c, 10)
	if _, err := pb.NewPoliciesClient(c.Conn).UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[0], Shadow: proto.Bool(true)}); err != nil {
		t.Fatal(err)
	}

	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[0], ClientIds: []string{"a"}, Blocked: true})
	resp, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a"})
	if err != nil || !resp.Allowed || len(resp.Limits) != 1 || !resp.Limits[0].Denied {
		t.Errorf("Check = %v, %v; want allowed, with the shadow limit marked as denied", resp, err)
	}
}

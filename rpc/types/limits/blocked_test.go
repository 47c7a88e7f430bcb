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

func assign(t *testing.T, c *servetest.Cluster, q *pb.AssignClientsRequest) {
	t.Helper()
	if _, err := pb.NewPoliciesClient(c.Conn).AssignClients(t.Context(), q); err != nil {
		t.Fatal(err)
	}
}

// All kinds of requests are denied. They take no tokens from the client's other policies either.
func TestABlockedClientIsDeniedAndTakesNoTokens(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()
	ids := yearly(t, c, 10, 20)
	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[1], ClientIds: []string{"a"}, Blocked: true})
	api := pb.NewLimitsClient(c.Conn)
	q := &pb.CheckRequest{ClientId: "a"}

	responses := make(map[string]*pb.CheckResponse)
	var err error
	if responses["check"], err = api.Check(t.Context(), q); err != nil {
		t.Fatal(err)
	}
	if responses["peek"], err = api.Peek(t.Context(), q); err != nil {
		t.Fatal(err)
	}
	if responses["async"], err = api.Check(t.Context(), &pb.CheckRequest{ClientId: "a", Async: true}); err != nil {
		t.Fatal(err)
	}
	if responses["by name"], err = api.Check(t.Context(), &pb.CheckRequest{ClientId: "a", Policies: ids}); err != nil {
		t.Fatal(err)
	}
	reserved, err := api.Reserve(t.Context(), &pb.ReserveRequest{Check: q})
	if err != nil || reserved.ReservationId != "" {
		t.Fatalf("reservation %v, %v", reserved, err)
	}
	responses["reserve"] = reserved.Check
	frame := func(method uint32, q, r proto.Message) {
		t.Helper()
		body, err := proto.Marshal(q)
		if err != nil {
			t.Fatal(err)
		}

		f := c.Frames(&corepb.PackedFrame{
			Client: []byte("0123456789abcdef"), Shard: c.Of("client:a").ID, Seq: uint64(method),
			Ops: servetest.Packed(&corepb.Op{Type: fsmlimits.TypeID, Method: method, Request: body}),
		})[0]
		if f.Error != nil {
			t.Fatal(f.Error)
		}

		if err := proto.Unmarshal(f.Results[0].Response, r); err != nil {
			t.Fatal(err)
		}
	}
	responses["frame"] = new(pb.CheckResponse)
	frame(methodCheck, q, responses["frame"])
	var lease pb.LeaseResponse
	frame(methodLease, &pb.LeaseRequest{Check: q, Want: 5, TtlMs: 1000}, &lease)
	if lease.Granted != 0 || lease.Leasable || lease.OnUnavailable != pb.OnUnavailable_ON_UNAVAILABLE_DENY {
		t.Errorf("lease: %v", &lease)
	}

	for name, r := range responses {
		if r.Allowed || r.RetryAfter != -1 || r.PolicyApplied != ids[1] || r.RemainingQuota != 0 || len(r.Limits) != 1 || r.Limits[0].Limit != 0 {
			t.Errorf("%s: %v", name, r)
		}
	}
	if got, want := used(t, c, "a"), "limit-0 0/10, limit-1 0/0"; got != want {
		t.Errorf("used: %s, want %s", got, want)
	}

	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[1], ClientIds: []string{"a"}})
	if r, err := api.Check(t.Context(), q); err != nil || !r.Allowed {
		t.Errorf("after the client was unblocked: %v, %v", r, err)
	}
}

func TestABlockedClientGetsStatus429WithoutRetryAfter(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := yearly(t, c, 10)
	status, body := c.REST(http.MethodPut, "/api/v1/policies/"+ids[0]+"/clients", `{"client_ids":["a"],"blocked":true}`)
	if status != http.StatusOK {
		t.Fatal(status, body)
	}

	w := httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/api/v1/ratelimit/check?http_status=true", strings.NewReader(`{"client_id":"a"}`)))
	if w.Code != http.StatusTooManyRequests || w.Header().Get("Retry-After") != "" || w.Header().Get("RateLimit") != `"limit-0";r=0` {
		t.Errorf("status %d, %v", w.Code, w.Header())
	}
}

func TestAnUnlimitedClientIsStillLimitedByOtherPolicies(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := yearly(t, c, 10, 20)
	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[0], ClientIds: []string{"a"}, Unlimited: true})
	r, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a", Weight: proto.Uint32(15)})
	if err != nil || !r.Allowed || r.PolicyApplied != ids[1] {
		t.Errorf("%v, %v", r, err)
	}

	if got, want := used(t, c, "a"), "limit-1 15/20"; got != want {
		t.Errorf("used: %s, want %s", got, want)
	}
}

func TestAClientCanHaveItsOwnBurst(t *testing.T) {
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
		r, err := pb.NewLimitsClient(c.Conn).Peek(t.Context(), &pb.CheckRequest{ClientId: client})
		if err != nil || r.RemainingQuota != tt.free {
			t.Errorf("%s: %v, %v; want %d free", client, r, err, tt.free)
		}
	}

	for name, q := range map[string]*pb.AssignClientsRequest{
		"a policy without a burst": {PolicyId: "fixed_window", OverrideBurstCapacity: proto.Uint32(5)},
		"no tokens":                {PolicyId: "token_bucket", OverrideBurstCapacity: proto.Uint32(0)},
		"blocked and unlimited":    {PolicyId: "token_bucket", Blocked: true, Unlimited: true},
		"blocked with a rate":      {PolicyId: "token_bucket", Blocked: true, OverrideRateLimit: proto.Uint32(5)},
	} {
		q.ClientIds = []string{"a"}
		if _, err := api.AssignClients(t.Context(), q); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The check is allowed, and its response reports that the policy would have denied it.
func TestAShadowPolicyDoesNotBlockClients(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := yearly(t, c, 10)
	if _, err := pb.NewPoliciesClient(c.Conn).UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[0], Shadow: proto.Bool(true)}); err != nil {
		t.Fatal(err)
	}

	assign(t, c, &pb.AssignClientsRequest{PolicyId: ids[0], ClientIds: []string{"a"}, Blocked: true})
	r, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a"})
	if err != nil || !r.Allowed || len(r.Limits) != 1 || !r.Limits[0].Denied {
		t.Errorf("%v, %v", r, err)
	}
}

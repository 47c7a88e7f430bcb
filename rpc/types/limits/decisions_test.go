package limits

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"testing"

	ratelimit "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// decisionMetrics returns the nonzero values of holdfast_limit_decisions_total, keyed by "<policy> <decision>".
func decisionMetrics(c *servetest.Cluster) map[string]string {
	w := httptest.NewRecorder()
	c.Metrics.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))

	found := make(map[string]string)
	for _, m := range regexp.MustCompile(`(?m)^holdfast_limit_decisions_total\{decision="(.*)",policy="(.*)"\} ([1-9].*)$`).FindAllStringSubmatch(w.Body.String(), -1) {
		found[m[2]+" "+m[1]] = m[3]
	}
	return found
}

func TestDecisionsOfAllProtocolsAreCountedByPolicy(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := createYearlyPolicies(t, c, 3, 1)
	shadow := true
	if _, err := pb.NewPoliciesClient(c.Conn).UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[1], Shadow: &shadow}); err != nil {
		t.Fatal(err)
	}

	api := pb.NewLimitsClient(c.Conn)
	req := &pb.CheckRequest{ClientId: "a"}
	if _, err := api.Peek(t.Context(), req); err != nil { // not a decision
		t.Fatal(err)
	}

	if _, err := api.Check(t.Context(), req); err != nil {
		t.Fatal(err)
	}
	if status, resp := c.REST(http.MethodPost, "/api/v1/ratelimit/check", `{"client_id":"a"}`); status != http.StatusOK {
		t.Fatal(status, resp)
	}
	if _, err := api.Reserve(t.Context(), &pb.ReserveRequest{Check: req}); err != nil {
		t.Fatal(err)
	}

	body, err := proto.Marshal(req)
	if err != nil {
		t.Fatal(err)
	}

	f := c.Frames(&corepb.PackedFrame{
		Client: []byte("0123456789abcdef"), Shard: c.ShardForKey("client:a").ID, Seq: 1,
		Ops: servetest.Packed(&corepb.Op{Type: fsmlimits.TypeID, Method: methodCheck, Request: body}),
	})[0]
	if f.Error != nil {
		t.Fatal(f.Error)
	}

	want := map[string]string{"limit-0 allowed": "3", "limit-0 denied": "1", "limit-1 allowed": "1", "limit-1 shadow_denied": "3"}
	if got := decisionMetrics(c); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestDecisionsFromNodeLeasesAreCounted(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	createYearlyPolicies(t, c, 1_000_000)
	n := 0
	for leased := false; !leased; n++ {
		resp, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a", Async: true})
		if err != nil {
			t.Fatal(err)
		}
		leased = len(resp.Limits) == 0
	}

	if got := decisionMetrics(c); got["limit-0 allowed"] != fmt.Sprint(n) {
		t.Errorf("got %v after %d checks", got, n)
	}
}

func TestDecisionsOfEnvoyRulesAreCounted(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	if _, err := pb.NewPoliciesClient(c.Conn).ImportEnvoy(t.Context(), &pb.ImportEnvoyRequest{Yaml: `
domain: edge
descriptors:
  - {key: user, rate_limit: {name: users, unit: year, requests_per_unit: 1}}
  - {key: watched, shadow_mode: true, rate_limit: {unit: year, requests_per_unit: 0}}
  - {key: quota, quota_mode: true, rate_limit: {name: quota, unit: year, requests_per_unit: 0}}
  - {key: free, rate_limit: {name: free, unlimited: true}}
`}); err != nil {
		t.Fatal(err)
	}

	check := func(keys ...string) {
		t.Helper()
		req := &rls.RateLimitRequest{Domain: "edge"}
		for _, k := range keys {
			req.Descriptors = append(req.Descriptors, &ratelimit.RateLimitDescriptor{Entries: []*ratelimit.RateLimitDescriptor_Entry{{Key: k, Value: "x"}}})
		}

		if _, err := rls.NewRateLimitServiceClient(c.Conn).ShouldRateLimit(t.Context(), req); err != nil {
			t.Fatal(err)
		}
	}

	check("user", "watched", "free", "unknown")
	check("user")
	check("quota")

	want := map[string]string{
		"envoy:edge/users allowed": "1", "envoy:edge/users denied": "1", "envoy:edge shadow_denied": "1", "envoy:edge/free allowed": "1",
		"envoy:edge/quota denied": "1",
	}
	if got := decisionMetrics(c); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestPolicyLabelCardinalityIsBounded(t *testing.T) {
	d := newDecisions()
	d.count("\xff", false, false) // an invalid name, which Prometheus would reject

	for i := range 3 * maxPolicyLabels {
		d.count(fmt.Sprint("p", i), false, false)
	}

	if n := len(*d.known.Load()); n != maxPolicyLabels+1 {
		t.Errorf("got counters for %d policies, want %d and one for all others", n, maxPolicyLabels)
	}
}

package process_test

import (
	"testing"

	ratelimit "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

const (
	envoyOK   = rls.RateLimitResponse_OK
	envoyOver = rls.RateLimitResponse_OVER_LIMIT
)

// envoy is a client of the Envoy service, with the domain api.
type envoy struct {
	*testing.T
	conn *grpc.ClientConn
}

func startEnvoy(t *testing.T, yaml string) envoy {
	e := envoy{t, dial(t, holdfasttest.Start(t, 1))}
	if _, err := limitspb.NewPoliciesClient(e.conn).ImportEnvoy(t.Context(), &limitspb.ImportEnvoyRequest{Yaml: yaml}); err != nil {
		t.Fatal(err)
	}
	return e
}

func entry(key, value string) *ratelimit.RateLimitDescriptor {
	return &ratelimit.RateLimitDescriptor{Entries: []*ratelimit.RateLimitDescriptor_Entry{{Key: key, Value: value}}}
}

func withHits(d *ratelimit.RateLimitDescriptor, hits uint64) *ratelimit.RateLimitDescriptor {
	d.HitsAddend = wrapperspb.UInt64(hits)
	return d
}

func (e envoy) shouldRateLimit(ds ...*ratelimit.RateLimitDescriptor) *rls.RateLimitResponse {
	e.Helper()
	resp, err := rls.NewRateLimitServiceClient(e.conn).ShouldRateLimit(e.Context(), &rls.RateLimitRequest{Domain: "api", Descriptors: ds})
	if err != nil {
		e.Fatal(err)
	}
	return resp
}

const envoyUsersConfig = `
domain: api
descriptors:
  - {key: tokens, rate_limit: {unit: year, requests_per_unit: 1000}}
  - {key: user, rate_limit: {unit: year, requests_per_unit: 10}}
  - {key: once, rate_limit: {unit: year, requests_per_unit: 1}}
`

// A proxy may know the cost of a request only after serving it. It first checks the limit with 0 hits, and reports the cost later.
func TestEnvoyCanReportCostAfterRequest(t *testing.T) {
	e := startEnvoy(t, envoyUsersConfig)
	for i, want := range []rls.RateLimitResponse_Code{envoyOK, envoyOK, envoyOver, envoyOver} {
		if resp := e.shouldRateLimit(withHits(entry("tokens", "a"), 0)); resp.OverallCode != want {
			t.Errorf("request %d: got %v, want %v", i, resp, want)
		}
		e.shouldRateLimit(withHits(entry("tokens", "a"), 700), withHits(entry("user", "a"), 1))
	}

	if resp := e.shouldRateLimit(withHits(entry("user", "a"), 0)); resp.Statuses[0].LimitRemaining != 9 {
		t.Errorf("got %v, want 9 left because denied requests take nothing", resp)
	}
}

func TestEnvoyCanRefundHits(t *testing.T) {
	e := startEnvoy(t, envoyUsersConfig)
	e.shouldRateLimit(withHits(entry("user", "a"), 5))
	refund := withHits(entry("user", "a"), 5)
	refund.IsNegativeHits = true
	if resp := e.shouldRateLimit(refund); resp.OverallCode != envoyOK || resp.Statuses[0].LimitRemaining != 10 {
		t.Errorf("after returning all hits: got %v, want 10 left", resp)
	}

	e.shouldRateLimit(withHits(entry("user", "a"), 100))
	if resp := e.shouldRateLimit(refund); resp.OverallCode != envoyOK || resp.Statuses[0].LimitRemaining != 0 {
		t.Errorf("after returning hits beyond the limit: got %v, want 0 left", resp)
	}
}

func TestUnusualEnvoyRequestsAreLimited(t *testing.T) {
	e := startEnvoy(t, envoyUsersConfig)
	withOverride := func(limit *ratelimit.RateLimitDescriptor_RateLimitOverride) *ratelimit.RateLimitDescriptor {
		d := entry("own", "x")
		d.Limit = limit
		return d
	}

	many := make([]*ratelimit.RateLimitDescriptor, 17)
	for i := range many {
		many[i] = entry("other", string(rune('a'+i)))
	}

	many[16] = entry("once", "many")
	counted := make([]*ratelimit.RateLimitDescriptor, 40)
	for i := range counted {
		counted[i] = entry("once", string(rune('A'+i)))
	}

	for name, ds := range map[string][]*ratelimit.RateLimitDescriptor{
		"a limit without a unit":        {withOverride(&ratelimit.RateLimitDescriptor_RateLimitOverride{RequestsPerUnit: 1})},
		"a limit for several units":     {withOverride(&ratelimit.RateLimitDescriptor_RateLimitOverride{RequestsPerUnit: 1, Unit: typev3.RateLimitUnit_DAY, UnitMultiplier: wrapperspb.UInt32(300)})},
		"a limit for too many units":    {withOverride(&ratelimit.RateLimitDescriptor_RateLimitOverride{RequestsPerUnit: 1, Unit: typev3.RateLimitUnit_MONTH, UnitMultiplier: wrapperspb.UInt32(1<<32 - 1)})},
		"seventeen descriptors":         many,
		"forty descriptors with limits": counted,
	} {
		for i, want := range []rls.RateLimitResponse_Code{envoyOK, envoyOver} {
			if resp := e.shouldRateLimit(ds...); resp.OverallCode != want || len(resp.Statuses) != len(ds) {
				t.Errorf("%s, request %d: got %v, want %v", name, i, resp, want)
			}
		}
	}

	if resp := e.shouldRateLimit(make([]*ratelimit.RateLimitDescriptor, 1000)...); resp.OverallCode != envoyOver {
		t.Errorf("1000 descriptors: got %v, want OVER_LIMIT", resp)
	}
}

// Envoy copies header values into descriptors without checking that they are valid UTF-8.
func TestEnvoyRequestsWithInvalidUTF8AreRateLimited(t *testing.T) {
	e := startEnvoy(t, envoyUsersConfig)
	valid, err := proto.Marshal(&rls.RateLimitRequest{Domain: "api", Descriptors: []*ratelimit.RateLimitDescriptor{entry("once", "ab")}})
	if err != nil {
		t.Fatal(err)
	}

	at := len(valid) - 1
	for i, last := range []byte{0xff, 0xff, 0xfe} {
		valid[at] = last
		var encoded []byte
		if err := e.conn.Invoke(t.Context(), "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit", valid, &encoded, grpc.ForceCodec(rawCodec{})); err != nil {
			t.Fatal(err)
		}

		var resp rls.RateLimitResponse
		if err := proto.Unmarshal(encoded, &resp); err != nil {
			t.Fatal(err)
		}

		if want := []rls.RateLimitResponse_Code{envoyOK, envoyOver, envoyOK}[i]; resp.OverallCode != want {
			t.Errorf("request %d: got %v, want %v", i, &resp, want)
		}
	}
}

package process_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	ratelimit "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// rest is a client of the REST API.
type rest struct {
	t   *testing.T
	url string
}

// do sends a request, and returns the status, headers and JSON body of the response. headers alternates names and values.
func (r rest) do(method, path, body string, headers ...string) (int, http.Header, map[string]any) {
	r.t.Helper()
	req, err := http.NewRequestWithContext(r.t.Context(), method, r.url+path, strings.NewReader(body))
	if err != nil {
		r.t.Fatal(err)
	}

	for i := 0; i+1 < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		r.t.Fatal(err)
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil {
		r.t.Fatal(err)
	}

	var fields map[string]any
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	if err := d.Decode(&fields); err != nil {
		r.t.Fatalf("%s %s: got %d %q, want JSON: %v", method, path, resp.StatusCode, text, err)
	}
	return resp.StatusCode, resp.Header, fields
}

// ok sends a request that must return status 200, and returns the JSON body of the response.
func (r rest) ok(method, path, body string, headers ...string) map[string]any {
	r.t.Helper()
	code, _, fields := r.do(method, path, body, headers...)
	if code != http.StatusOK {
		r.t.Fatalf("%s %s %.500s: got %d %.500s, want 200", method, path, body, code, fmt.Sprint(fields))
	}
	return fields
}

func dial(t *testing.T, c *holdfasttest.Cluster) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(c.Addrs()[0], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func TestREST(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	r := rest{t, c.URL(0)}
	created := r.ok("POST", "/api/v1/policies", `{"name":"api","algorithm":"fixed_window","rate_limit":3,"calendar":"year"}`)

	id, _ := created["policy_id"].(string)
	if _, err := time.Parse(time.RFC3339Nano, fmt.Sprint(created["created_at"])); id == "" || err != nil {
		t.Fatalf("create a policy: got %v, error %v", created, err)
	}

	r.ok("PUT", "/api/v1/policies/"+id+"/clients", `{"client_ids":["alice","bob"]}`)
	check := `{"client_id":"alice","resource":"/x"}`
	for left := 2; left >= 0; left-- {
		got := r.ok("POST", "/api/v1/ratelimit/check", check)
		if got["allowed"] != true || got["remaining_quota"] != json.Number(fmt.Sprint(left)) || got["policy_applied"] != id {
			t.Fatalf("check: got %v, want %d left", got, left)
		}
	}

	got := r.ok("POST", "/api/v1/ratelimit/check", check)
	if got["allowed"] != false || got["retry_after"] == json.Number("0") {
		t.Fatalf("beyond the limit: got %v, want denied", got)
	}

	code, h, _ := r.do("POST", "/api/v1/ratelimit/check?http_status=true", check)
	if code != http.StatusTooManyRequests || h.Get("Retry-After") == "" ||
		!strings.HasPrefix(h.Get("RateLimit"), `"api";r=0;t=`) || h.Get("RateLimit-Policy") != `"api";q=3` {
		t.Fatalf("denied with http_status: got %d %v", code, h)
	}

	code, h, got = r.do("POST", "/api/v1/ratelimit/check?http_status=true", `{"client_id":"alice","weight":4}`)
	if code != http.StatusTooManyRequests || h.Values("Retry-After") != nil || got["retry_after"] != json.Number("-1") || h.Get("RateLimit-Policy") == "" {
		t.Fatalf("weight above the limit: got %d %v %v", code, h, got)
	}

	st := r.ok("GET", "/api/v1/ratelimit/status?client_id=alice&policy_id="+id, "")
	row := st["policies"].([]any)[0].(map[string]any)
	if row["policy_id"] != id || row["remaining_quota"] != json.Number("0") || row["current_usage"] != json.Number("3") {
		t.Fatalf("got status %v, want 3 used and 0 left", st)
	}

	if got := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"bob","weight":2}`); got["remaining_quota"] != json.Number("1") {
		t.Fatalf("another client: got %v, want 1 left", got)
	}
	if got := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"stranger"}`); got["allowed"] != true || got["policy_applied"] != "" {
		t.Fatalf("client without a policy: got %v, want allowed", got)
	}

	r.ok("PATCH", "/api/v1/policies/api", `{"rate_limit":10}`)
	if got := r.ok("POST", "/api/v1/ratelimit/check", check); got["allowed"] != true || got["remaining_quota"] != json.Number("6") {
		t.Fatalf("after the limit was raised: got %v, want 6 left", got)
	}

	r.ok("POST", "/api/v1/ratelimit/reset", `{"client_id":"alice"}`)
	if got := r.ok("POST", "/api/v1/ratelimit/check", check); got["remaining_quota"] != json.Number("9") {
		t.Fatalf("after a reset: got %v, want 9 left", got)
	}

	history := r.ok("GET", "/api/v1/policies/api/history", "")["changes"].([]any)
	if len(history) != 3 || history[0].(map[string]any)["action"] != "update" {
		t.Fatalf("got history %v, want 3 changes", history)
	}

	if cluster := r.ok("GET", "/api/v1/cluster", ""); cluster["healthy"] != true {
		t.Fatalf("got cluster %v, want it healthy", cluster)
	}

	for _, path := range []string{"/healthz", "/readyz", "/metrics", "/openapi.json"} {
		resp, err := http.Get(c.URL(0) + path)
		if err != nil {
			t.Fatal(err)
		}

		text, _ := io.ReadAll(resp.Body)
		_ = resp.Body.Close()
		if resp.StatusCode != http.StatusOK || len(text) == 0 {
			t.Errorf("%s: got %d with %d bytes, want 200", path, resp.StatusCode, len(text))
		}
		if path == "/metrics" && (!bytes.Contains(text, []byte(`holdfast_shard_leader{shard="1"} 1`)) || !bytes.Contains(text, []byte("holdfast_raft_log_sync_seconds_count"))) {
			t.Errorf("metrics of shards or syncs are missing:\n%s", text)
		}
	}
}

func TestRetryWithIdempotencyKeyHasNoFurtherEffect(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	r := rest{t, c.URL(0)}
	r.ok("POST", "/api/v1/policies", `{"name":"api","algorithm":"fixed_window","rate_limit":10,"calendar":"year"}`)
	r.ok("PUT", "/api/v1/policies/api/clients", `{"client_ids":["*"]}`)

	first := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"a"}`, "Idempotency-Key", "k1")
	again := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"a"}`, "Idempotency-Key", "k1")
	if fmt.Sprint(first) != fmt.Sprint(again) {
		t.Fatalf("retry: got %v, want %v", again, first)
	}

	if other := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"a"}`, "Idempotency-Key", "k2"); other["remaining_quota"] != json.Number("8") {
		t.Fatalf("another key: got %v, want 8 left because the retry took nothing", other)
	}

	used := func() any {
		return r.ok("GET", "/api/v1/ratelimit/status?client_id=a", "")["policies"].([]any)[0].(map[string]any)["current_usage"]
	}

	before := used()
	others := []struct{ path, body string }{{"check", `{"client_id":"a","weight":2}`}, {"reset", `{"client_id":"a"}`}, {"reserve", `{"check":{"client_id":"a"}}`}}
	for i := range 16 { // clients in different shards
		others = append(others, struct{ path, body string }{"check", fmt.Sprintf(`{"client_id":"other-%d"}`, i)})
	}

	for _, req := range others {
		code, _, p := r.do("POST", "/api/v1/ratelimit/"+req.path, req.body, "Idempotency-Key", "k1")
		if code != http.StatusConflict || p["reason"] != "CONFLICT" || !strings.Contains(fmt.Sprint(p["detail"]), `"k1"`) {
			t.Fatalf("same key for %s %s: got %d %v, want a conflict", req.path, req.body, code, p)
		}
	}

	if used() != before {
		t.Fatalf("after the rejected requests: got %v tokens in use, want %v", used(), before)
	}

	limits := limitspb.NewLimitsClient(dial(t, c))
	ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "k1")
	got, err := limits.Check(ctx, &limitspb.CheckRequest{ClientId: "a"})
	if err != nil || got.RemainingQuota != 9 {
		t.Fatalf("retry over gRPC: got %v, error %v; want 9 left", got, err)
	}
}

// The three rate limits keep their state in different shards. If one denies the request, the others must refund its tokens.
func TestCheckOverSeveralShardsIsAtomic(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	r := rest{t, c.URL(0)}
	for name, rate := range map[string]int{"ip": 5, "region": 3, "resource": 100} {
		r.ok("POST", "/api/v1/policies", fmt.Sprintf(`{"name":"by-%s","algorithm":"fixed_window","rate_limit":%d,"calendar":"year","scope":"%s"}`, name, rate, name))
		r.ok("PUT", "/api/v1/policies/by-"+name+"/clients", `{"client_ids":["*"]}`)
	}

	body := func(i int) string {
		return fmt.Sprintf(`{"client_id":"c%d","ip":"10.0.0.1","region":"eu","resource":"/r"}`, i)
	}

	for i := range 3 {
		if got := r.ok("POST", "/api/v1/ratelimit/check", body(i)); got["allowed"] != true || len(got["limits"].([]any)) != 3 {
			t.Fatalf("check %d: got %v, want allowed by 3 limits", i, got)
		}
	}

	for i := range 5 { // the region has no tokens left, so the other limits must not lose any
		if got := r.ok("POST", "/api/v1/ratelimit/check", body(i)); got["allowed"] != false {
			t.Fatalf("beyond the region's limit: got %v, want denied", got)
		}
	}

	st := r.ok("GET", "/api/v1/ratelimit/status?client_id=c&ip=10.0.0.1&region=eu&resource=/r", "")
	for _, row := range st["policies"].([]any) {
		if used := row.(map[string]any)["current_usage"]; used != json.Number("3") {
			t.Errorf("got %v, want 3 tokens in use", row)
		}
	}
}

// A retry must not take tokens, and must not be denied because of the tokens that the first attempt took.
func TestIdempotencyKeyOverSeveralShards(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	r := rest{t, c.URL(0)}
	for _, name := range []string{"ip", "region", "resource"} {
		r.ok("POST", "/api/v1/policies", fmt.Sprintf(`{"name":"by-%s","algorithm":"fixed_window","rate_limit":4,"calendar":"year","scope":"%s"}`, name, name))
		r.ok("PUT", "/api/v1/policies/by-"+name+"/clients", `{"client_ids":["*"]}`)
	}

	const subject = `"client_id":"c","ip":"10.0.0.1","region":"eu","resource":"/r"`
	used := func() (list []any) {
		st := r.ok("GET", "/api/v1/ratelimit/status?client_id=c&ip=10.0.0.1&region=eu&resource=/r", "")
		for _, row := range st["policies"].([]any) {
			list = append(list, row.(map[string]any)["current_usage"])
		}
		return list
	}

	check := `{` + subject + `,"weight":3}`
	for range 3 {
		if got := r.ok("POST", "/api/v1/ratelimit/check", check, "Idempotency-Key", "once"); got["allowed"] != true {
			t.Fatalf("first check: got %v, want allowed", got)
		}
		if got := r.ok("POST", "/api/v1/ratelimit/check", check, "Idempotency-Key", "denied"); got["allowed"] != false {
			t.Fatalf("second check: got %v, want denied", got)
		}
	}

	if got := fmt.Sprint(used()); got != "[3 3 3]" {
		t.Fatalf("got %v tokens in use, want 3 each", got)
	}

	reserve := `{"check":{` + subject + `}}`
	first := r.ok("POST", "/api/v1/ratelimit/reserve", reserve, "Idempotency-Key", "reserved")
	again := r.ok("POST", "/api/v1/ratelimit/reserve", reserve, "Idempotency-Key", "reserved")
	if first["reservation_id"] == "" || first["reservation_id"] != again["reservation_id"] || fmt.Sprint(used()) != "[4 4 4]" {
		t.Fatalf("reserve: got %v and on retry %v with %v tokens in use, want the same id and 4 each", first, again, used())
	}

	for range 2 {
		r.ok("POST", "/api/v1/ratelimit/refund", fmt.Sprintf(`{"reservation_id":%q}`, first["reservation_id"]), "Idempotency-Key", "back")
	}

	if got := fmt.Sprint(used()); got != "[3 3 3]" {
		t.Fatalf("after the refund: got %v tokens in use, want 3 each", got)
	}
	if code, _, p := r.do("POST", "/api/v1/ratelimit/check", `{`+subject+`}`, "Idempotency-Key", "once"); code != 409 {
		t.Fatalf("same key for another request: got %d %v, want 409", code, p)
	}
}

func TestReservationsAndConcurrencyLimitsOverREST(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	r := rest{t, c.URL(0)}
	r.ok("POST", "/api/v1/policies", `{"name":"tokens","algorithm":"fixed_window","rate_limit":100,"calendar":"year","resource":"llm"}`)
	r.ok("POST", "/api/v1/policies", `{"name":"slots","algorithm":"concurrency","rate_limit":1,"time_window":600,"resource":"job"}`)
	r.ok("PUT", "/api/v1/policies/tokens/clients", `{"client_ids":["*"]}`)
	r.ok("PUT", "/api/v1/policies/slots/clients", `{"client_ids":["*"]}`)

	res := r.ok("POST", "/api/v1/ratelimit/reserve", `{"check":{"client_id":"a","resource":"llm","weight":50},"ttl_seconds":60}`)
	id, _ := res["reservation_id"].(string)
	if got := r.ok("POST", "/api/v1/ratelimit/commit", fmt.Sprintf(`{"reservation_id":%q,"actual":20}`, id)); got["refunded"] != json.Number("30") {
		t.Fatalf("commit: got %v, want 30 refunded", got)
	}

	if got := r.ok("POST", "/api/v1/ratelimit/peek", `{"client_id":"a","resource":"llm"}`); got["remaining_quota"] != json.Number("80") {
		t.Fatalf("after the commit: got %v, want 80 left", got)
	}
	if code, _, p := r.do("POST", "/api/v1/ratelimit/refund", fmt.Sprintf(`{"reservation_id":%q}`, id)); code != 404 {
		t.Fatalf("refund after the commit: got %d %v, want 404", code, p)
	}

	job := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"a","resource":"job"}`)
	if got := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"a","resource":"job"}`); got["allowed"] != false {
		t.Fatalf("second job at the same time: got %v, want denied", got)
	}

	r.ok("POST", "/api/v1/ratelimit/release", fmt.Sprintf(`{"release_token":%q}`, job["release_token"]))
	if got := r.ok("POST", "/api/v1/ratelimit/check", `{"client_id":"a","resource":"job"}`); got["allowed"] != true {
		t.Fatalf("after the release: got %v, want allowed", got)
	}
}

const envoyConfig = `
domain: shop
descriptors:
  - key: user
    value: vip
    rate_limit: {unlimited: true}
  - key: user
    rate_limit: {name: per-user, unit: year, requests_per_unit: 2}
  - key: path
    value: /api/*
    share_threshold: true
    rate_limit: {unit: year, requests_per_unit: 3}
  - key: banned
    rate_limit: {unit: second, requests_per_unit: 0}
  - key: watched
    shadow_mode: true
    rate_limit: {unit: year, requests_per_unit: 1}
  - key: tenant
    descriptors:
      - key: op
        value: write
        rate_limit: {unit: year, requests_per_unit: 1}
`

func TestEnvoyRateLimitService(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	conn := dial(t, c)
	got, err := limitspb.NewPoliciesClient(conn).ImportEnvoy(t.Context(), &limitspb.ImportEnvoyRequest{Yaml: envoyConfig})
	if err != nil || got.Domain != "shop" || got.Rules != 6 {
		t.Fatalf("import: got %v, error %v; want shop with 6 rules", got, err)
	}

	envoy := rls.NewRateLimitServiceClient(conn)
	descriptor := func(pairs ...string) *ratelimit.RateLimitDescriptor {
		d := &ratelimit.RateLimitDescriptor{}
		for i := 0; i < len(pairs); i += 2 {
			d.Entries = append(d.Entries, &ratelimit.RateLimitDescriptor_Entry{Key: pairs[i], Value: pairs[i+1]})
		}
		return d
	}

	shouldRateLimit := func(domain string, ds ...*ratelimit.RateLimitDescriptor) *rls.RateLimitResponse {
		t.Helper()
		resp, err := envoy.ShouldRateLimit(t.Context(), &rls.RateLimitRequest{Domain: domain, Descriptors: ds})
		if err != nil {
			t.Fatal(err)
		}
		if len(resp.Statuses) != len(ds) {
			t.Fatalf("got %d statuses for %d descriptors", len(resp.Statuses), len(ds))
		}
		return resp
	}

	const ok, over = rls.RateLimitResponse_OK, rls.RateLimitResponse_OVER_LIMIT
	for i, want := range []struct {
		code rls.RateLimitResponse_Code
		left uint32
	}{{ok, 1}, {ok, 0}, {over, 0}} {
		resp := shouldRateLimit("shop", descriptor("user", "alice"))
		s := resp.Statuses[0]
		if resp.OverallCode != want.code || s.LimitRemaining != want.left || s.CurrentLimit.RequestsPerUnit != 2 || s.CurrentLimit.Name != "per-user" ||
			s.CurrentLimit.Unit != rls.RateLimitResponse_RateLimit_YEAR || s.DurationUntilReset.AsDuration() <= 0 {
			t.Fatalf("request %d: got %v, want %+v", i, resp, want)
		}
	}

	// A request that is denied for one descriptor consumes no quota for its other descriptors.
	if resp := shouldRateLimit("shop", descriptor("user", "alice"), descriptor("path", "/api/a")); resp.OverallCode != over || resp.Statuses[1].LimitRemaining != 3 {
		t.Fatalf("one of two descriptors over its limit: got %v, want 3 left for the other", resp)
	}

	for i, path := range []string{"/api/a", "/api/b", "/api/c", "/api/d"} {
		if resp := shouldRateLimit("shop", descriptor("path", path)); (resp.OverallCode == over) != (i == 3) {
			t.Fatalf("shared wildcard, request %d: got %v", i, resp)
		}
	}

	if resp := shouldRateLimit("shop", descriptor("user", "vip")); resp.OverallCode != ok || resp.Statuses[0].LimitRemaining != 1<<32-1 {
		t.Fatalf("unlimited: got %v", resp)
	}
	if resp := shouldRateLimit("shop", descriptor("banned", "x")); resp.OverallCode != over {
		t.Fatalf("requests_per_unit 0: got %v, want OVER_LIMIT", resp)
	}

	for range 3 {
		if resp := shouldRateLimit("shop", descriptor("watched", "x")); resp.OverallCode != ok {
			t.Fatalf("shadow mode: got %v, want OK", resp)
		}
	}

	if resp := shouldRateLimit("shop", descriptor("tenant", "t", "op", "write")); resp.OverallCode != ok || resp.Statuses[0].CurrentLimit == nil {
		t.Fatalf("nested descriptor: got %v, want a limit", resp)
	}
	if resp := shouldRateLimit("shop", descriptor("tenant", "t")); resp.OverallCode != ok || resp.Statuses[0].CurrentLimit != nil {
		t.Fatalf("descriptor above the nested rule: got %v, want no limit", resp)
	}

	// A denied request consumes no quota even if its descriptors have different numbers of hits.
	withHits := func(n uint64, d *ratelimit.RateLimitDescriptor) *ratelimit.RateLimitDescriptor {
		d.HitsAddend = wrapperspb.UInt64(n)
		return d
	}
	if resp := shouldRateLimit("shop", withHits(2, descriptor("user", "bob")), withHits(1, descriptor("path", "/api/z"))); resp.OverallCode != over || resp.Statuses[0].LimitRemaining != 2 {
		t.Fatalf("one of two descriptors with own hits over its limit: got %v, want 2 left for the other", resp)
	}

	if resp := shouldRateLimit("shop", withHits(2, descriptor("user", "bob")), withHits(1, descriptor("tenant", "u", "op", "write"))); resp.OverallCode != ok || resp.Statuses[0].LimitRemaining != 0 {
		t.Fatalf("descriptors with own hits: got %v, want OK", resp)
	}
	if resp := shouldRateLimit("shop", descriptor("user", "carol"), descriptor("watched", "x")); resp.OverallCode != ok || resp.Statuses[0].LimitRemaining != 1 {
		t.Fatalf("with an exceeded shadow rule: got %v, want OK", resp)
	}
	if resp := shouldRateLimit("elsewhere", descriptor("user", "alice")); resp.OverallCode != ok || resp.Statuses[0].CurrentLimit != nil {
		t.Fatalf("unknown domain: got %v, want OK without a limit", resp)
	}
	if _, err := envoy.ShouldRateLimit(t.Context(), &rls.RateLimitRequest{Domain: "shop"}); status.Code(err) != codes.InvalidArgument {
		t.Fatalf("no descriptors: got error %v, want INVALID_ARGUMENT", err)
	}

	code, _, body := rest{t, c.URL(0)}.do("POST", "/json", `{"domain":"shop","descriptors":[{"entries":[{"key":"user","value":"alice"}]}]}`)
	if code != http.StatusTooManyRequests || body["overallCode"] != "OVER_LIMIT" {
		t.Fatalf("over HTTP: got %d %v, want 429 with OVER_LIMIT", code, body)
	}
}

func TestHealthOverGRPC(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	health := grpc_health_v1.NewHealthClient(dial(t, c))
	r, err := health.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{Service: "holdfast.v1.Limits"})
	if err != nil || r.Status != grpc_health_v1.HealthCheckResponse_SERVING {
		t.Fatalf("got %v, error %v; want SERVING", r, err)
	}

	if _, err := health.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{Service: "envoy.service.ratelimit.v3.RateLimitService"}); err != nil {
		t.Fatalf("Envoy's service: %v", err)
	}
	if _, err := health.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{Service: "nope"}); status.Code(err) != codes.NotFound {
		t.Fatalf("unknown service: got error %v, want NOT_FOUND", err)
	}
}

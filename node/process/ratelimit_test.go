package process_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// createPolicyForAll creates one policy and assigns it to all clients. rules holds further request fields, as JSON.
func (r rest) createPolicyForAll(name, rules string) {
	r.t.Helper()
	r.ok("POST", "/api/v1/policies", fmt.Sprintf(`{"name":%q,%s}`, name, rules))
	r.ok("PUT", "/api/v1/policies/"+name+"/clients", `{"client_ids":["*"]}`)
}

func (r rest) check(body string) map[string]any {
	r.t.Helper()
	return r.ok("POST", "/api/v1/ratelimit/check", body)
}

func TestEquivalentIPNotationsShareLimit(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	r.createPolicyForAll("address", `"algorithm":"fixed_window","rate_limit":1,"calendar":"year","scope":"ip"`)

	for i, ip := range []string{"2001:db8::1", "2001:DB8::1", "2001:db8:0:0::1", "2001:db8::1%eth0"} {
		if got := r.check(fmt.Sprintf(`{"ip":%q}`, ip)); got["allowed"] != (i == 0) {
			t.Errorf("%s: got %v, want allowed %v", ip, got, i == 0)
		}
	}

	for i, ip := range []string{"192.0.2.7", "::ffff:192.0.2.7", "::ffff:c000:207"} {
		if got := r.check(fmt.Sprintf(`{"ip":%q}`, ip)); got["allowed"] != (i == 0) {
			t.Errorf("%s: got %v, want allowed %v", ip, got, i == 0)
		}
	}

	for _, ip := range []string{"192.0.2.7:80", "[2001:db8::1]", "somewhere", "192.0.2.007"} {
		if code, _, p := r.do("POST", "/api/v1/ratelimit/check", fmt.Sprintf(`{"ip":%q}`, ip)); code != http.StatusBadRequest ||
			!strings.Contains(fmt.Sprint(p["detail"]), "is not an IP address") {
			t.Errorf("%s: got %d %v, want INVALID", ip, code, p)
		}
	}
}

func TestUnusualValuesDoNotBypassLimits(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	r.createPolicyForAll("all", `"algorithm":"fixed_window","rate_limit":1,"calendar":"year"`)

	long := strings.Repeat("x", 600)
	for name, unusual := range map[string]string{"long": long, "a NUL": `a\u0000b`, "everyone's name": "*"} {
		for i := range 2 {
			if got := r.check(fmt.Sprintf(`{"client_id":"%s"}`, unusual)); got["allowed"] != (i == 0) {
				t.Errorf("client id %s, check %d: got %v, want allowed %v", name, i, got, i == 0)
			}
		}

		r.check(fmt.Sprintf(`{"client_id":"c-%d"}`, len(unusual)))
		if got := r.check(fmt.Sprintf(`{"client_id":"c-%d","resource":"/%s"}`, len(unusual), unusual)); got["allowed"] != false {
			t.Errorf("resource %s: got %v, want denied", name, got)
		}
	}

	for name, unusual := range map[string]string{"not UTF-8": "\xff", "half a character": `\ud800`} {
		for i := range 2 {
			if got := r.check(fmt.Sprintf(`{"client_id":"%d %s"}`, len(unusual), unusual)); got["allowed"] != (i == 0) {
				t.Errorf("client id with %s, check %d: got %v, want allowed %v", name, i, got, i == 0)
			}
		}
	}

	if got := r.check(fmt.Sprintf(`{"client_id":"%sy"}`, long)); got["allowed"] != true {
		t.Errorf("another long client id: got %v, want allowed", got)
	}
}

func TestChangingLimitKeepsUsedQuota(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	for _, algorithm := range []string{"token_bucket", "fixed_window", "sliding_window", "sliding_log"} {
		r.createPolicyForAll(algorithm, fmt.Sprintf(`"algorithm":%q,"rate_limit":10,"time_window":360000,"resource":%q`, algorithm, algorithm))
		check := fmt.Sprintf(`{"client_id":"a","resource":%q,"weight":10}`, algorithm)
		if got := r.check(check); got["remaining_quota"] != json.Number("0") {
			t.Fatalf("%s, first check: got %v, want 0 left", algorithm, got)
		}

		r.ok("PATCH", "/api/v1/policies/"+algorithm, `{"rate_limit":1000}`)
		if got := r.check(check); got["remaining_quota"] != json.Number("980") {
			t.Errorf("%s, raised from 10 to 1000: got %v, want 980 left", algorithm, got)
		}

		r.ok("PATCH", "/api/v1/policies/"+algorithm, `{"rate_limit":15}`)
		if got := r.check(check); got["allowed"] != false || got["remaining_quota"] != json.Number("0") {
			t.Errorf("%s, lowered to 15 with 20 used: got %v, want denied", algorithm, got)
		}
	}
}

func TestRetryAfterAccountsForLeasedTokensBeingReturned(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	r.createPolicyForAll("hourly", `"algorithm":"token_bucket","rate_limit":5,"time_window":3600`)
	r.check(`{"client_id":"a","async":true}`) // the node leases some tokens for about a second

	got := r.check(`{"client_id":"a","weight":4}`)
	if wait, err := got["retry_after"].(json.Number).Float64(); err != nil || (got["allowed"] == false && wait > 5) {
		t.Errorf("while tokens are leased: got %v, want at most 5 seconds to wait", got)
	}
}

func TestMostSpecificPolicyApplies(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	r.createPolicyForAll("all", `"algorithm":"fixed_window","rate_limit":100,"calendar":"year"`)
	r.createPolicyForAll("login", `"algorithm":"fixed_window","rate_limit":1,"calendar":"year","resource":"/login"`)
	r.createPolicyForAll("pages", `"algorithm":"fixed_window","rate_limit":7,"calendar":"year","resource":"/*"`)
	r.createPolicyForAll("files", `"algorithm":"fixed_window","rate_limit":5,"calendar":"year","resource":"/files/*"`)

	for resource, left := range map[string]string{"/login": "0", "/page": "6", "/files/a": "4", "other": "99"} {
		if got := r.check(fmt.Sprintf(`{"client_id":"a","resource":%q}`, resource)); got["remaining_quota"] != json.Number(left) {
			t.Errorf("%s: got %v, want %s left", resource, got, left)
		}
	}

	r.ok("PATCH", "/api/v1/policies/all", `{"priority":1}`)
	if got := r.check(`{"client_id":"b","resource":"/login"}`); got["remaining_quota"] != json.Number("99") {
		t.Errorf("with a higher priority: got %v, want 99 left", got)
	}
}

func TestDefaultBurstFollowsOverriddenRate(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	overrideRate := func(policy, client string, rate int) {
		t.Helper()
		r.ok("PUT", "/api/v1/policies/"+policy+"/clients", fmt.Sprintf(`{"client_ids":[%q],"override_rate_limit":%d}`, client, rate))
	}

	peek := func(resource string) any {
		t.Helper()
		return r.ok("POST", "/api/v1/ratelimit/peek", fmt.Sprintf(`{"client_id":"a","resource":%q}`, resource))["remaining_quota"]
	}

	for _, tt := range []struct{ name, rules, left, raised string }{
		{"leaky", `"algorithm":"leaky_bucket","rate_limit":1,"time_window":10`, "1", "1"},
		{"bucket", `"algorithm":"token_bucket","rate_limit":10,"time_window":3600`, "50", "70"},
		{"burst", `"algorithm":"token_bucket","rate_limit":10,"time_window":3600,"burst_capacity":10`, "10", "10"},
	} {
		r.createPolicyForAll(tt.name, tt.rules+fmt.Sprintf(`,"resource":%q`, tt.name))
		overrideRate(tt.name, "a", 50)
		if got := peek(tt.name); got != json.Number(tt.left) {
			t.Errorf("%s with rate 50: got burst %v, want %s", tt.name, got, tt.left)
		}

		overrideRate(tt.name, "a", 70)
		if got := peek(tt.name); got != json.Number(tt.raised) {
			t.Errorf("%s with rate 70: got burst %v, want %s", tt.name, got, tt.raised)
		}
	}
}

func TestStatusAppliesRateOverrideWithOrWithoutPolicyID(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	r.ok("POST", "/api/v1/policies", `{"name":"p","algorithm":"fixed_window","rate_limit":5,"calendar":"year"}`)
	r.ok("PUT", "/api/v1/policies/p/clients", `{"client_ids":["*"],"override_rate_limit":2}`)

	for _, query := range []string{"client_id=zed", "client_id=zed&policy_id=p"} {
		row := r.ok("GET", "/api/v1/ratelimit/status?"+query, "")["policies"].([]any)[0].(map[string]any)
		if row["limit"] != json.Number("2") || row["remaining_quota"] != json.Number("2") {
			t.Errorf("%s: got %v, want a limit of 2", query, row)
		}
	}
}

func TestWindowAndCalendarExcludeEachOther(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	r.createPolicyForAll("cal", `"algorithm":"fixed_window","rate_limit":5,"calendar":"day"`)
	if code, _, p := r.do("PATCH", "/api/v1/policies/cal", `{"time_window":60}`); code != http.StatusBadRequest || !strings.Contains(fmt.Sprint(p["detail"]), "calendar") {
		t.Errorf("set a window with a calendar: got %d %v, want INVALID", code, p)
	}

	if code, _, p := r.do("PATCH", "/api/v1/policies/cal", `{"calendar":""}`); code != http.StatusBadRequest || !strings.Contains(fmt.Sprint(p["detail"]), "time_window") {
		t.Errorf("neither calendar nor window: got %d %v, want INVALID", code, p)
	}
	if got := r.ok("PATCH", "/api/v1/policies/cal", `{"calendar":"","time_window":60}`); got["time_window"] != json.Number("60") || got["calendar"] != "" {
		t.Errorf("window instead of the calendar: got %v", got)
	}
	if got := r.ok("PATCH", "/api/v1/policies/cal", `{"calendar":"month"}`); got["calendar"] != "month" {
		t.Errorf("calendar instead of the window: got %v", got)
	}
}

func TestWindowIsNeverRounded(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	for i, window := range []string{"0.001", "0.3", "1.1", "86400.001", "31622400"} {
		if got := r.ok("POST", "/api/v1/policies", fmt.Sprintf(`{"name":"w%d","rate_limit":5,"time_window":%s}`, i, window)); got["time_window"] != json.Number(window) {
			t.Errorf("time_window %s: got %v, want it unchanged", window, got)
		}
	}

	for _, window := range []string{"0.0014", "1.0005", "0.0001"} {
		if code, _, p := r.do("POST", "/api/v1/policies", fmt.Sprintf(`{"name":"w","rate_limit":5,"time_window":%s}`, window)); code != http.StatusBadRequest {
			t.Errorf("time_window %s: got %d %v, want INVALID", window, code, p)
		}
	}
}

func TestPolicyHeadersOverREST(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	for name, tt := range map[string]struct{ rules, want string }{
		"short":  {`"algorithm":"fixed_window","rate_limit":5,"time_window":0.2`, `"short";q=5`},
		"minute": {`"algorithm":"sliding_window","rate_limit":5,"time_window":60`, `"minute";q=5;w=60`},
		"slots":  {`"algorithm":"concurrency","rate_limit":2,"time_window":30`, `"slots";q=2;qu="concurrent-requests"`},
	} {
		r.createPolicyForAll(name, tt.rules+fmt.Sprintf(`,"resource":%q`, name))
		_, h, _ := r.do("POST", "/api/v1/ratelimit/check", fmt.Sprintf(`{"client_id":"a","resource":%q}`, name))
		if got := h.Get("RateLimit-Policy"); got != tt.want {
			t.Errorf("%s: got %s, want %s", name, got, tt.want)
		}
	}
}

package limits

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// restClient sends REST requests that must succeed.
type restClient struct {
	*servetest.Cluster
	t *testing.T
}

func newRESTClient(t *testing.T) restClient {
	c := servetest.New(t, nil, Type)
	t.Cleanup(c.Close)
	return restClient{c, t}
}

func (s restClient) must(method, path, format string, args ...any) map[string]any {
	s.t.Helper()
	status, resp := s.REST(method, "/api/v1/"+path, fmt.Sprintf(format, args...))
	if status != http.StatusOK {
		s.t.Fatalf("%s %s: got %d %v", method, path, status, resp)
	}
	return resp
}

// createPolicy creates a policy that allows one token per year. extraFields is appended to the JSON object and starts with a comma.
func (s restClient) createPolicy(name, scope, extraFields string) {
	s.t.Helper()
	s.must("POST", "policies", `{"name":%q,"scope":%q,"rate_limit":1,"time_window":31536000%s}`, name, scope, extraFields)
}

// assign assigns a client, address or network to a policy and returns the response's warnings.
func (s restClient) assign(policy, name, extraFields string) string {
	s.t.Helper()
	return fmt.Sprint(s.must("PUT", "policies/"+policy+"/clients", `{"client_ids":[%q]%s}`, name, extraFields)["warnings"])
}

// wantAllowed sends the same check twice and verifies how many are allowed: 0 if blocked, 1 if limited, 2 if unlimited.
func (s restClient) wantAllowed(allowed int, check string) {
	s.t.Helper()
	got := 0
	for range 2 {
		if s.must("POST", "ratelimit/check", "{%s}", check)["allowed"] == true {
			got++
		}
	}

	if got != allowed {
		s.t.Errorf("%s: %d of 2 checks are allowed, want %d", check, got, allowed)
	}
}

const blockedField, unlimitedField = `,"blocked":true`, `,"unlimited":true`

func TestAddressOrNetworkCanBeBlockedOrExempted(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "ip", "")
	s.assign("p", "*", "")
	s.assign("p", "203.0.113.9/24", blockedField)
	s.assign("p", "::ffff:203.0.113.7", unlimitedField)
	s.assign("p", "2001:DB8::/32", blockedField)
	s.assign("p", "ann", unlimitedField)
	s.wantAllowed(0, `"ip":"203.0.113.200"`)
	s.wantAllowed(2, `"ip":"203.0.113.7"`)
	s.wantAllowed(0, `"ip":"2001:db8:1::"`)
	s.wantAllowed(0, `"ip":"203.0.113.200","client_id":"ann"`)
	s.wantAllowed(2, `"ip":"192.0.2.1","client_id":"ann"`)
	s.wantAllowed(1, `"ip":"192.0.2.1","client_id":"::ffff:203.0.113.7"`)
	s.must("POST", "policies/p/clients:unassign", `{"client_ids":["203.0.113.9/24"]}`)
	s.wantAllowed(1, `"ip":"203.0.113.200"`)
}

func TestAssignmentsMatchValueOfPolicyScope(t *testing.T) {
	for _, scope := range []string{"api_key", "region", "resource"} {
		s := newRESTClient(t)
		s.createPolicy("p", scope, "")
		s.assign("p", "bad", blockedField)
		s.assign("p", "both", "")
		s.wantAllowed(0, fmt.Sprintf(`%q:"bad"`, scope))
		s.wantAllowed(2, fmt.Sprintf(`%q:"good"`, scope))
		s.wantAllowed(1, fmt.Sprintf(`%q:"both","client_id":"both"`, scope))
	}
}

func TestAssignmentMatchesOnlyItsField(t *testing.T) {
	for _, scope := range []string{"api_key", "region", "resource"} {
		s := newRESTClient(t)
		s.createPolicy("p", scope, "")
		s.assign("p", "*", "")
		s.assign("p", "value", unlimitedField)
		s.assign("p", "ann", unlimitedField+`,"field":"client"`)

		s.wantAllowed(2, fmt.Sprintf(`%q:"value"`, scope))
		s.wantAllowed(1, fmt.Sprintf(`%q:"a","client_id":"value"`, scope))
		s.wantAllowed(2, fmt.Sprintf(`%q:"b","client_id":"ann"`, scope))
		s.wantAllowed(1, fmt.Sprintf(`%q:"ann"`, scope))

		s.must("PATCH", "policies/p", `{"scope":"client"}`)
		s.wantAllowed(1, `"client_id":"value"`)
		s.wantAllowed(2, `"client_id":"ann"`)
	}
}

func TestFieldOfAssignmentMustBeInScope(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "region+resource", "")
	s.assign("p", "*", "")
	if warnings := s.assign("p", "eu", unlimitedField); !strings.Contains(warnings, "only with region") {
		t.Errorf("got the warnings %s", warnings)
	}
	s.wantAllowed(1, `"region":"us","resource":"eu"`)

	if status, resp := s.REST("PUT", "/api/v1/policies/p/clients", `{"client_ids":["k"],"field":"api_key"}`); status != http.StatusBadRequest {
		t.Errorf("got %d %v, want 400", status, resp)
	}
}

func TestBlockOfEveryoneAppliesToChecksThatNameOtherPolicies(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("api", "client", "")
	s.createPolicy("stop", "client", `,"resource":"/a","priority":100`)
	s.assign("stop", "*", blockedField)
	s.wantAllowed(0, `"client_id":"ann","resource":"/a","policies":["api"]`)
	s.wantAllowed(1, `"client_id":"ann","resource":"/b","policies":["api"]`)

	s.assign("stop", "bob", unlimitedField)
	s.wantAllowed(1, `"client_id":"bob","resource":"/a","policies":["api"]`)
}

func TestSlidingWindowIsExactAtLowRates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRESTClient(t)
		s.must("POST", "policies", `{"name":"p","algorithm":"sliding_window","rate_limit":100,"time_window":10}`)
		s.assign("p", "ann", `,"override_rate_limit":1`)

		time.Sleep(9 * time.Second)
		s.wantAllowed(1, `"client_id":"ann"`)
		time.Sleep(9 * time.Second)
		s.wantAllowed(0, `"client_id":"ann"`)
		time.Sleep(time.Second)
		s.wantAllowed(1, `"client_id":"ann"`)
	})
}

func TestAssignmentsFollowScopeChange(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "client", "")
	if warnings := s.assign("p", "10.0.0.0/8", blockedField); !strings.Contains(warnings, "does not count by ip") {
		t.Errorf("got the warnings %s", warnings)
	}

	s.must("PATCH", "policies/p", `{"scope":"ip"}`)
	s.wantAllowed(0, `"ip":"10.1.2.3"`)

	for name, want := range map[string]string{"10.0.0.0/33": "not a valid network", "2001:db8::1": "name the /64", "2001:db8::/64": "<nil>"} {
		if warnings := s.assign("p", name, blockedField); !strings.Contains(warnings, want) {
			t.Errorf("%s: got the warnings %s, want %q", name, warnings, want)
		}
	}
}

func TestBlockAppliesToChecksThatNameOtherPolicies(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("shop/api", "client", "")
	s.createPolicy("clients", "client", "")
	s.createPolicy("addresses", "ip", "")
	s.assign("clients", "shop/mallory", blockedField)
	s.assign("addresses", "10.0.0.0/8", blockedField)
	s.wantAllowed(0, `"client_id":"shop/mallory","policies":["shop/api"]`)
	s.wantAllowed(1, `"client_id":"shop/ann","policies":["shop/api"]`)

	status, resp := s.As(servetest.Principal(t, "shop", "write:limits:shop/*")).REST("POST", "/api/v1/ratelimit/check",
		`{"client_id":"shop/bob","ip":"10.0.0.1","policies":["shop/api"]}`)
	if resp["allowed"] != false {
		t.Errorf("a tenant's check from a blocked network: got %d %v", status, resp)
	}
}

func TestResetByClientClearsAllCounters(t *testing.T) {
	const resources = 1100 // too many to reset in one command
	s := newRESTClient(t)
	s.createPolicy("each", "client+resource", `,"resource":"/each/*"`)
	s.createPolicy("one", "client", `,"resource":"/one"`)
	s.createPolicy("named", "client", "")
	s.assign("each", "*", "")
	s.assign("one", "*", "")

	checks := []string{`"resource":"/one"`, `"policies":["named"]`}
	for i := range resources {
		checks = append(checks, fmt.Sprintf(`"resource":"/each/%d"`, i))
	}

	s.wantAllowed(1, `"client_id":"bob","resource":"/each/1"`)
	for range 2 {
		for _, check := range checks {
			s.wantAllowed(1, `"client_id":"ann",`+check)
		}
		if n := s.must("POST", "ratelimit/reset", `{"client_id":"ann"}`)["reset"]; n != float64(len(checks)) {
			t.Fatalf("%v counters were reset, want %d", n, len(checks))
		}
	}

	s.wantAllowed(0, `"client_id":"bob","resource":"/each/1"`)
}

func TestOtherPoliciesDoNotOverrideBlock(t *testing.T) {
	for _, extraFields := range []string{`,"priority":1`, `,"resource":"/login"`} {
		s := newRESTClient(t)
		s.createPolicy("p", "ip", "")
		s.assign("p", "203.0.113.0/24", blockedField)
		s.createPolicy("other", "ip", extraFields)
		s.assign("other", "*", "")
		s.wantAllowed(0, `"ip":"203.0.113.9","resource":"/login"`)
		s.wantAllowed(0, `"ip":"203.0.113.9","resource":"/login","policies":["other"]`)
	}
}

func TestAssignmentNormalizesAddress(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "ip", "")
	s.assign("p", "2001:DB8::1/128", blockedField)
	s.assign("p", "2001:db8:0::1", unlimitedField)
	s.wantAllowed(2, `"ip":"2001:db8::1"`)

	for _, name := range []string{"192.0.2.*", "192.0.2.1-192.0.2.9", "192.0.002.1", "/admin/*"} {
		if warnings := s.assign("p", name, blockedField); !strings.Contains(warnings, "only matches") {
			t.Errorf("%s: got the warnings %s", name, warnings)
		}
	}
}

func TestExpiredAssignmentReturnsWarning(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "ip", "")

	for year, want := range map[string]bool{"1999": true, "2100": false} {
		if got := s.assign("p", "ann", `,"effective_to":"`+year+`-01-01T00:00:00Z"`); strings.Contains(got, "has passed") != want {
			t.Errorf("%s: got the warnings %s, want one: %t", year, got, want)
		}
	}
}

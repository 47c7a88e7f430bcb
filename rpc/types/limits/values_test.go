package limits

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// site sends REST requests that must succeed.
type site struct {
	*servetest.Cluster
	t *testing.T
}

func newSite(t *testing.T) site {
	c := servetest.New(t, nil, Type)
	t.Cleanup(c.Close)
	return site{c, t}
}

func (s site) must(method, path, format string, args ...any) map[string]any {
	s.t.Helper()
	status, answer := s.REST(method, "/api/v1/"+path, fmt.Sprintf(format, args...))
	if status != http.StatusOK {
		s.t.Fatalf("%s %s: got %d %v", method, path, status, answer)
	}
	return answer
}

// policy creates a policy of one token a year.
func (s site) policy(name, scope, more string) {
	s.t.Helper()
	s.must("POST", "policies", `{"name":%q,"scope":%q,"rate_limit":1,"time_window":31536000%s}`, name, scope, more)
}

// assign returns the warnings.
func (s site) assign(policy, name, more string) string {
	s.t.Helper()
	return fmt.Sprint(s.must("PUT", "policies/"+policy+"/clients", `{"client_ids":[%q]%s}`, name, more)["warnings"])
}

// want checks how many of two checks are allowed.
func (s site) want(allowed int, check string) {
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

func TestAnAddressOrANetworkCanBeBlockedOrExempted(t *testing.T) {
	s := newSite(t)
	s.policy("p", "ip", "")
	s.assign("p", "*", "")
	s.assign("p", "203.0.113.9/24", blockedField)
	s.assign("p", "::ffff:203.0.113.7", unlimitedField)
	s.assign("p", "2001:DB8::/32", blockedField)
	s.assign("p", "ann", unlimitedField)
	s.want(0, `"ip":"203.0.113.200"`)
	s.want(2, `"ip":"203.0.113.7"`)
	s.want(0, `"ip":"2001:db8:1::"`)
	s.want(0, `"ip":"203.0.113.200","client_id":"ann"`)
	s.want(2, `"ip":"192.0.2.1","client_id":"ann"`)
	s.want(1, `"ip":"192.0.2.1","client_id":"::ffff:203.0.113.7"`)
	s.must("POST", "policies/p/clients:unassign", `{"client_ids":["203.0.113.9/24"]}`)
	s.want(1, `"ip":"203.0.113.200"`)
}

func TestAssignmentsMatchTheValueByWhichAPolicyCounts(t *testing.T) {
	for _, scope := range []string{"api_key", "region", "resource"} {
		s := newSite(t)
		s.policy("p", scope, "")
		s.assign("p", "bad", blockedField)
		s.assign("p", "both", "")
		s.want(0, fmt.Sprintf(`%q:"bad"`, scope))
		s.want(2, fmt.Sprintf(`%q:"good"`, scope))
		s.want(1, fmt.Sprintf(`%q:"both","client_id":"both"`, scope))
	}
}

func TestAssignmentsFollowAChangeOfTheScope(t *testing.T) {
	s := newSite(t)
	s.policy("p", "client", "")
	if warnings := s.assign("p", "10.0.0.0/8", blockedField); !strings.Contains(warnings, "does not count by ip") {
		t.Errorf("got the warnings %s", warnings)
	}

	s.must("PATCH", "policies/p", `{"scope":"ip"}`)
	s.want(0, `"ip":"10.1.2.3"`)

	for name, want := range map[string]string{"10.0.0.0/33": "not a valid network", "2001:db8::1": "name the /64", "2001:db8::/64": "<nil>"} {
		if warnings := s.assign("p", name, blockedField); !strings.Contains(warnings, want) {
			t.Errorf("%s: got the warnings %s, want %q", name, warnings, want)
		}
	}
}

func TestABlockAlsoDeniesChecksThatNameOtherPolicies(t *testing.T) {
	s := newSite(t)
	s.policy("shop/api", "client", "")
	s.policy("clients", "client", "")
	s.policy("addresses", "ip", "")
	s.assign("clients", "shop/mallory", blockedField)
	s.assign("addresses", "10.0.0.0/8", blockedField)
	s.want(0, `"client_id":"shop/mallory","policies":["shop/api"]`)
	s.want(1, `"client_id":"shop/ann","policies":["shop/api"]`)

	status, answer := s.As(servetest.Principal(t, "shop", "write:limits:shop/*")).REST("POST", "/api/v1/ratelimit/check",
		`{"client_id":"shop/bob","ip":"10.0.0.1","policies":["shop/api"]}`)
	if answer["allowed"] != false {
		t.Errorf("a tenant's check from a blocked network: got %d %v", status, answer)
	}
}

func TestAResetOfAClientFindsAllItsCounters(t *testing.T) {
	const resources = 1100 // more than one command resets
	s := newSite(t)
	s.policy("each", "client+resource", `,"resource":"/each/*"`)
	s.policy("one", "client", `,"resource":"/one"`)
	s.policy("named", "client", "")
	s.assign("each", "*", "")
	s.assign("one", "*", "")

	checks := []string{`"resource":"/one"`, `"policies":["named"]`}
	for i := range resources {
		checks = append(checks, fmt.Sprintf(`"resource":"/each/%d"`, i))
	}

	s.want(1, `"client_id":"bob","resource":"/each/1"`)
	for range 2 {
		for _, check := range checks {
			s.want(1, `"client_id":"ann",`+check)
		}
		if n := s.must("POST", "ratelimit/reset", `{"client_id":"ann"}`)["reset"]; n != float64(len(checks)) {
			t.Fatalf("%v counters were reset, want %d", n, len(checks))
		}
	}

	s.want(0, `"client_id":"bob","resource":"/each/1"`)
}

func TestNoOtherPolicyLiftsABlock(t *testing.T) {
	for _, more := range []string{`,"priority":1`, `,"resource":"/login"`} {
		s := newSite(t)
		s.policy("p", "ip", "")
		s.assign("p", "203.0.113.0/24", blockedField)
		s.policy("other", "ip", more)
		s.assign("other", "*", "")
		s.want(0, `"ip":"203.0.113.9","resource":"/login"`)
		s.want(0, `"ip":"203.0.113.9","resource":"/login","policies":["other"]`)
	}
}

func TestAllSpellingsOfAnAddressAreOneAssignment(t *testing.T) {
	s := newSite(t)
	s.policy("p", "ip", "")
	s.assign("p", "2001:DB8::1/128", blockedField)
	s.assign("p", "2001:db8:0::1", unlimitedField)
	s.want(2, `"ip":"2001:db8::1"`)

	for _, name := range []string{"192.0.2.*", "192.0.2.1-192.0.2.9", "192.0.002.1", "/admin/*"} {
		if warnings := s.assign("p", name, blockedField); !strings.Contains(warnings, "only matches") {
			t.Errorf("%s: got the warnings %s", name, warnings)
		}
	}
}

func TestAnAssignmentThatHasEndedGetsAWarning(t *testing.T) {
	s := newSite(t)
	s.policy("p", "ip", "")

	for year, want := range map[string]bool{"1999": true, "2100": false} {
		if got := s.assign("p", "ann", `,"effective_to":"`+year+`-01-01T00:00:00Z"`); strings.Contains(got, "has passed") != want {
			t.Errorf("%s: got the warnings %s, want one: %t", year, got, want)
		}
	}
}

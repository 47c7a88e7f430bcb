package rpc

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/all"
)

func TestRoutesHaveTheirQueryParameters(t *testing.T) {
	table := routes(New(Options{Types: all.Types, Metrics: NewMetrics()}).serviceNames())
	for route, query := range map[string][]string{
		"GET /api/v1/policies/{policy_id=*}/clients": {"contains", "contains", "blocked", "blocked", "unlimited", "unlimited", "page_size", "pageSize", "page_token", "pageToken"},
		"GET /api/v1/cluster":                        nil,
		"DELETE /api/v1/envoy/domains/{domain=*}":    nil,
		"POST /api/v1/policies:importEnvoy":          nil,
		"PATCH /api/v1/policies/{policy_id=*}":       nil,
	} {
		if r, ok := table[route]; !ok || !slices.Equal(r.query, query) || r.allowsStatusParam {
			t.Errorf("%s: got %v, found %t; want parameters %v", route, r, ok, query)
		}
	}

	check := table[http.MethodPost+" /api/v1/ratelimit/check"]
	for query, want := range map[string]struct{ denied, valid bool }{
		"": {false, true}, "http_status=true": {true, true}, "http_status=0": {false, true}, "http_status": {false, false},
		"client_id=a": {false, false}, "http_status=true&x=1": {true, false},
	} {
		denied, err := check.check(query)
		if (err == nil) != want.valid || (want.valid && denied != want.denied) {
			t.Errorf("%q: got %t, error %v; want %t, valid %t", query, denied, err, want.denied, want.valid)
		}
	}
}

func TestParameterMayBeEmptyUnlessThatWidensAFilter(t *testing.T) {
	table := routes(New(Options{Types: all.Types, Metrics: NewMetrics()}).serviceNames())
	for request, valid := range map[string]bool{
		"DELETE /api/v1/links/{short_code=*}?domain=": true,
		"GET /api/v1/ratelimit/status?api_key=":       true,
		"GET /api/v1/ratelimit/status?policy_id=":     false,
		"GET /api/v1/links?domain=":                   false,
	} {
		name, query, _ := strings.Cut(request, "?")
		if _, err := table[name].check(query); (err == nil) != valid {
			t.Errorf("%s: got error %v, want valid %t", request, err, valid)
		}
	}
}

func TestCursorsMayBeEmptyInTheQuery(t *testing.T) {
	r := route{query: []string{"owner", "env", "page_token"}}
	for query, valid := range map[string]bool{"owner=ann&page_token=": true, "owner=": false, "owner": false, "owner=a&owner=": false, "env=": false} {
		if _, err := r.check(query); (err == nil) != valid {
			t.Errorf("%q: got error %v, want valid %t", query, err, valid)
		}
	}
}

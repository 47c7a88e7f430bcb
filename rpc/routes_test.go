package rpc

import (
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/metadata"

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

// A route is unreachable if a later one matches all of its paths.
func TestEveryRouteIsReachable(t *testing.T) {
	table := routes(New(Options{Types: all.Types, Metrics: NewMetrics()}).serviceNames())

	var reached string
	mux := runtime.NewServeMux()
	for _, name := range table.inOrder() {
		method, pattern, _ := strings.Cut(name, " ")
		if err := mux.HandlePath(method, pattern, func(http.ResponseWriter, *http.Request, map[string]string) { reached = name }); err != nil {
			t.Fatal(err)
		}
	}

	field := regexp.MustCompile(`\{[^}]*\}`)
	for name := range table {
		method, pattern, _ := strings.Cut(name, " ")
		reached = ""
		mux.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(method, field.ReplaceAllString(pattern, "1"), nil))
		if reached != name {
			t.Errorf("a request for %s reached %q", name, reached)
		}
	}
}

func TestMetadataHasOnlyTheHeadersThatOperationsRead(t *testing.T) {
	r := httptest.NewRequest(http.MethodGet, "https://node.example/api/v1/cluster", nil)
	r.Header.Set("Idempotency-Key", "k")
	r.Header.Set("Idempotency-TTL", "60")
	r.Header.Set("X-Scope-OrgID", "shop")
	r.Header.Set("X-Forwarded-For", "203.0.113.9")
	r.Header.Set("X-Forwarded-Proto", "http")
	r.Header.Set("Holdfast-Actor", "Zoë")
	r.Header.Set("Grpc-Metadata-X-Forwarded-Host", "other.example")

	want := metadata.Pairs("idempotency-key", "k", "idempotency-ttl", "60", "x-scope-orgid", "shop",
		"x-forwarded-for", "203.0.113.9, 192.0.2.1", "x-forwarded-host", "node.example", "x-forwarded-proto", "https")
	if got := metadataOf(r); !maps.EqualFunc(got, want, slices.Equal) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestEscapedSlashSurvivesUnescapedCharacters(t *testing.T) {
	for sent, want := range map[string]string{
		"/users/https:%2F%2Fidp|1/sessions": "/users/https:%2F%2Fidp%7C1/sessions",
		"/spaces/a%2Fé:verb":                "/spaces/a%2F%C3%A9:verb",
		"/spaces/a%2Fb,c":                   "/spaces/a%2Fb,c",
	} {
		var got string
		h := withValidEscapes(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { got = r.URL.EscapedPath() }))
		h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, sent, nil))
		if got != want {
			t.Errorf("%s became %s, want %s", sent, got, want)
		}
	}
}

func TestWriteWithoutABodyRejectsFields(t *testing.T) {
	for text, valid := range map[string]bool{"": true, " {}\n": true, "not json": false, strings.Repeat(" ", 100) + `{"x":1}`: false} {
		for _, method := range []string{http.MethodPost, http.MethodDelete} {
			if err := checkNoBody(httptest.NewRequest(method, "/", strings.NewReader(text))); (err == nil) != valid {
				t.Errorf("%s with %q: got %v, want valid %t", method, text, err, valid)
			}
		}
	}
}

package rpc

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	_ "net/http/pprof" // registers its handlers with http.DefaultServeMux
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/operations/cluster"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// readyNode is a node that is ready.
type readyNode struct{ cluster.Node }

func (readyNode) Serving() error { return nil }

// hostCheckedHandler returns the HTTP handler of a node with the host name db.example. Requests that pass the checks get status
// 204.
func hostCheckedHandler() http.Handler {
	s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Hosts: []string{"DB.example"}})
	s.open.Store(&services{node: readyNode{}, rest: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })})
	return s.HTTP
}

func TestRequestsForUnknownHostsAreRejected(t *testing.T) {
	h := hostCheckedHandler()
	for _, path := range []string{"/healthz", "/readyz", "/metrics", "/debug/pprof/", "/openapi.json", "/api/v1/cluster", "/json"} {
		for host, wantAccepted := range map[string]bool{
			"evil.example": false, "evil.example:7480": false, "127.0.0.1.evil.example": false, "localhost.evil.example": false, "db.example.evil": false,
			"localhost:" + strings.Repeat("1", maxHost): false,
			"127.0.0.1": true, "127.0.0.1:7480": true, "10.1.2.3:80": true, "[::1]:7480": true, "[::1]": true, "localhost": true, "LOCALHOST:7480": true,
			"db.example": true, "db.example.:7480": true, "": true,
		} {
			req := httptest.NewRequest(http.MethodGet, path, nil)
			req.Host = host
			w := httptest.NewRecorder()
			h.ServeHTTP(w, req)
			if rejected := w.Code == http.StatusMisdirectedRequest; rejected == wantAccepted || (rejected && (w.Header().Get("Content-Type") != "application/problem+json" || !strings.Contains(w.Body.String(), `"INVALID"`))) {
				t.Errorf("%s with host %q: got %d %s, want accepted %v", path, host, w.Code, w.Body, wantAccepted)
			}
		}
	}
}

func TestCrossOriginWritesAreRejected(t *testing.T) {
	h := hostCheckedHandler()
	for name, test := range map[string]struct {
		method  string
		headers []string
		allowed bool
	}{
		"a foreign page":                {"POST", []string{"Origin", "https://evil.example", "Content-Type", "text/plain"}, false},
		"a foreign page, deleting":      {"DELETE", []string{"Origin", "https://evil.example"}, false},
		"a foreign page, by its fetch":  {"POST", []string{"Sec-Fetch-Site", "cross-site"}, false},
		"another port":                  {"POST", []string{"Origin", "http://127.0.0.1:3000"}, false},
		"a sandboxed page":              {"POST", []string{"Origin", "null"}, false},
		"the node's own page":           {"POST", []string{"Origin", "http://127.0.0.1:7480"}, true},
		"the node's own page, by fetch": {"POST", []string{"Sec-Fetch-Site", "same-origin"}, true},
		"curl -d":                       {"POST", []string{"Content-Type", "application/x-www-form-urlencoded"}, true},
		"a program":                     {"POST", nil, true},
	} {
		req := httptest.NewRequest(test.method, "http://127.0.0.1:7480/api/v1/sessions", strings.NewReader(`{"user_id":"ann"}`))
		for i := 0; i < len(test.headers); i += 2 {
			req.Header.Set(test.headers[i], test.headers[i+1])
		}

		w := httptest.NewRecorder()
		h.ServeHTTP(w, req)
		if allowed := w.Code == http.StatusNoContent; allowed != test.allowed || (!allowed && (w.Code != http.StatusForbidden || !strings.Contains(w.Body.String(), `"INVALID"`))) {
			t.Errorf("%s: got %d %s, want allowed %v", name, w.Code, w.Body, test.allowed)
		}
	}
}

func TestCrossOriginProfilingRequestsAreRejected(t *testing.T) {
	rest, err := New(Options{Metrics: NewMetrics(), Profiles: http.DefaultServeMux}).newREST(&serve.Table{}, nil)
	if err != nil {
		t.Fatal(err)
	}

	for site, code := range map[string]int{"cross-site": http.StatusForbidden, "same-site": http.StatusForbidden, "none": http.StatusOK, "": http.StatusOK} {
		for _, path := range []string{"/debug/pprof/", "/debug/pprof/profile?seconds=nothing", "/debug/pprof/trace?seconds=0.001"} {
			if code == http.StatusOK && strings.Contains(path, "nothing") {
				continue // an accepted one takes 30 seconds
			}

			req := httptest.NewRequest(http.MethodGet, path, nil)
			req.Header.Set("Sec-Fetch-Site", site)
			w := httptest.NewRecorder()

			New(Options{Metrics: NewMetrics()}).requirePrincipal(rest).ServeHTTP(w, req)
			if w.Code != code {
				t.Errorf("%s with Sec-Fetch-Site %q: got %d, want %d", path, site, w.Code, code)
			}
		}
	}
}

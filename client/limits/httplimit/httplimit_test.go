package httplimit_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client/clientip"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// Both headers are lists of quoted policy names with parameters, as in draft-ietf-httpapi-ratelimit-headers.
func TestSetHeaders(t *testing.T) {
	base := limits.State{PolicyName: "per-minute", Limit: 100, Remaining: 42, Window: time.Minute}
	change := func(f func(s *limits.State)) limits.State {
		s := base
		f(&s)
		return s
	}

	for name, tt := range map[string]struct {
		d                    limits.Decision
		resetIn              time.Duration
		policy, limit, retry string
	}{
		"allowed": {
			d: limits.Decision{Allowed: true, Limits: []limits.State{base}}, resetIn: 30 * time.Second,
			policy: `"per-minute";q=100;w=60`, limit: `"per-minute";r=42;t=30`,
		},
		"a window with a fraction of a second is omitted, the reset time is rounded up": {
			d: limits.Decision{Allowed: true, Limits: []limits.State{
				change(func(s *limits.State) { s.Window = 1500 * time.Millisecond }),
			}},
			resetIn: 300 * time.Millisecond, policy: `"per-minute";q=100`, limit: `"per-minute";r=42;t=1`,
		},
		"a reset time in the past becomes 0": {
			d: limits.Decision{Allowed: true, Limits: []limits.State{base}}, resetIn: -time.Hour,
			policy: `"per-minute";q=100;w=60`, limit: `"per-minute";r=42;t=0`,
		},
		"shadow limits are omitted, others keep their order": {
			d: limits.Decision{Allowed: true, Limits: []limits.State{
				base,
				change(func(s *limits.State) { s.PolicyName, s.Shadow = "watched", true }),
				change(func(s *limits.State) {
					s.PolicyName = "daily"
					s.Limit = 5000
					s.Remaining = 4900
					s.Window = 24 * time.Hour
				}),
			}},
			resetIn: 30 * time.Second,
			policy:  `"per-minute";q=100;w=60, "daily";q=5000;w=86400`, limit: `"per-minute";r=42;t=30, "daily";r=4900;t=30`,
		},
		"a limit that denied has its retry time": {
			d: limits.Decision{RetryAfter: 7200 * time.Millisecond, Limits: []limits.State{
				change(func(s *limits.State) { s.Denied, s.Remaining, s.RetryAfter = true, 0, 7200*time.Millisecond }), base,
			}},
			resetIn: 30 * time.Second,
			policy:  `"per-minute";q=100;w=60, "per-minute";q=100;w=60`, limit: `"per-minute";r=0;t=8, "per-minute";r=42;t=30`, retry: "8",
		},
		"Retry-After is at least one second": {
			d: limits.Decision{RetryAfter: 0}, retry: "1",
		},
		"no Retry-After if waiting does not help": {
			d: limits.Decision{RetryAfter: -1, Limits: []limits.State{
				change(func(s *limits.State) { s.Denied, s.RetryAfter = true, -1 }),
			}},
			resetIn: 30 * time.Second, policy: `"per-minute";q=100;w=60`, limit: `"per-minute";r=42;t=30`,
		},
		"no limit applied":     {d: limits.Decision{Allowed: true, Remaining: limits.Unlimited}},
		"allowed from a lease": {d: limits.Decision{Allowed: true, Remaining: 12}},
		"denied from a lease":  {d: limits.Decision{RetryAfter: 1900 * time.Millisecond}, retry: "2"},
		"only shadow limits":   {d: limits.Decision{Allowed: true, Limits: []limits.State{change(func(s *limits.State) { s.Shadow = true })}}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { // fake time makes the remaining seconds exact
				for i := range tt.d.Limits {
					tt.d.Limits[i].ResetAt = time.Now().Add(tt.resetIn)
				}

				h := make(http.Header)
				httplimit.SetHeaders(h, &tt.d)
				if h.Get("RateLimit-Policy") != tt.policy || h.Get("RateLimit") != tt.limit || h.Get("Retry-After") != tt.retry {
					t.Errorf("SetHeaders set unexpected headers: %v", h)
				}
				if (tt.policy == "" && h.Values("RateLimit-Policy") != nil) || (tt.retry == "" && h.Values("Retry-After") != nil) {
					t.Errorf("got headers with empty values, want them omitted: %v", h)
				}
			})
		})
	}
}

func TestKeys(t *testing.T) {
	header := func(value string) func(*http.Request) {
		return func(r *http.Request) { r.Header.Set("X-Api-Key", value) }
	}

	from := func(addr string) func(*http.Request) { return func(r *http.Request) { r.RemoteAddr = addr } }
	behindProxy := httplimit.ByNetwork(clientip.XForwardedFor(netip.MustParsePrefix("10.0.0.0/8")))

	proxied := func(client string) func(*http.Request) {
		return func(r *http.Request) {
			r.RemoteAddr = "10.0.0.1:80"
			r.Header.Set("X-Forwarded-For", client)
		}
	}

	for name, tt := range map[string]struct {
		key     httplimit.Key
		prepare func(*http.Request)
		want    limits.Request
		limited bool
	}{
		"IPv4":                   {httplimit.ByIP, from("192.0.2.7:1234"), limits.Request{IP: "192.0.2.7", Resource: "/orders"}, true},
		"IPv6":                   {httplimit.ByIP, from("[2001:db8:1:2:3::7]:1234"), limits.Request{IP: "2001:db8:1:2::", Resource: "/orders"}, true},
		"address without port":   {httplimit.ByIP, from("192.0.2.7"), limits.Request{IP: "192.0.2.7", Resource: "/orders"}, true},
		"no address":             {key: httplimit.ByIP, prepare: from("")},
		"IPv4 behind a proxy":    {behindProxy, proxied("192.0.2.7"), limits.Request{IP: "192.0.2.7", Resource: "/orders"}, true},
		"IPv6 behind a proxy":    {behindProxy, proxied("2001:db8:1:2:3::7"), limits.Request{IP: "2001:db8:1:2::", Resource: "/orders"}, true},
		"no connection address":  {key: behindProxy, prepare: from("@")},
		"header":                 {httplimit.ByHeader("X-Api-Key"), header("k"), limits.Request{Client: "k", Resource: "/orders"}, true},
		"header in another case": {httplimit.ByHeader("x-api-key"), header("k"), limits.Request{Client: "k", Resource: "/orders"}, true},
		"empty header":           {key: httplimit.ByHeader("X-Api-Key"), prepare: header("")},
		"another header":         {key: httplimit.ByHeader("Authorization"), prepare: header("k")},
	} {
		t.Run(name, func(t *testing.T) {
			r := httptest.NewRequest(http.MethodGet, "/orders?page=2", nil)
			tt.prepare(r)
			got, limited := tt.key(r)
			if limited != tt.limited || (limited && (got.Client != tt.want.Client || got.IP != tt.want.IP || got.Resource != tt.want.Resource)) {
				t.Errorf("unexpected key: request %+v, limited %v", got, limited)
			}
		})
	}
}

func TestLimiterWithoutLoggerFailsOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := fake.New(t, "n1")
		sdk := fakeclient.Dial(cluster, time.Second)
		cluster.All()[0].Stop()

		limiter := httplimit.New(sdk.Limits(), httplimit.ByIP, nil)
		next := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })
		resp := httptest.NewRecorder()
		limiter.Wrap(next).ServeHTTP(resp, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))

		if resp.Code != http.StatusNoContent {
			t.Errorf("status during an outage = %d, want that of the wrapped handler", resp.Code)
		}
	})
}

// serveDuringOutage returns the response to a request while the cluster is unavailable. The request must not reach the wrapped handler.
func serveDuringOutage(t *testing.T, opts *httplimit.Options) *httptest.ResponseRecorder {
	t.Helper()
	cluster := fake.New(t, "n1")
	sdk := fakeclient.Dial(cluster, time.Second)
	cluster.All()[0].Stop()

	next := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the wrapped handler was called") })
	limited := httplimit.New(sdk.Limits(), httplimit.ByIP, opts).Wrap(next)
	resp := httptest.NewRecorder()
	limited.ServeHTTP(resp, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))
	return resp
}

func TestFailClosedRejectsRequestsDuringOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		resp := serveDuringOutage(t, &httplimit.Options{FailClosed: true})

		if resp.Code != http.StatusServiceUnavailable {
			t.Errorf("status = %d, want 503", resp.Code)
		}
		if h := resp.Header(); h.Get("Retry-After") != "1" || h.Get("Content-Type") != "application/problem+json" {
			t.Errorf("headers = %v, want Retry-After and the content type of a problem document", h)
		}

		var problem struct{ Status int }
		if err := json.Unmarshal(resp.Body.Bytes(), &problem); err != nil || problem.Status != http.StatusServiceUnavailable {
			t.Errorf("body = %s (error %v), want a problem document with status 503", resp.Body, err)
		}
	})
}

func TestOnErrorTakesPrecedenceOverFailClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		resp := serveDuringOutage(t, &httplimit.Options{
			FailClosed: true,
			OnError: func(w http.ResponseWriter, _ *http.Request, _ error, _ http.Handler) {
				w.WriteHeader(http.StatusTeapot)
			},
		})

		if resp.Code != http.StatusTeapot || resp.Body.Len() != 0 {
			t.Errorf("got status %d and body %q, want only the response of OnError", resp.Code, resp.Body)
		}
	})
}

package httplimit_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
	"github.com/holdfastdb/holdfast/cluster-tests/sdk/sdktest"
)

// countingHandler is a handler that counts its requests.
type countingHandler struct{ n int }

func (s *countingHandler) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	s.n++
	_, _ = io.WriteString(w, "hello")
}

// get sends a GET request to h, with key in the X-Api-Key header unless key is empty.
func get(h http.Handler, key string) *httptest.ResponseRecorder {
	req := httptest.NewRequest(http.MethodGet, "/orders", nil)
	if key != "" {
		req.Header.Set("X-Api-Key", key)
	}

	w := httptest.NewRecorder()
	h.ServeHTTP(w, req)
	return w
}

// rateLimitPattern matches the values of RateLimit and RateLimit-Policy. For a quota of a year, RateLimit-Policy has no window.
var rateLimitPattern = regexp.MustCompile(`^"(\S+)";[qr]=(\d+)(?:;t=(\d+))?$`)

// parseRateLimit parses a RateLimit or RateLimit-Policy value of the named policy. tokens is the r (remaining) or q (quota)
// parameter. resetSeconds is the t parameter, or 0 if that is absent.
func parseRateLimit(t *testing.T, value, name string) (tokens, resetSeconds int) {
	t.Helper()
	m := rateLimitPattern.FindStringSubmatch(value)
	if m == nil || m[1] != name {
		t.Fatalf("%q is not a field of policy %q", value, name)
	}

	tokens, _ = strconv.Atoi(m[2])
	resetSeconds, _ = strconv.Atoi(m[3])
	return tokens, resetSeconds
}

func TestRequestsOverLimitGet429(t *testing.T) {
	defer sdktest.Quota(t, cluster, "http", "client", "key-of-http", 2)()
	next := &countingHandler{}

	h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key"), nil).Wrap(next)
	const year = 366 * 24 * 3600
	for left := 1; left >= 0; left-- {
		w := get(h, "key-of-http")
		if w.Code != http.StatusOK || w.Body.String() != "hello" || w.Header().Values("Retry-After") != nil {
			t.Fatalf("request with %d tokens left: got status %d and headers %v, want 200 without Retry-After", left, w.Code, w.Header())
		}

		if quota, _ := parseRateLimit(t, w.Header().Get("RateLimit-Policy"), "http"); quota != 2 {
			t.Errorf("got headers %v, want a quota of 2 in RateLimit-Policy", w.Header())
		}
		if remaining, reset := parseRateLimit(t, w.Header().Get("RateLimit"), "http"); remaining != left || reset < 0 || reset > year {
			t.Errorf("want %d remaining in RateLimit, got headers %v", left, w.Header())
		}
	}

	w := get(h, "key-of-http")
	if w.Code != http.StatusTooManyRequests || w.Header().Get("Content-Type") != "application/problem+json" || next.n != 2 {
		t.Fatalf("beyond the limit: %d %v, the handler served %d", w.Code, w.Header(), next.n)
	}

	retry, err := strconv.Atoi(w.Header().Get("Retry-After"))
	if err != nil || retry < 1 || retry > year {
		t.Errorf("Retry-After = %q, want one second to one year", w.Header().Get("Retry-After"))
	}

	if quota, _ := parseRateLimit(t, w.Header().Get("RateLimit-Policy"), "http"); quota != 2 {
		t.Errorf("got headers %v, want a quota of 2 in RateLimit-Policy", w.Header())
	}
	if remaining, wait := parseRateLimit(t, w.Header().Get("RateLimit"), "http"); remaining != 0 || wait != retry {
		t.Errorf("got headers %v, want RateLimit with r=0 and t equal to Retry-After", w.Header())
	}

	var problem struct {
		Type, Title string
		Status      int
		Violated    []string `json:"violated-policies"`
	}
	if err := json.Unmarshal(w.Body.Bytes(), &problem); err != nil {
		t.Fatal(err)
	}
	if !strings.HasSuffix(problem.Type, "#quota-exceeded") || problem.Status != 429 || problem.Title == "" || !slices.Equal(problem.Violated, []string{"http"}) {
		t.Errorf("got problem document %s, want quota-exceeded for policy http", w.Body)
	}

	if w := get(h, "key-of-somebody-else"); w.Code != http.StatusOK || w.Header().Values("RateLimit") != nil {
		t.Errorf("a client without a policy: %d %v", w.Code, w.Header())
	}
}

func TestRequestsWithoutKeyAreNotLimited(t *testing.T) {
	next := &countingHandler{}
	h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key"), nil).Wrap(next)
	w := get(h, "")
	if w.Code != http.StatusOK || next.n != 1 || w.Header().Values("RateLimit") != nil || w.Header().Values("RateLimit-Policy") != nil {
		t.Errorf("got status %d and headers %v, want 200 without rate limit headers", w.Code, w.Header())
	}
}

func TestEachAddressHasItsOwnQuota(t *testing.T) {
	defer sdktest.Quota(t, cluster, "by-ip", "ip", "*", 1)()
	h := httplimit.New(sdk.Limits(), httplimit.ByIP, nil).Wrap(&countingHandler{})
	statusFor := func(addr string) int {
		req := httptest.NewRequest(http.MethodGet, "/", nil)
		req.RemoteAddr = addr
		w := httptest.NewRecorder()
		h.ServeHTTP(w, req)
		return w.Code
	}

	codes := []int{statusFor("192.0.2.1:10"), statusFor("192.0.2.1:11"), statusFor("192.0.2.2:10")}
	if !slices.Equal(codes, []int{200, 429, 200}) {
		t.Errorf("two requests from one address and one from another: got %v, want [200 429 200]", codes)
	}
}

func TestMalformedValuesDoNotBypassLimit(t *testing.T) {
	defer sdktest.Quota(t, cluster, "strict", "client", "*", 1)()
	for name, path := range map[string]string{"long": strings.Repeat("x", 600), "not UTF-8": "%ff", "with a NUL": "%00"} {
		h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key"), nil).Wrap(&countingHandler{})
		leased := httplimit.New(cluster.ClientFor(t).Limits(), httplimit.ByHeader("X-Api-Key"), &httplimit.Options{Leased: true})

		statusFor := func(h http.Handler, key, path string) int {
			req := httptest.NewRequest(http.MethodGet, "/"+path, nil)
			req.Header.Set("X-Api-Key", key)
			w := httptest.NewRecorder()
			h.ServeHTTP(w, req)
			return w.Code
		}
		if codes := []int{statusFor(h, name, ""), statusFor(h, name, path), statusFor(leased.Wrap(&countingHandler{}), name, path)}; !slices.Equal(codes, []int{200, 429, 429}) {
			t.Errorf("path that is %s: got %v, want [200 429 429]", name, codes)
		}

		key, err := url.PathUnescape("key-" + path)
		if err != nil {
			t.Fatal(err)
		}

		if codes := []int{statusFor(h, key, ""), statusFor(h, key, ""), statusFor(leased.Wrap(&countingHandler{}), key, "")}; !slices.Equal(codes, []int{200, 429, 429}) {
			t.Errorf("key that is %s: got %v, want [200 429 429]", name, codes)
		}
	}
}

func TestRequestWithInvalidKeyIsRejected(t *testing.T) {
	next := &countingHandler{}
	h := httplimit.New(sdk.Limits(), func(*http.Request) (limits.Request, bool) { return limits.Request{IP: "somewhere"}, true }, nil).Wrap(next)
	if w := get(h, ""); w.Code != http.StatusBadRequest || next.n != 0 || !strings.Contains(w.Body.String(), "is not an IP address") {
		t.Errorf("got status %d and body %s, want 400 for an invalid address", w.Code, w.Body)
	}
}

func TestCanceledRequestIsNotServed(t *testing.T) {
	next := &countingHandler{}
	h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key"), nil).Wrap(next)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	req := httptest.NewRequestWithContext(ctx, http.MethodGet, "/", nil)
	req.Header.Set("X-Api-Key", "hasty")
	h.ServeHTTP(httptest.NewRecorder(), req)
	if next.n != 0 {
		t.Error("the handler was called without a decision")
	}
}

func TestKeyFuncSetsRequestWeight(t *testing.T) {
	defer sdktest.Quota(t, cluster, "weighed", "client", "weigher", 10)()
	h := httplimit.New(sdk.Limits(), func(*http.Request) (limits.Request, bool) {
		return limits.Request{Client: "weigher", Weight: 6}, true
	}, nil).Wrap(&countingHandler{})

	first := get(h, "")
	second := get(h, "")
	if left, _ := parseRateLimit(t, first.Header().Get("RateLimit"), "weighed"); first.Code != 200 || left != 4 || second.Code != 429 {
		t.Errorf("got status %d with headers %v, then %d; want 200 with 4 remaining, then 429", first.Code, first.Header(), second.Code)
	}
}

func TestLeasedDecisionsHaveNoRateLimitHeaders(t *testing.T) {
	defer sdktest.Quota(t, cluster, "leased", "client", "leaser", 3)()
	next := &countingHandler{}
	// A new client has no cached leases or denials.
	l := httplimit.New(cluster.ClientFor(t).Limits(), httplimit.ByHeader("X-Api-Key"), &httplimit.Options{Leased: true})

	h := l.Wrap(next)
	if w := get(h, "leaser"); w.Code != http.StatusOK || w.Header().Values("RateLimit") != nil {
		t.Errorf("got status %d and headers %v, want 200 without rate limit headers", w.Code, w.Header())
	}

	// Regardless of how many tokens the client has leased, the limit of 3 must deny the fifth request, with a Retry-After header.
	var last *httptest.ResponseRecorder
	for range 4 {
		last = get(h, "leaser")
	}

	if retry, err := strconv.Atoi(last.Header().Get("Retry-After")); last.Code != 429 || err != nil || retry < 1 || next.n > 3 {
		t.Errorf("got status %d, headers %v and %d served requests; want 429 with Retry-After and at most 3", last.Code, last.Header(), next.n)
	}
}

// closedLimits returns the Limits API of a closed client. All its calls fail, which simulates an outage.
func closedLimits(t *testing.T) *limits.Service {
	t.Helper()
	c := cluster.ClientFor(t)
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	return c.Limits()
}

func TestOutageFailsOpenAndLogsWarning(t *testing.T) {
	for _, leased := range []bool{false, true} {
		next := &countingHandler{}
		var log bytes.Buffer
		l := httplimit.New(closedLimits(t), httplimit.ByHeader("X-Api-Key"), &httplimit.Options{
			Leased: leased,
			Logger: slog.New(slog.NewTextHandler(&log, nil)),
		})

		w := get(l.Wrap(next), "anyone")
		if w.Code != http.StatusOK || next.n != 1 || w.Header().Values("RateLimit") != nil {
			t.Errorf("leased %v: got status %d and headers %v, want 200 without RateLimit", leased, w.Code, w.Header())
		}
		if !strings.Contains(log.String(), "level=WARN") || !strings.Contains(log.String(), "client closed") {
			t.Errorf("leased %v: got log %q, want a warning with the cause", leased, log.String())
		}
	}
}

func TestOnErrorHandlesRequestsDuringOutage(t *testing.T) {
	next := &countingHandler{}
	onError := func(w http.ResponseWriter, r *http.Request, err error, next http.Handler) {
		if !errors.Is(err, client.ErrClosed) {
			t.Errorf("OnError got %v, want ErrClosed", err)
		}

		if r.Header.Get("X-Api-Key") == "trusted" {
			next.ServeHTTP(w, r)
			return
		}

		w.WriteHeader(http.StatusServiceUnavailable)
	}

	h := httplimit.New(closedLimits(t), httplimit.ByHeader("X-Api-Key"), &httplimit.Options{OnError: onError}).Wrap(next)
	if w := get(h, "stranger"); w.Code != http.StatusServiceUnavailable || next.n != 0 {
		t.Errorf("rejected by the hook: %d, served %d", w.Code, next.n)
	}

	if w := get(h, "trusted"); w.Code != http.StatusOK || next.n != 1 {
		t.Errorf("passed on by the hook: %d, served %d", w.Code, next.n)
	}
	if w := get(h, ""); w.Code != http.StatusOK || next.n != 2 {
		t.Errorf("request without an API key during an outage: got status %d, want 200", w.Code)
	}
}

func TestConcurrencySlotIsReleasedWhenHandlerReturnsOrPanics(t *testing.T) {
	defer sdktest.Quota(t, cluster, "http-slots", "client", "key-of-slots", 1)()
	change := &pb.UpdatePolicyRequest{PolicyId: "http-slots", Algorithm: new("concurrency"), Calendar: new(""), TimeWindow: new(3600.0)}
	if _, err := pb.NewPoliciesClient(sdk.Conn()).UpdatePolicy(t.Context(), change); err != nil {
		t.Fatal(err)
	}

	for _, leased := range []bool{false, true} {
		l := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key"), &httplimit.Options{Leased: leased})
		entered := 0

		h := l.Wrap(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			if w := get(l.Wrap(&countingHandler{}), "key-of-slots"); w.Code != http.StatusTooManyRequests {
				t.Errorf("while the slot is in use: got status %d", w.Code)
			}
			if entered++; entered == 2 {
				panic(http.ErrAbortHandler)
			}
		}))

		for range 3 {
			func() {
				defer func() { _ = recover() }()
				get(h, "key-of-slots")
			}()
		}

		if entered != 3 {
			t.Errorf("leased %v: %d of 3 requests were served", leased, entered)
		}
	}
}

func TestPermanentErrorRejectsRequest(t *testing.T) {
	next := &countingHandler{}
	var log bytes.Buffer
	l := httplimit.New(sdk.Limits(), func(*http.Request) (limits.Request, bool) {
		return limits.Request{Client: "ann", Policies: []string{"typo"}}, true
	}, &httplimit.Options{Logger: slog.New(slog.NewTextHandler(&log, nil))})

	if w := get(l.Wrap(next), ""); w.Code != http.StatusInternalServerError || next.n != 0 || !strings.Contains(log.String(), "typo") {
		t.Errorf("got status %d, %d served requests and the log %q", w.Code, next.n, log.String())
	}

	for err, want := range map[error]bool{client.ErrPermission: false, client.ErrUnauthenticated: false, client.ErrConflict: false, client.ErrUnavailable: true} {
		if limits.IsOutage(err) != want {
			t.Errorf("IsOutage(%v): want %v", err, want)
		}
	}
}

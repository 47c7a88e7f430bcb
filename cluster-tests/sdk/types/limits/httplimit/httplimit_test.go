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
)

// served is a handler that counts its requests.
type served struct{ n int }

func (s *served) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	s.n++
	_, _ = io.WriteString(w, "hello")
}

// get sends a request with a key to a handler.
func get(h http.Handler, key string) *httptest.ResponseRecorder {
	q := httptest.NewRequest(http.MethodGet, "/orders", nil)
	if key != "" {
		q.Header.Set("X-Api-Key", key)
	}

	w := httptest.NewRecorder()
	h.ServeHTTP(w, q)
	return w
}

// fields matches the values of RateLimit and RateLimit-Policy. For a quota of a year, RateLimit-Policy has no window.
var fields = regexp.MustCompile(`^"(\S+)";[qr]=(\d+)(?:;t=(\d+))?$`)

func numbers(t *testing.T, value, name string) (a, b int) {
	t.Helper()
	m := fields.FindStringSubmatch(value)
	if m == nil || m[1] != name {
		t.Fatalf("%q is not a field of policy %q", value, name)
	}

	a, _ = strconv.Atoi(m[2])
	b, _ = strconv.Atoi(m[3])
	return a, b
}

func TestRequestsPassUntilTheLimitAndThenGet429(t *testing.T) {
	defer cluster.Quota("http", "client", "key-of-http", 2)()
	next := &served{}

	h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key")).Wrap(next)
	const year = 366 * 24 * 3600
	for left := 1; left >= 0; left-- {
		w := get(h, "key-of-http")
		if w.Code != http.StatusOK || w.Body.String() != "hello" || w.Header().Values("Retry-After") != nil {
			t.Fatalf("with %d left: %d %v", left, w.Code, w.Header())
		}

		if q, _ := numbers(t, w.Header().Get("RateLimit-Policy"), "http"); q != 2 {
			t.Errorf("policy %v", w.Header())
		}
		if r, reset := numbers(t, w.Header().Get("RateLimit"), "http"); r != left || reset < 0 || reset > year {
			t.Errorf("with %d left: %v", left, w.Header())
		}
	}

	w := get(h, "key-of-http")
	if w.Code != http.StatusTooManyRequests || w.Header().Get("Content-Type") != "application/problem+json" || next.n != 2 {
		t.Fatalf("beyond the limit: %d %v, the handler served %d", w.Code, w.Header(), next.n)
	}

	retry, err := strconv.Atoi(w.Header().Get("Retry-After"))
	if err != nil || retry < 1 || retry > year {
		t.Errorf("Retry-After %q", w.Header().Get("Retry-After"))
	}

	if q, _ := numbers(t, w.Header().Get("RateLimit-Policy"), "http"); q != 2 {
		t.Errorf("policy %v", w.Header())
	}
	if r, wait := numbers(t, w.Header().Get("RateLimit"), "http"); r != 0 || wait != retry {
		t.Errorf("denied: %v", w.Header())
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
		t.Errorf("problem %s", w.Body)
	}

	if w := get(h, "key-of-somebody-else"); w.Code != http.StatusOK || w.Header().Values("RateLimit") != nil {
		t.Errorf("a client without a policy: %d %v", w.Code, w.Header())
	}
}

func TestRequestsWithoutAKeyPassUnlimited(t *testing.T) {
	next := &served{}
	h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key")).Wrap(next)
	w := get(h, "")
	if w.Code != http.StatusOK || next.n != 1 || w.Header().Values("RateLimit") != nil || w.Header().Values("RateLimit-Policy") != nil {
		t.Errorf("%d %v", w.Code, w.Header())
	}
}

func TestEachAddressHasItsOwnQuota(t *testing.T) {
	defer cluster.Quota("by-ip", "ip", "*", 1)()
	h := httplimit.New(sdk.Limits(), httplimit.ByIP).Wrap(&served{})
	ask := func(addr string) int {
		q := httptest.NewRequest(http.MethodGet, "/", nil)
		q.RemoteAddr = addr
		w := httptest.NewRecorder()
		h.ServeHTTP(w, q)
		return w.Code
	}

	codes := []int{ask("192.0.2.1:10"), ask("192.0.2.1:11"), ask("192.0.2.2:10")}
	if !slices.Equal(codes, []int{200, 429, 200}) {
		t.Errorf("two requests from one address and one from another: %v", codes)
	}
}

func TestUnusualRequestsDoNotBypassALimit(t *testing.T) {
	defer cluster.Quota("strict", "client", "*", 1)()
	for name, path := range map[string]string{"long": strings.Repeat("x", 600), "not UTF-8": "%ff", "with a NUL": "%00"} {
		h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key")).Wrap(&served{})
		leased := httplimit.New(cluster.ClientFor(t).Limits(), httplimit.ByHeader("X-Api-Key"))
		leased.Leased = true

		ask := func(h http.Handler, key, path string) int {
			q := httptest.NewRequest(http.MethodGet, "/"+path, nil)
			q.Header.Set("X-Api-Key", key)
			w := httptest.NewRecorder()
			h.ServeHTTP(w, q)
			return w.Code
		}
		if codes := []int{ask(h, name, ""), ask(h, name, path), ask(leased.Wrap(&served{}), name, path)}; !slices.Equal(codes, []int{200, 429, 429}) {
			t.Errorf("a path that is %s: %v", name, codes)
		}

		key, err := url.PathUnescape("key-" + path)
		if err != nil {
			t.Fatal(err)
		}

		if codes := []int{ask(h, key, ""), ask(h, key, ""), ask(leased.Wrap(&served{}), key, "")}; !slices.Equal(codes, []int{200, 429, 429}) {
			t.Errorf("a key that is %s: %v", name, codes)
		}
	}
}

func TestARequestWithAnInvalidKeyIsRejected(t *testing.T) {
	next := &served{}
	h := httplimit.New(sdk.Limits(), func(*http.Request) (limits.Request, bool) { return limits.Request{IP: "somewhere"}, true }).Wrap(next)
	if w := get(h, ""); w.Code != http.StatusBadRequest || next.n != 0 || !strings.Contains(w.Body.String(), "is not an IP address") {
		t.Errorf("%d %s", w.Code, w.Body)
	}
}

func TestACancelledRequestIsNotServed(t *testing.T) {
	next := &served{}
	h := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key")).Wrap(next)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	q := httptest.NewRequestWithContext(ctx, http.MethodGet, "/", nil)
	q.Header.Set("X-Api-Key", "hasty")
	h.ServeHTTP(httptest.NewRecorder(), q)
	if next.n != 0 {
		t.Error("the handler was called without a decision")
	}
}

func TestAKeyMayTakeMoreThanOneToken(t *testing.T) {
	defer cluster.Quota("weighed", "client", "weigher", 10)()
	h := httplimit.New(sdk.Limits(), func(*http.Request) (limits.Request, bool) {
		return limits.Request{Client: "weigher", Weight: 6}, true
	}).Wrap(&served{})

	first := get(h, "")
	second := get(h, "")
	if left, _ := numbers(t, first.Header().Get("RateLimit"), "weighed"); first.Code != 200 || left != 4 || second.Code != 429 {
		t.Errorf("%d %v, then %d", first.Code, first.Header(), second.Code)
	}
}

func TestLeasedDecisionsHaveNoRateLimitFields(t *testing.T) {
	defer cluster.Quota("leased", "client", "leaser", 3)()
	next := &served{}
	l := httplimit.New(cluster.ClientFor(t).Limits(), httplimit.ByHeader("X-Api-Key")) // a new client, without leases or denials of an earlier round
	l.Leased = true

	h := l.Wrap(next)
	if w := get(h, "leaser"); w.Code != http.StatusOK || w.Header().Values("RateLimit") != nil {
		t.Errorf("%d %v", w.Code, w.Header())
	}

	// However many tokens the leases have, four requests must not all pass. A denial says when to retry.
	var last *httptest.ResponseRecorder
	for range 4 {
		last = get(h, "leaser")
	}

	if retry, err := strconv.Atoi(last.Header().Get("Retry-After")); last.Code != 429 || err != nil || retry < 1 || next.n > 3 {
		t.Errorf("%d %v, served %d", last.Code, last.Header(), next.n)
	}
}

// broken returns the limits of a closed client, which cannot decide anything.
func broken(t *testing.T) *limits.Limits {
	t.Helper()
	c := cluster.ClientFor(t)
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	return c.Limits()
}

func TestWithoutADecisionRequestsPassAndTheReasonIsLogged(t *testing.T) {
	for _, leased := range []bool{false, true} {
		next := &served{}
		var log bytes.Buffer
		l := httplimit.New(broken(t), httplimit.ByHeader("X-Api-Key"))
		l.Leased = leased
		l.Logger = slog.New(slog.NewTextHandler(&log, nil))

		w := get(l.Wrap(next), "anyone")
		if w.Code != http.StatusOK || next.n != 1 || w.Header().Values("RateLimit") != nil {
			t.Errorf("leased %v: %d %v", leased, w.Code, w.Header())
		}
		if !strings.Contains(log.String(), "level=WARN") || !strings.Contains(log.String(), "client closed") {
			t.Errorf("leased %v: log %q", leased, log.String())
		}
	}
}

func TestOnErrorDecidesWithoutADecision(t *testing.T) {
	next := &served{}
	l := httplimit.New(broken(t), httplimit.ByHeader("X-Api-Key"))
	l.OnError = func(w http.ResponseWriter, r *http.Request, err error, next http.Handler) {
		if !errors.Is(err, client.ErrClosed) {
			t.Errorf("the error is %v", err)
		}

		if r.Header.Get("X-Api-Key") == "trusted" {
			next.ServeHTTP(w, r)
			return
		}

		w.WriteHeader(http.StatusServiceUnavailable)
	}

	h := l.Wrap(next)
	if w := get(h, "stranger"); w.Code != http.StatusServiceUnavailable || next.n != 0 {
		t.Errorf("rejected by the hook: %d, served %d", w.Code, next.n)
	}

	if w := get(h, "trusted"); w.Code != http.StatusOK || next.n != 1 {
		t.Errorf("passed on by the hook: %d, served %d", w.Code, next.n)
	}
	if w := get(h, ""); w.Code != http.StatusOK || next.n != 2 {
		t.Errorf("a request that is not limited needs no decision: %d", w.Code)
	}
}

func TestASlotIsFreedWhenTheHandlerReturnsOrPanics(t *testing.T) {
	defer cluster.Quota("http-slots", "client", "key-of-slots", 1)()
	change := &pb.UpdatePolicyRequest{PolicyId: "http-slots", Algorithm: new("concurrency"), Calendar: new(""), TimeWindow: new(3600.0)}
	if _, err := pb.NewPoliciesClient(sdk.Conn()).UpdatePolicy(t.Context(), change); err != nil {
		t.Fatal(err)
	}

	for _, leased := range []bool{false, true} {
		l := httplimit.New(sdk.Limits(), httplimit.ByHeader("X-Api-Key"))
		entered := 0
		l.Leased = leased

		h := l.Wrap(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			if w := get(l.Wrap(&served{}), "key-of-slots"); w.Code != http.StatusTooManyRequests {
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

func TestAnErrorThatIsNoOutageRejectsTheRequest(t *testing.T) {
	next := &served{}
	var log bytes.Buffer
	l := httplimit.New(sdk.Limits(), func(*http.Request) (limits.Request, bool) {
		return limits.Request{Client: "ann", Policies: []string{"typo"}}, true
	})

	l.Logger = slog.New(slog.NewTextHandler(&log, nil))
	if w := get(l.Wrap(next), ""); w.Code != http.StatusInternalServerError || next.n != 0 || !strings.Contains(log.String(), "typo") {
		t.Errorf("got status %d, %d served requests and the log %q", w.Code, next.n, log.String())
	}

	for err, want := range map[error]bool{client.ErrPermission: false, client.ErrUnauthenticated: false, client.ErrConflict: false, client.ErrUnavailable: true} {
		if limits.IsOutage(err) != want {
			t.Errorf("%v: want an outage: %v", err, want)
		}
	}
}

//nolint:bodyclose // listen closes the bodies when the test ends
package ofrep

import (
	"bufio"
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/serve/sse"
)

const allowedOrigin = "https://app.example"

// behindServer routes the requests of n through an rpc.Server, which is not ready until open is called.
func behindServer(t *testing.T, n *fakeNode) (s *rpc.Server, open func()) {
	service := &serve.Service{Protocol: n.handler}
	s = rpc.New(rpc.Options{
		Types:   []serve.Type{{Area: access.Flags, Protocol: Protocol, Open: func(serve.Env) (*serve.Service, error) { return service, nil }}},
		Metrics: rpc.NewMetrics(), Log: slog.New(slog.DiscardHandler), Hosts: []string{"example.com"}, Origins: []string{allowedOrigin},
	})

	n.handler = s.HTTP
	cluster := servetest.New(t, nil)
	t.Cleanup(cluster.Close)
	t.Cleanup(func() { s.Close(context.Background()) })

	return s, func() {
		if err := s.Open(cluster); err != nil {
			t.Error(err)
		}
	}
}

// listen serves n over HTTP, with read and write timeouts and a limit on active connections. send makes a request on a new
// connection.
func listen(t *testing.T, n *fakeNode, connections int) (s *rpc.Server, send func(method, path string) *http.Response) {
	s, open := behindServer(t, n)
	open()
	l := memnet.Listen(1 << 16)
	server := &http.Server{Handler: s.HTTP, ReadTimeout: 15 * time.Second, WriteTimeout: time.Minute, ConnContext: rpc.WithConnection}
	go func() { _ = server.Serve(rpc.LimitListener(l, connections)) }()
	t.Cleanup(func() { _ = server.Close() })

	transport := &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return l.DialContext(ctx) }}
	return s, func(method, path string) *http.Response {
		resp, err := transport.RoundTrip(httptest.NewRequest(method, "http://localhost"+path, nil))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = resp.Body.Close() })
		return resp
	}
}

func TestRequestsWaitForNodeStartup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, document)
		_, open := behindServer(t, n)
		expect(t, n.post("/ok", ""), 400, `"key":"ok","errorCode":"GENERAL"`, "not ready")
		time.AfterFunc(time.Second, open)
		expect(t, n.post("/ok", ""), 200)
	})
}

func TestEvaluationsBypassConnectionLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, send := listen(t, newNode(t, document), 0)
		if rest, ofrep := send("GET", "/openapi.json").StatusCode, send("POST", flagsPath).StatusCode; rest != 429 || ofrep != 200 {
			t.Errorf("got %d for REST and %d for OFREP, want 429 and 200", rest, ofrep)
		}
	})
}

func TestFullMemoryBudgetDoesNotCauseStatus429(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		memory := budget.New(64 << 20)
		reservation := memory.NewReservation(access.Account{})
		defer reservation.Release()

		others := memory.NewReservation(access.Account{})
		defer others.Release()
		others.ForceReserve(64 << 20)

		ctx := budget.NewContext(access.With(t.Context(), access.Unrestricted(access.LocalName)), reservation)
		body := `{"context":{"targetingKey":"` + strings.Repeat("a", 2*smallBodyBytes) + `"}}`
		w := httptest.NewRecorder()
		newNode(t, document).handler.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", flagsPath+"/ok", strings.NewReader(body)))
		expect(t, w, 400, `"errorCode":"GENERAL"`)
	})
}

func TestEventStreamsDoNotLockOutOtherClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, send := listen(t, newNode(t, document), 1)
		for range 20 {
			send("GET", eventsPath)
		}

		if got := send("GET", "/openapi.json").StatusCode; got != 200 {
			t.Errorf("got status %d, want 200", got)
		}
	})
}

func TestEventStreamOutlivesTimeoutsButNotShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, document)
		s, send := listen(t, n, 1)

		lines := bufio.NewReader(send("GET", eventsPath+"?selector=flagSetId%3Ddefault").Body)
		start := time.Now()
		next := func(revision string, at time.Duration) {
			t.Helper()
			var line string
			var err error
			for err == nil && !strings.HasPrefix(line, "data:") {
				line, err = lines.ReadString('\n')
			}

			if want := `data: {"type":"refetchEvaluation","etag":"` + revision + "\"}\n"; line != want || time.Since(start) != at {
				t.Fatalf("got %q, %v after %v, want %q after %v", line, err, time.Since(start), want, at)
			}
		}

		next("1", 0)
		time.AfterFunc(10*time.Minute+time.Second, func() { n.write(t, timed) })
		next("2", 10*time.Minute+time.Second)
		next("2", 10*time.Minute+sse.HeartbeatInterval) // the set now depends on time

		s.CloseHTTPStreams()
		if rest, err := io.ReadAll(lines); err != nil || string(rest) != "\n" {
			t.Errorf("got %q, %v, want the end of the stream", rest, err)
		}
	})
}

func TestAllowedOriginsCanOnlyEvaluate(t *testing.T) {
	n := newNode(t, document)
	s, open := behindServer(t, n)
	open()

	for _, test := range []struct {
		method, path, origin string
		status               int
		header, want         string
	}{
		{"OPTIONS", flagsPath, allowedOrigin, 204, "Allow-Headers", "flagd-selector"},
		{"POST", flagsPath, allowedOrigin, 200, "Allow-Origin", allowedOrigin},
		{"POST", flagsPath, allowedOrigin, 200, "Expose-Headers", "ETag"},
		{"POST", flagsPath, "http://example.com", 200, "Allow-Origin", ""},
		{"POST", flagsPath, "https://other.example", 403, "Allow-Origin", ""},
		{"GET", eventsPath, "https://other.example", 403, "Allow-Origin", ""},
		{"POST", "/api/v1/flags/p/f/kill", allowedOrigin, 403, "Allow-Origin", ""},
	} {
		w := httptest.NewRecorder()
		r := httptest.NewRequest(test.method, test.path, nil)
		r.Header.Set("Origin", test.origin)
		r.Header.Set("Access-Control-Request-Headers", "flagd-selector")

		s.HTTP.ServeHTTP(w, r)
		if got := w.Header().Get("Access-Control-" + test.header); w.Code != test.status || got != test.want {
			t.Errorf("got %d and %q, want %+v", w.Code, got, test)
		}
	}
}

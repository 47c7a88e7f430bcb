package rpc

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func withPreauth(l net.Listener) net.Listener {
	return LimitListener(preauth.Listen(l, 4, preauth.Limits{}, func(string) {}), 4)
}

func TestUnauthenticatedClientsCannotEvictAuthenticatedConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		public := []access.Grant{{Role: access.Read, Area: access.Cluster, Pattern: "*"}, {Role: access.Read, Area: access.Flags, Pattern: "*"}}
		s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Auth: Auth{HTTP: true, Anonymous: public}})
		s.open.Store(&services{
			rest: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}),
			authenticate: func(context.Context, access.Credential) (*access.Principal, error) {
				return access.Unrestricted("key:a"), nil
			},
		})

		p := make(pipeListener)
		server := &http.Server{Handler: s.HTTP, ConnContext: WithConnection}
		go func() { _ = server.Serve(withPreauth(p)) }()
		defer server.Close()

		get := func(header string) net.Conn {
			c := p.connect(t)
			_, _ = io.WriteString(c, "GET /work HTTP/1.1\r\nHost: localhost\r\n"+header+"\r\n")
			resp, err := http.ReadResponse(bufio.NewReader(c), nil)
			if err != nil || resp.StatusCode != http.StatusOK {
				t.Fatalf("got %v, %v, want 200", resp, err)
			}

			_ = resp.Body.Close()
			time.Sleep(time.Second)
			return c
		}

		known := get("X-API-Key: a\r\n")
		reader := get("")
		unauthenticated := get("")

		for range 20 {
			get("")
		}

		if closed(reader) {
			t.Error("an anonymous reader was evicted although it connected before the listener was half full")
		}
		if closed(known) || !closed(unauthenticated) {
			t.Errorf("got closed %v with a key and %v without, want false and true", closed(known), closed(unauthenticated))
		}

		for range 4 + healthReserve {
			get("X-API-Key: a\r\n")
		}

		if !closed(known) {
			t.Error("authenticated connections exceed their limit")
		}
	})
}

func TestUnauthenticatedHealthStreamsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Auth: Auth{GRPC: true}})
		l := memnet.Listen(1 << 16)
		go func() { _ = s.GRPC.Serve(withPreauth(l)) }()
		defer s.GRPC.Stop()

		conn, err := grpc.NewClient("passthrough:node", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		health := grpc_health_v1.NewHealthClient(conn)
		for i := range 3000 { // together more than an unauthenticated client may send at a time
			if _, err := health.Check(t.Context(), &grpc_health_v1.HealthCheckRequest{}); err != nil {
				t.Fatalf("check %d: %v", i, err)
			}
			synctest.Wait()
		}

		for i := range maxHealthStreams + 1 {
			st, err := health.Watch(t.Context(), &grpc_health_v1.HealthCheckRequest{})
			if err == nil {
				_, err = st.Recv()
			}
			if rejected := status.Code(err) == codes.ResourceExhausted; rejected != (i == maxHealthStreams) {
				t.Errorf("stream %d: got %v, want only stream %d rejected", i, err, maxHealthStreams)
			}
		}
	})
}

func TestConnectionClosesOnceItsCredentialIsInvalid(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := new(Server)
		p := make(pipeListener, 1)
		l := withPreauth(p)
		defer l.Close()

		client := p.connect(t)
		c, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}

		for range 3 { // each credential has been invalid for a while when the next one is presented
			caller := access.Unrestricted("key:a")
			end := time.Now().Add(time.Hour)
			caller.Valid = func() bool { return time.Now().Before(end) }
			if err := s.trust(WithConnection(t.Context(), c), caller); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Hour + credentialCheckInterval - time.Second)
		}

		if _, err := beginRequest(c.RemoteAddr()); err != nil || closed(client) {
			t.Fatalf("the connection was closed although its credential was renewed: %v", err)
		}
		if time.Sleep(credentialCheckInterval + time.Second); !closed(client) {
			t.Error("a busy connection outlives its credential")
		}
	})
}

func TestPasswordPortAdmitsAnonymousClientsOnlyWithAGrantForItsArea(t *testing.T) {
	grants := []access.Grant{{Role: access.Read, Area: access.Flags, Pattern: "*"}}
	s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Auth: Auth{Anonymous: grants}})

	for area, want := range map[access.Area]bool{access.Flags: true, "kv": false} {
		c := &passwordClient{server: s, addr: &net.TCPAddr{}, area: area, required: true}
		if _, err := c.Authenticate(t.Context(), ""); (err == nil) != want {
			t.Errorf("a port for %s: got the error %v", area, err)
		}
	}
}

func TestMetricsCountAnonymousClients(t *testing.T) {
	m := NewMetrics()
	s := New(Options{Metrics: m, Log: slog.New(slog.DiscardHandler), Auth: Auth{GRPC: true, Anonymous: access.Unrestricted("").Grants}})

	want := func(line string) {
		t.Helper()
		w := httptest.NewRecorder()
		m.Handler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/metrics", nil))
		if !strings.Contains(w.Body.String(), line+"\n") {
			t.Errorf("got %s, want the line %s", w.Body, line)
		}
	}

	err := s.identifyStream(nil, serve.StreamWithContext(t.Context(), nil), &grpc.StreamServerInfo{}, func(any, grpc.ServerStream) error {
		want("holdfast_anonymous_streams 1")
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	want("holdfast_anonymous_streams 0")
	want("holdfast_anonymous_requests_total 1")
}

func TestPerAddressRateLimitAppliesBehindTrustedProxy(t *testing.T) {
	const burst = 40

	loopback := []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
	throughProxy := func(l net.Listener) net.Listener {
		return LimitListener(preauth.Listen(fromLoopback{l}, 4, preauth.Limits{Rate: burst / 4}, func(string) {}), 4)
	}
	start := func() *Server {
		return New(Options{
			Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler),
			Auth: Auth{HTTP: true, GRPC: true}, Web: serve.Web{TrustedProxies: loopback},
		})
	}

	synctest.Test(t, func(t *testing.T) {
		s := start()
		s.open.Store(&services{
			rest: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}),
			authenticate: func(context.Context, access.Credential) (*access.Principal, error) {
				return access.Unrestricted("key:a"), nil
			},
		})

		p := make(pipeListener)
		server := &http.Server{Handler: s.HTTP, ConnContext: WithConnection}
		go func() { _ = server.Serve(throughProxy(p)) }()
		defer server.Close()

		// admitted returns how many of 100 requests pass before the first rejection.
		conn := p.connect(t)
		admitted := func(path, headers string) (n int) {
			for range 100 {
				_, _ = io.WriteString(conn, "GET "+path+" HTTP/1.1\r\nHost: localhost\r\n"+headers+"\r\n")
				resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
				if err != nil {
					t.Fatal(err)
				}
				_ = resp.Body.Close()

				if resp.StatusCode != http.StatusTooManyRequests {
					n++
					continue
				}
				if !resp.Close {
					t.Fatal("a rejected request keeps its connection")
				}
				_ = conn.Close()
				conn = p.connect(t)
				break
			}

			return n
		}

		// The first requests make the proxy's connection an authenticated one, which must not exempt later requests from the limit.
		if got := admitted("/work", "X-Forwarded-For: 192.0.2.1\r\nX-API-Key: a\r\n"); got != 100 {
			t.Errorf("HTTP with a key: got %d requests, want 100", got)
		}
		for _, client := range []string{"192.0.2.2", "192.0.2.1"} {
			if got := admitted("/healthz", "X-Forwarded-For: "+client+"\r\n"); got != burst {
				t.Errorf("HTTP from %s: got %d requests, want %d", client, got, burst)
			}
		}

		if got := admitted("/work", "X-Forwarded-For: 192.0.2.1\r\nX-API-Key: a\r\n"); got != 100 {
			t.Errorf("HTTP with a key from an address that is over its rate: got %d requests, want 100", got)
		}
	})

	synctest.Test(t, func(t *testing.T) {
		s := start()
		l := memnet.Listen(1 << 16)
		go func() { _ = s.GRPC.Serve(throughProxy(l)) }()
		defer s.GRPC.Stop()

		conn, err := grpc.NewClient("passthrough:node", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		admitted := 0
		ctx := metadata.AppendToOutgoingContext(t.Context(), "x-forwarded-for", "192.0.2.1")
		for range 100 {
			_, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
			if status.Code(err) != codes.ResourceExhausted {
				admitted++
			}
			synctest.Wait()
		}
		if admitted != burst {
			t.Errorf("gRPC: got %d calls, want %d", admitted, burst)
		}
	})
}

// fromLoopback is a listener whose connections seem to come from a proxy on the same machine.
type fromLoopback struct{ net.Listener }

func (l fromLoopback) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return loopbackConn{conn}, err
}

type loopbackConn struct{ net.Conn }

func (loopbackConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

func TestOnlyKnownAccessKeyExemptsSignedRequestFromRateLimitOfItsAddress(t *testing.T) {
	const burst = 40
	port := &serve.SignedPort{
		Signature: func(r *http.Request, body func() ([]byte, error)) (*access.Signature, error) {
			return &access.Signature{AccessKeyID: r.Header.Get("Authorization"), Verify: func(string) error {
				_, err := body()
				return err
			}}, nil
		},
		Reject: func(w http.ResponseWriter, err error) { w.Header().Set("Reason", serve.KindOf(err).Reason) },
	}

	synctest.Test(t, func(t *testing.T) {
		proxies := []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
		s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Web: serve.Web{TrustedProxies: proxies}})
		s.open.Store(&services{authenticate: func(_ context.Context, c access.Credential) (*access.Principal, error) {
			if c.Signature.AccessKeyID != "known" {
				return nil, serve.Errorf(serve.Unauthenticated, "unknown access key")
			}
			return nil, cmp.Or(c.Signature.Verify("secret"), serve.Errorf(serve.PermissionDenied, "the signature was verified"))
		}})

		p := make(pipeListener)
		server := &http.Server{Handler: s.SignedHandler(port, true), ConnContext: WithConnection}
		go func() {
			_ = server.Serve(LimitListener(preauth.Listen(fromLoopback{p}, 4, preauth.Limits{Rate: burst / 4}, func(string) {}), 4))
		}()
		defer server.Close()

		reasonFor := func(accessKey string) string {
			conn := p.connect(t)
			defer synctest.Wait()
			defer conn.Close()

			_, _ = io.WriteString(conn, "POST / HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: 192.0.2.1\r\nAuthorization: "+accessKey+"\r\n\r\n")
			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				t.Fatal(err)
			}
			_ = resp.Body.Close()
			return resp.Header.Get("Reason")
		}

		for range burst {
			reasonFor("guessed")
		}
		if got, want := reasonFor("guessed"), serve.KindOf(errUnauthenticatedLimit).Reason; got != want {
			t.Errorf("an unknown access key beyond the limit: got %s, want %s", got, want)
		}
		if got := reasonFor("known"); got != serve.PermissionDenied.Reason {
			t.Errorf("a known access key beyond the limit: got %s, want its signature to be verified", got)
		}
	})
}

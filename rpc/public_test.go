package rpc

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func ticketFor(user any) *access.Principal {
	return &access.Principal{Name: fmt.Sprint("ticket:", user), Public: true}
}

// streamOpener opens connections that each have an idle stream.
type streamOpener struct {
	t            *testing.T
	pipeListener pipeListener
	accepted     chan net.Conn
}

func (s streamOpener) open(p *access.Principal) (client net.Conn, _ error) {
	time.Sleep(minIdle)
	client = s.pipeListener.connect(s.t)
	c, _ := (<-s.accepted).(*connection)
	c.handlers.Add(1)

	err := c.trust(p, p.Account())
	if err != nil {
		_ = c.Close()
	}
	return client, err
}

func newStreams(t *testing.T, working int) streamOpener {
	_, p, accepted := startLimitedListener(t, working)
	return streamOpener{t, p, accepted}
}

func TestOneTicketCannotCloseTheStreamsOfOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStreams(t, 40)
		ann, _ := s.open(ticketFor("ann"))

		admitted := 0
		for range 100 {
			if _, err := s.open(ticketFor("eve")); err == nil {
				admitted++
			} else if !errors.Is(err, errPublicConnections) {
				t.Fatal(err)
			}
		}
		if closed(ann) || admitted != 20 {
			t.Errorf("one ticket got %d of 30 public connections, and another stream is closed: %v; want 20 and false", admitted, closed(ann))
		}
	})
}

func TestTicketConnectionsEvictLargestAccountButNotAPIKeyClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newStreams(t, 40)
		key, _ := s.open(access.Unrestricted("key:shop"))
		ann, _ := s.open(ticketFor("ann"))
		eve, _ := s.open(ticketFor("eve"))
		for range 19 {
			_, _ = s.open(ticketFor("eve"))
		}

		for user := range 200 {
			if _, err := s.open(ticketFor(user)); err != nil {
				t.Fatalf("user %d: %v", user, err)
			}
			if user == 20 && (closed(ann) || !closed(eve)) {
				t.Errorf("got closed %v for ann's only stream and %v for the oldest of eve's streams, want false and true", closed(ann), closed(eve))
			}
		}
		if closed(key) {
			t.Error("public clients have evicted a client with a key")
		}
	})
}

func TestClientAddressIsTakenFromTrustedProxyHeader(t *testing.T) {
	web := serve.Web{TrustedProxies: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}}
	s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Web: web})
	defer s.Close(t.Context())

	for _, test := range []struct{ from, header, want string }{
		{"10.0.0.1:4000", "1.1.1.1, 192.0.2.7, 10.0.0.2", "address:192.0.2.7/32"},
		{"10.0.0.1:4000", "2001:db8::1", "address:2001:db8::/64"},
		{"10.0.0.1:4000", "nonsense", "address:10.0.0.1/32"},
		{"192.0.2.1:4000", "192.0.2.7", "address:192.0.2.1/32"},
	} {
		var overHTTP access.Account
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.RemoteAddr = test.from
		r.Header.Set("X-Forwarded-For", test.header)
		s.withAdmission(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { overHTTP = access.AccountOf(withPeer(r)) })).ServeHTTP(httptest.NewRecorder(), r)

		call := peer.NewContext(t.Context(), &peer.Peer{Addr: net.TCPAddrFromAddrPort(netip.MustParseAddrPort(test.from))})
		call, err := s.identifyCall(metadata.NewIncomingContext(call, metadata.Pairs("x-forwarded-for", test.header)))
		if err != nil {
			t.Fatal(err)
		}
		overGRPC := access.AccountOf(access.With(call, nil))

		if want := (access.Account{Name: test.want, Public: true}); overHTTP != want || overGRPC != want {
			t.Errorf("%+v: got %v over HTTP and %v over gRPC", test, overHTTP, overGRPC)
		}
	}
}

func TestUnfinishedBodiesWithWrongSignaturesDoNotBlockAValidRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler), Memory: 1})
		s.open.Store(&services{authenticate: func(_ context.Context, c access.Credential) (*access.Principal, error) {
			return access.Unrestricted("key:a"), c.Signature.Verify("")
		}})
		port := &serve.SignedPort{Signature: func(_ *http.Request, body func() ([]byte, error)) (*access.Signature, error) {
			return &access.Signature{Verify: func(string) error {
				_, err := body()
				return err
			}}, nil
		}}

		p := make(pipeListener)
		server := &http.Server{ConnContext: WithConnection, Handler: withProblemErrors(func(w http.ResponseWriter, resp *http.Request) error {
			_, err := s.identifySigned(port, true, w, resp)
			return err
		})}
		go func() { _ = server.Serve(LimitListener(p, 1000)) }()
		defer server.Close()
		send := func(declared, sent int) net.Conn {
			c := p.connect(t)
			go func() {
				_, _ = fmt.Fprintf(c, "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%*s", declared, sent, "")
			}()
			synctest.Wait()
			return c
		}

		for range 400 {
			send(maxRequest, 30_000)
		}
		time.Sleep(time.Second)
		if u := s.budget.Usage(); u.PublicUsed != u.Used || u.Used > u.PublicSize || u.Used < u.PublicSize/3 {
			t.Errorf("got %+v, want the share of one address in the public pool to be used up", u)
		}

		resp, err := http.ReadResponse(bufio.NewReader(send(100_000, 100_000)), nil)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if text, _ := io.ReadAll(resp.Body); resp.StatusCode != http.StatusOK {
			t.Errorf("got %d %s, want 200", resp.StatusCode, text)
		}
		_ = server.Close()
		time.Sleep(time.Minute) // for the requests that wait for memory
	})
}

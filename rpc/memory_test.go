package rpc

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func TestJSONSizeEstimatorIgnoresStringContents(t *testing.T) {
	const text = `{"a": [{}, {"b": {"c": "[{\"},{\\"}}], "d": 1}`
	for _, step := range []int{1, len(text)} {
		var c jsonSizeEstimator
		for i := 0; i < len(text); i += step {
			c.scan([]byte(text[i : i+step]))
		}
		if c.containers != 5 || c.items != 2 || c.values != 2 {
			t.Errorf("in parts of %d bytes: got %+v, want 5 containers, 2 items and 2 commas", step, c)
		}
	}
}

// post sends text as the given principal. The handler reads the body, and then calls meanwhile while its memory is still reserved.
func post(ctx context.Context, s *Server, principal, text string, meanwhile func()) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	r := httptest.NewRequestWithContext(access.With(ctx, access.Unrestricted(principal)), http.MethodPost, "/", strings.NewReader(text))
	s.budgeted(jsonCopies, withProblemErrors(func(_ http.ResponseWriter, r *http.Request) error {
		_, err := io.ReadAll(r.Body)
		if err == nil && meanwhile != nil {
			meanwhile()
		}
		return err
	})).ServeHTTP(w, r)
	return w
}

func TestABodyIsChargedForItsDecodedSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Server{budget: newBudget(128 << 20)}
		heavy := "[" + strings.Repeat("{},", codec.MaxItems-1) + "{}]"
		post(t.Context(), s, "key:shop", heavy, func() {
			w := post(t.Context(), s, "key:shop", heavy, nil)
			if w.Code != http.StatusTooManyRequests || !strings.Contains(w.Body.String(), `"OVERLOADED"`) || w.Header().Get("Retry-After") == "" {
				t.Errorf("a second body of %d KB: got %d %s, want OVERLOADED", len(heavy)>>10, w.Code, w.Body)
			}

			if w := post(t.Context(), s, "key:shop", `{"client_id": "ann"}`, nil); w.Code != http.StatusOK {
				t.Errorf("a small body of the same principal: got %d %s, want 200", w.Code, w.Body)
			}
			if w := post(t.Context(), s, "key:bank", `"`+strings.Repeat("x", 4_000_000)+`"`, nil); w.Code != http.StatusOK {
				t.Errorf("a large body of another principal: got %d %s, want 200", w.Code, w.Body)
			}
		})

		if got := s.budget.Usage(); got.Used != 0 || got.Rejected != 1 {
			t.Errorf("afterwards: got %+v, want nothing in use and one rejection", got)
		}
	})
}

func TestABodyWithTooManyItemsIsInvalid(t *testing.T) {
	w := post(t.Context(), &Server{budget: newBudget(0)}, "key:shop", "["+strings.Repeat("{},", codec.MaxItems)+"{}]", nil)
	if w.Code != http.StatusBadRequest || !strings.Contains(w.Body.String(), "items") {
		t.Errorf("got %d %s, want 400 for too many items", w.Code, w.Body)
	}
}

// withEcho calls test with a connection to a gRPC server that accounts for memory as a node does. Its only method returns the request.
func withEcho(t *testing.T, test func(*testing.T, *budget.Budget, *grpc.ClientConn)) {
	synctest.Test(t, func(t *testing.T) {
		b := newBudget(0)
		echo := func(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			reservation := b.NewReservation(access.Account{Name: "key:shop"})
			req := new(wrapperspb.BytesValue)
			reservation.ForceReserve(1)
			if err := receive(budget.NewContext(ctx, reservation), decode, codec.Target{Message: req}); err != nil {
				reservation.Release()
				return nil, err
			}
			return releaseAfterSending(ctx, reservation, req), nil
		}

		server := grpc.NewServer(grpc.ForceServerCodecV2(codec.GRPC{}))
		server.RegisterService(&grpc.ServiceDesc{ServiceName: "test", Methods: []grpc.MethodDesc{{MethodName: "Echo", Handler: echo}}}, nil)
		listener := memnet.Listen(64 << 10)
		go func() { _ = server.Serve(listener) }()
		defer server.Stop()

		conn, err := grpc.NewClient("passthrough:test", grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(64<<10),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		test(t, b, conn)
	})
}

func beginEcho(t *testing.T, conn *grpc.ClientConn) grpc.ClientStream {
	st, err := conn.NewStream(t.Context(), new(grpc.StreamDesc), "/test/Echo")
	if err != nil {
		t.Fatal(err)
	}
	return st
}

func TestAResponseIsChargedUntilTheClientHasReadIt(t *testing.T) {
	withEcho(t, func(t *testing.T, b *budget.Budget, conn *grpc.ClientConn) {
		const size = 1 << 20
		st := beginEcho(t, conn)
		if err := st.SendMsg(wrapperspb.Bytes(make([]byte, size))); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		if got := b.Usage().Used; got < size {
			t.Errorf("before the response is read: %d bytes are in use, want at least %d", got, size)
		}

		if err := st.RecvMsg(new(wrapperspb.BytesValue)); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		if got := b.Usage().Used; got != 0 {
			t.Errorf("afterwards: %d bytes are in use, want none", got)
		}
	})
}

func TestASlowRequestIsChargedAsLargeAndRejectedIfTheBudgetIsFull(t *testing.T) {
	withEcho(t, func(t *testing.T, b *budget.Budget, conn *grpc.ClientConn) {
		beginEcho(t, conn)
		time.Sleep(time.Second)
		if got := b.Usage().Used; got != maxRequest+1 {
			t.Errorf("%d bytes are in use, want %d", got, maxRequest+1)
		}

		b.NewReservation(access.Account{Name: "key:shop"}).ForceReserve(b.Usage().Size)
		if err := beginEcho(t, conn).RecvMsg(new(wrapperspb.BytesValue)); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("got %v, want RESOURCE_EXHAUSTED", err)
		}
	})
}

func TestSmallResponsesReleaseMemoryImmediately(t *testing.T) {
	withEcho(t, func(t *testing.T, b *budget.Budget, conn *grpc.ClientConn) {
		b.NewReservation(access.Account{Name: "key:other"}).ForceReserve(1)
		for _, size := range []int{0, 1, 1021, 1022, 5000} {
			req := wrapperspb.Bytes(make([]byte, size))
			resp := new(wrapperspb.BytesValue)
			if err := conn.Invoke(t.Context(), "/test/Echo", req, resp); err != nil || len(resp.Value) != size {
				t.Fatalf("%d bytes came back as %d, %v", size, len(resp.Value), err)
			}
			synctest.Wait()

			if got := b.Usage().Used; got != 1 {
				t.Errorf("after a response of %d bytes, %d are in use, want only the other principal's byte", size, got)
			}
		}
	})
}

func TestDroppedResponseReleasesItsMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBudget(0)
		call := func() context.Context {
			ctx := withSentinel(t.Context())
			reservation := b.NewReservation(access.Account{Name: "key:shop"})
			reservation.ForceReserve(1)
			releaseWhenCallDropped(ctx, reservation)
			return ctx
		}

		kept := call()
		call()

		for range 3 {
			runtime.GC()
			time.Sleep(unsentCheckInterval)
			synctest.Wait() // a check during a collection would keep the sentinel alive
		}

		if got := b.Usage().Used; got != 1 {
			t.Errorf("%d reservations are left, want only the one whose call is still reachable", got)
		}

		runtime.KeepAlive(kept)
	})
}

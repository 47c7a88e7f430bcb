package webhook

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// fakeNode is a cluster of one node.
type fakeNode struct {
	serve.Node
	handler func([]byte) ([]byte, error)
}

func (n *fakeNode) HandleGather(_ string, handler func([]byte) ([]byte, error)) { n.handler = handler }

func (n *fakeNode) Gather(_ context.Context, _ string, request []byte) map[string][]byte {
	resp, _ := n.handler(request)
	return map[string][]byte{"n1": resp}
}

func newSender(n serve.Node, dial Dialer) *Sender {
	return NewSender(serve.Env{Node: n, Table: new(serve.Table), Log: slog.New(slog.DiscardHandler), Dial: dial}, "toy")
}

// dialEcho connects to a receiver that responds with the request's body as its status line and headers.
func dialEcho(context.Context, string, string) (net.Conn, error) {
	near, far := net.Pipe()
	go func() {
		defer far.Close()
		if r, err := http.ReadRequest(bufio.NewReader(far)); err == nil {
			head, _ := io.ReadAll(r.Body)
			fmt.Fprintf(far, "HTTP/1.1 %s\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", head)
		}
	}()
	return near, nil
}

func TestResponsesDetermineStatusAndCircuitBreaker(t *testing.T) {
	for _, tt := range []struct {
		response string
		times    int
		state    string
	}{
		{"204 X", 1, "ok"}, {"307 X", 9, "failing"}, {"400 X", 9, "failing"}, {"503 X", failureThreshold - 1, "failing"},
		{"503 X", failureThreshold, "circuit_open"}, {"429 X\r\nRetry-After: 30", 1, "circuit_open"}, {"no response", failureThreshold, "circuit_open"},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newSender(&fakeNode{}, dialEcho)
			defer s.client.Close()

			e := Endpoint{Name: "a", URL: "http://a"}
			for range tt.times {
				if _, err := s.Send(t.Context(), e, Message{Body: []byte(tt.response)}); (err == nil) != (tt.state == "ok") {
					t.Errorf("%q: got the error %v, want the state %s", tt.response, err, tt.state)
				}
			}

			status := s.Statuses(t.Context())(e.Name, e.URL)
			if isHeld := s.Admit(e, false) > 0; status.GetState() != tt.state || isHeld != (tt.state == "circuit_open") {
				t.Errorf("%d times %q: got %v, held = %t, want %s", tt.times, tt.response, status, isHeld, tt.state)
			}

			for _, other := range []Endpoint{{Name: "b", URL: e.URL}, {Name: e.Name, URL: "http://new"}, {Name: e.Name, URL: e.URL, Revision: 1}} {
				if wait := s.Admit(other, false); wait != 0 {
					t.Errorf("%q: %v must wait for %v, want a closed circuit breaker", tt.response, other, wait)
				}
			}
		})
	}
}

// Statuses compares the attempts of all nodes by this time.
func TestStatusIsDatedAtTheStartOfTheAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSender(&fakeNode{}, func(ctx context.Context, network, addr string) (net.Conn, error) {
			time.Sleep(5 * time.Second)
			return dialEcho(ctx, network, addr)
		})
		defer s.client.Close()

		begun := time.Now()
		e := Endpoint{Name: "a", URL: "http://a"}
		if _, err := s.Send(t.Context(), e, Message{Body: []byte("204 X")}); err != nil {
			t.Fatal(err)
		}

		if got := s.Statuses(t.Context())(e.Name, e.URL).GetAttemptedAt().AsTime(); !got.Equal(begun) {
			t.Errorf("got %v, want %v", got, begun)
		}
	})
}

func TestHalfOpenBreakerAdmitsOneProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Breaker
		for range failureThreshold {
			b.Failure(0)
		}

		for _, limit := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
			wait := b.Admit(false)
			if limit *= time.Second; wait > limit || wait < limit*4/5 {
				t.Fatalf("the breaker is open for %v, want about %v", wait, limit)
			}

			time.Sleep(wait)
			if first, second := b.Admit(false), b.Admit(true); first != 0 || second == 0 {
				t.Fatalf("got the waits %v and %v, want exactly one probe", first, second)
			}
			b.Failure(0)
		}

		time.Sleep(probeInterval)
		if wait := b.Admit(true); wait != 0 {
			t.Errorf("an urgent request must wait for %v, want an early probe", wait)
		}

		time.Sleep(requestTimeout)
		if wait := b.Admit(true); wait != 0 {
			t.Errorf("after a lost probe: got the wait %v, want a new probe", wait)
		}

		b.Success()
		if b.IsOpen() {
			t.Error("the breaker is open after a success")
		}
	})
}

func TestRetryAfterOutlastsConcurrentSuccess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var b Breaker
		b.Failure(time.Minute)
		b.Success()
		if wait := b.Admit(true); wait != time.Minute {
			t.Errorf("got the wait %v, want 1m", wait)
		}
	})
}

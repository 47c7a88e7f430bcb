package rpc

import (
	"bufio"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/peer"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// pipeListener is an in-memory listener that accepts the connections made with connect.
type pipeListener chan net.Conn

func (p pipeListener) Accept() (net.Conn, error) {
	c, ok := <-p
	if !ok {
		return nil, net.ErrClosed
	}
	return c, nil
}

func (p pipeListener) Close() error { close(p); return nil }

func (p pipeListener) Addr() net.Addr { return &net.TCPAddr{} }

// connect opens a connection and returns the client's end.
func (p pipeListener) connect(t *testing.T) net.Conn {
	clientEnd, serverEnd := net.Pipe()
	t.Cleanup(func() { _ = clientEnd.Close() })
	p <- serverEnd
	return clientEnd
}

// closed reports whether the other end is closed.
func closed(c net.Conn) bool {
	_ = c.SetReadDeadline(time.Now().Add(time.Millisecond))
	_, err := c.Read(make([]byte, 1))
	return errors.Is(err, io.EOF)
}

// startLimitedListener starts a listener with the given connection limit. It returns the listener, the pipeListener to connect through, and a
// channel of the accepted connections.
func startLimitedListener(t *testing.T, working int) (*LimitedListener, pipeListener, chan net.Conn) {
	p := make(pipeListener)
	accepted := make(chan net.Conn, 100)
	l := LimitListener(p, working)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			accepted <- c
		}
	}()

	t.Cleanup(func() { _ = l.Close() })
	return l, p, accepted
}

func TestNewConnectionReplacesLongestIdleOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, p, accepted := startLimitedListener(t, 2)
		var clients []net.Conn
		for range 2 + healthReserve {
			clients = append(clients, p.connect(t))
		}

		first, err := beginRequest((<-accepted).RemoteAddr())
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		clients = append(clients, p.connect(t))
		synctest.Wait()

		for i, c := range clients {
			if closed(c) != (i == 1) {
				t.Errorf("while connection 0 is busy: got connection %d closed %v, want %v", i, i != 1, i == 1)
			}
		}

		first.endRequest()
		for range healthReserve + 1 { // closes all idle connections except the newest, which is connection 0
			p.connect(t)
		}

		time.Sleep(time.Second)
		if closed(clients[0]) {
			t.Error("the connection that was idle for the shortest time is closed")
		}
	})
}

func TestWatchNodesDoesNotKeepAConnectionBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, p, accepted := startLimitedListener(t, 1)
		for _, method := range []string{pb.Data_WatchNodes_FullMethodName, pb.Data_Frames_FullMethodName} {
			p.connect(t)
			ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: (<-accepted).RemoteAddr()})
			if _, err := beginCall(ctx, method); err != nil {
				t.Errorf("%s: %v", method, err)
			}
		}
	})
}

func TestNewConnectionsStayOpenForMinIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, p, _ := startLimitedListener(t, 1)
		first := p.connect(t)

		for range healthReserve + 1 {
			p.connect(t)
		}

		time.Sleep(minIdle / 2)
		if closed(first) {
			t.Errorf("the connection was closed after %v", minIdle/2)
		}

		time.Sleep(minIdle)
		if !closed(first) {
			t.Error("the connection is still open, although a new one waits")
		}
	})
}

func TestCloseClosesConnectionsWithoutRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := make(pipeListener)
		l := LimitListener(p, 1)
		go func() { _, _ = l.Accept() }()
		c := p.connect(t)
		synctest.Wait()

		_ = l.Close()
		if !closed(c) {
			t.Error("the connection is still open after the listener was closed")
		}
	})
}

func TestHealthChecksWorkWhileAllConnectionsAreBusy(t *testing.T) {
	s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler)})
	busy := make(chan bool)
	done := make(chan bool)
	s.open.Store(&services{rest: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { busy <- true; <-done })})

	raw, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	server := &http.Server{Handler: s.HTTP, ConnContext: WithConnection}
	stopped := make(chan bool)
	go func() { _ = server.Serve(LimitListener(raw, 1)); close(stopped) }()

	get := func(path string) (int, string) {
		client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
		resp, err := client.Get("http://" + raw.Addr().String() + path)
		if err != nil {
			t.Error(err)
			return 0, ""
		}
		defer resp.Body.Close()
		text, _ := io.ReadAll(resp.Body)
		return resp.StatusCode, string(text)
	}

	first := make(chan int)
	go func() { code, _ := get("/work"); first <- code }()
	<-busy
	if code, text := get("/healthz"); code != http.StatusOK {
		t.Errorf("health check: got %d %s, want 200", code, text)
	}

	if code, text := get("/work"); code != http.StatusTooManyRequests || !strings.Contains(text, `"OVERLOADED"`) {
		t.Errorf("request beyond the limit: got %d %s, want 429 OVERLOADED", code, text)
	}

	done <- true
	if code := <-first; code != http.StatusOK {
		t.Errorf("first request: got %d, want 200", code)
	}

	_ = server.Close()
	<-stopped
}

func TestUnfinishedRequestsDoNotBlockOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Options{Metrics: NewMetrics(), Log: slog.New(slog.DiscardHandler)})
		s.open.Store(&services{rest: http.HandlerFunc(func(_ http.ResponseWriter, resp *http.Request) { _, _ = io.Copy(io.Discard, resp.Body) })})
		const working = 2
		p := make(pipeListener)
		server := &http.Server{Handler: s.HTTP, ConnContext: WithConnection}
		go func() { _ = server.Serve(LimitListener(p, working)) }()
		defer server.Close()

		post := func(body string) net.Conn {
			c := p.connect(t)
			_, _ = io.WriteString(c, "POST /work HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n"+body)
			synctest.Wait()
			return c
		}

		for range working {
			post("{")
		}

		resp, err := http.ReadResponse(bufio.NewReader(post("{}")), nil)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()

		if resp.StatusCode != http.StatusOK {
			t.Errorf("got %s while other clients have sent only a part of their requests, want 200", resp.Status)
		}
	})
}

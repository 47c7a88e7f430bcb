package process_test

import (
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// The node cannot join its cluster. It serves health checks and metrics, and rejects all other requests with an
// error that says why it is unavailable.
func TestWaitingNodeServesHealthChecks(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	listening := make(chan string, 3)
	startErr := make(chan error, 1)
	go func() {
		_, err := process.Start(ctx, process.Config{
			GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0", Hosts: []string{"db.example"}, Advertise: "localhost",
			Listen: func(ctx context.Context, addr string) (net.Listener, error) {
				l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
				if err == nil {
					listening <- l.Addr().String()
				}
				return l, err
			},
			Node: node.Config{Name: "n2", Dir: t.TempDir(), Gossip: "127.0.0.1:0", Join: []string{"127.0.0.1:1"}, Logger: slog.New(slog.DiscardHandler)},
		})

		startErr <- err
	}()

	grpcAddr, httpAddr := <-listening, <-listening
	get := func(path string) (int, string) {
		resp, err := http.Get("http://" + httpAddr + path)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()

		text, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatal(err)
		}
		return resp.StatusCode, string(text)
	}

	for _, path := range []string{"/healthz", "/metrics"} {
		if code, text := get(path); code != http.StatusOK {
			t.Errorf("%s: got %d %s, want 200", path, code, text)
		}
	}

	for host, code := range map[string]int{"db.example": http.StatusOK, "evil.example": http.StatusMisdirectedRequest} {
		req, err := http.NewRequest(http.MethodGet, "http://"+httpAddr+"/healthz", nil)
		if err != nil {
			t.Fatal(err)
		}

		req.Host = host
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}

		_ = resp.Body.Close()
		if resp.StatusCode != code {
			t.Errorf("request with host %s: got %d, want %d", host, resp.StatusCode, code)
		}
	}

	for begin := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		code, text := get("/readyz")
		if code != http.StatusServiceUnavailable {
			t.Fatalf("/readyz: got %d %s, want 503", code, text)
		}
		if strings.Contains(text, "127.0.0.1:1") {
			break
		}
		if time.Since(begin) > 20*time.Second {
			t.Fatalf("/readyz: got %s, want the address to which the node tries to connect", text)
		}
	}

	code, h, problem := rest{t, "http://" + httpAddr}.do("POST", "/api/v1/ratelimit/check", `{"client_id":"a"}`)
	if code != http.StatusServiceUnavailable || h.Get("Content-Type") != "application/problem+json" || problem["retryable"] != true || problem["reason"] != "UNAVAILABLE" {
		t.Errorf("check over REST: got %d %v, want UNAVAILABLE", code, problem)
	}

	conn, err := grpc.NewClient(grpcAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	if _, err := limitspb.NewLimitsClient(conn).Check(t.Context(), &limitspb.CheckRequest{ClientId: "a"}); status.Code(err) != codes.Unavailable {
		t.Errorf("check over gRPC: got error %v, want UNAVAILABLE", err)
	}

	frames, err := corepb.NewDataClient(conn).Frames(t.Context())
	if err == nil {
		_, err = frames.Recv()
	}
	if status.Code(err) != codes.Unavailable {
		t.Errorf("stream of an SDK: got error %v, want UNAVAILABLE", err)
	}

	health, err := grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{})
	if err != nil || health.Status != grpc_health_v1.HealthCheckResponse_NOT_SERVING {
		t.Errorf("health over gRPC: got %v, error %v; want NOT_SERVING", health, err)
	}

	stop()
	if err := <-startErr; err == nil || !strings.Contains(err.Error(), "127.0.0.1:1") {
		t.Errorf("Start returned %v, want an error with the address", err)
	}
}

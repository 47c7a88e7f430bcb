package process_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// failOnceListener is a listener that fails once, as if the process had run out of file descriptors.
type failOnceListener struct {
	net.Listener
	failed bool
}

func (l *failOnceListener) Accept() (net.Conn, error) {
	if !l.failed {
		l.failed = true
		return nil, syscall.EMFILE
	}
	return l.Listener.Accept()
}

// logMatcher is a log writer that calls found when a JSON log line contains the substring in its words field.
type logMatcher struct {
	words string
	found context.CancelFunc
}

func (l logMatcher) Write(b []byte) (int, error) {
	if strings.HasPrefix(string(b), "{") && strings.Contains(string(b), l.words) {
		l.found()
	}
	return len(b), nil
}

func TestHTTPServerUsesLoggerOfNode(t *testing.T) {
	ctx, found := context.WithTimeout(t.Context(), 20*time.Second)
	defer found()

	_, err := process.Start(ctx, process.Config{
		GRPC: "127.0.0.1:0", HTTP: "localhost:0", Peer: "127.0.0.1:0",
		Listen: func(ctx context.Context, addr string) (net.Listener, error) {
			l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
			if addr == "localhost:0" {
				l = &failOnceListener{Listener: l}
			}
			return l, err
		},
		Node: node.Config{
			Name: "n2", Dir: t.TempDir(), Gossip: "127.0.0.1:0", Join: []string{"127.0.0.1:1"},
			Logger: slog.New(slog.NewJSONHandler(logMatcher{"http: Accept error", found}, nil)),
		},
	})

	if !errors.Is(ctx.Err(), context.Canceled) { // the node cannot join, so Start blocks until logMatcher cancels ctx or it times out
		t.Errorf("got no log line; Start returned %v", err)
	}
}

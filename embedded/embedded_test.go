package embedded_test

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	counterspb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/embedded"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/certs/authority"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/process"
)

var adminKey = "hfk_" + strings.Repeat("5a", 32)

func start(ctx context.Context, t *testing.T, cfg embedded.Config) *embedded.Node {
	t.Helper()
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}

	n, err := embedded.Start(ctx, cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = n.Close() }) // the tests check the error
	return n
}

// increment adds 1 to a counter through a node's client, and checks the result.
func increment(t *testing.T, n *embedded.Node, want int64) {
	t.Helper()
	c, err := n.Client(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	resp, err := counterspb.NewCountersClient(c.Conn()).Add(t.Context(), &counterspb.AddRequest{Key: "visits"})
	if err != nil || resp.Value != want {
		t.Fatalf("got %v, %v, want the value %d", resp, err, want)
	}
}

func statusOf(t *testing.T, url string) int {
	t.Helper()
	resp, err := http.DefaultTransport.RoundTrip(httptest.NewRequestWithContext(t.Context(), http.MethodGet, url, nil))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	return resp.StatusCode
}

func TestCloseStopsNodeAndRestartKeepsData(t *testing.T) {
	cfg := embedded.Config{Dir: t.TempDir()}
	ctx, cancel := context.WithCancel(t.Context())
	n := start(ctx, t, cfg)
	cancel() // it limits only the startup
	increment(t, n, 1)

	if _, err := embedded.Start(t.Context(), cfg); err == nil {
		t.Error("a second node started in the same directory")
	}

	if err := errors.Join(n.Err(), n.Close(), n.Close(), n.Err()); err != nil {
		t.Fatal(err)
	}
	<-n.Done()
	increment(t, start(t.Context(), t, cfg), 2)
}

func TestSecondNodeUnderAnotherPathDestroysNoData(t *testing.T) {
	root := t.TempDir()
	t.Chdir(root)
	if err := os.Symlink(root, "link"); err != nil {
		t.Fatal(err)
	}

	n := start(t.Context(), t, embedded.Config{Dir: "link/data"})
	for _, dir := range []string{"data", filepath.Join(root, "data"), filepath.Join(root, "link", "data")} {
		if _, err := embedded.Start(t.Context(), embedded.Config{Dir: dir}); err == nil || !strings.Contains(err.Error(), "lock held") {
			t.Errorf("%s: got %v, want an error about the lock", dir, err)
		}
	}

	increment(t, n, 1)
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	increment(t, start(t.Context(), t, embedded.Config{Dir: "data"}), 2)
}

func TestStartRejectsInvalidConfig(t *testing.T) {
	dir := t.TempDir()
	for want, cfg := range map[string]embedded.Config{
		"set Dir":            {},
		"set Memory":         {Dir: dir, Memory: 512},
		"set Shards":         {Dir: dir, Shards: -1},
		"set Replicas":       {Dir: dir, Replicas: 10},
		"AdminKey:":          {Dir: dir, AdminKey: "secret"},
		"Join:":              {Dir: dir, Join: []string{"db1"}},
		"PeerAddr:":          {Dir: dir, PeerAddr: "7401"},
		"without a port":     {Dir: dir, Advertise: "db1:7400"},
		"all interfaces":     {Dir: dir, GossipAddr: ":7402"},
		"set AdminKey":       {Dir: dir, GRPCAddr: "192.0.2.1:7400", Insecure: true},
		"plain text":         {Dir: dir, HTTPAddr: ":7480", Advertise: "db1", AdminKey: adminKey},
		"both TLS.Cert":      {Dir: dir, TLS: embedded.TLSFiles{CA: "ca.crt"}},
		"either TLS or Inse": {Dir: dir, TLS: embedded.TLSFiles{Cert: "node.crt", Key: "node.key"}, Insecure: true},
	} {
		if _, err := embedded.Start(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestAdminKeyMakesCredentialsRequired(t *testing.T) {
	for _, cfg := range []embedded.Config{
		{AdminKey: adminKey},
		{AdminKey: adminKey, GRPCAddr: ":0", HTTPAddr: ":0", Advertise: "127.0.0.1", Insecure: true},
	} {
		n := start(t.Context(), t, cfg)
		increment(t, n, 1)
		if got := statusOf(t, "http://"+n.HTTPAddr()+"/api/v1/counters/visits"); got != http.StatusUnauthorized {
			t.Errorf("a request without a key got status %d, want 401", got)
		}
	}
}

func TestClientConnectsWithTLS(t *testing.T) {
	ca, err := authority.New(time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	issued, err := ca.Node("n1", []string{"127.0.0.1"}, time.Hour)
	if err != nil {
		t.Fatal(err)
	}

	write := func(pem []byte) string {
		path := filepath.Join(t.TempDir(), "pem")
		if err := os.WriteFile(path, pem, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}

	files := embedded.TLSFiles{Cert: write(issued.Cert), Key: write(issued.Key), CA: write(ca.Cert)}
	n := start(t.Context(), t, embedded.Config{AdminKey: adminKey, TLS: files})
	increment(t, n, 1)
	if got := statusOf(t, "http://"+n.HTTPAddr()+"/healthz"); got != http.StatusBadRequest {
		t.Errorf("a request without TLS got status %d, want 400", got)
	}
}

func TestNodeJoinsAndStopsWhenRemoved(t *testing.T) {
	var p *process.Process
	ctx := process.WithTestHooks(t.Context(), process.TestHooks{Started: func(started *process.Process) { p = started }})
	first := start(ctx, t, embedded.Config{Replicas: 1})
	leader := p.Node
	increment(t, first, 1)

	second := start(ctx, t, embedded.Config{Name: "n2", Join: []string{first.GossipAddr()}})
	increment(t, second, 2)

	// Each step is rejected until the node is ready for it.
	for _, state := range []catalog.NodeState{catalog.Draining, catalog.Removed} {
		isSet := func() bool { return leader.SetNode(ctx, p.Node.ID(), state, false, "test") == nil }
		if err := sleep.Until(ctx, 10*time.Millisecond, isSet); err != nil {
			t.Fatal(err)
		}
	}

	<-second.Done()
	if err := second.Err(); !errors.Is(err, embedded.ErrRemoved) {
		t.Errorf("the node stopped with %v, want ErrRemoved", err)
	}
	increment(t, first, 3)
}

// abandonedDir is like t.TempDir for a node that will fail. Such a node keeps its databases open, so the removal may fail.
func abandonedDir(t *testing.T) string {
	dir, err := os.MkdirTemp("", "holdfast")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func TestFatalErrorStopsNodeButNotProcess(t *testing.T) {
	dir := filepath.Join(abandonedDir(t), "data")
	n := start(t.Context(), t, embedded.Config{Dir: dir})
	if err := os.Rename(dir, dir+".moved"); err != nil {
		t.Fatal(err)
	}

	<-n.Done()
	if err := n.Err(); err == nil || !errors.Is(n.Close(), err) {
		t.Errorf("got %v from Err and %v from Close, want the same error", err, n.Close())
	}
	if conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", n.HTTPAddr()); err == nil {
		_ = conn.Close()
		t.Error("the node still accepts connections")
	}
}

func TestStartReportsUnreadableDatabase(t *testing.T) {
	cfg := embedded.Config{Dir: abandonedDir(t)}
	for range 2 { // the second start writes tables
		if err := start(t.Context(), t, cfg).Close(); err != nil {
			t.Fatal(err)
		}
	}

	// Pebble treats a damaged table as a fatal error, after which the binary exits.
	tables, _ := filepath.Glob(filepath.Join(cfg.Dir, "*", "*.sst"))
	for _, path := range tables {
		table, err := os.ReadFile(path)
		clear(table)
		if err := errors.Join(err, os.WriteFile(path, table, 0o600)); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := embedded.Start(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), cfg.Dir) {
		t.Errorf("got %v with %d damaged tables, want an error that names the directory", err, len(tables))
	}
}

func TestNodeRegistersNothingGlobally(t *testing.T) {
	start(t.Context(), t, embedded.Config{})

	for _, path := range []string{"/", "/metrics", "/debug/pprof/"} {
		if _, pattern := http.DefaultServeMux.Handler(httptest.NewRequestWithContext(t.Context(), http.MethodGet, path, nil)); pattern != "" {
			t.Errorf("http.DefaultServeMux serves %s", path)
		}
	}

	families, err := prometheus.DefaultGatherer.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, family := range families {
		// Prometheus's own libraries register these when they are imported.
		if prefix, _, _ := strings.Cut(family.GetName(), "_"); prefix != "go" && prefix != "process" && prefix != "prometheus" {
			t.Errorf("the default registry has the metric %s", family.GetName())
		}
	}
}

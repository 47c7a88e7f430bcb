package sdk_test

import (
	"context"
	"errors"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
)

// cluster is a real cluster that all tests of the package share. Each test uses its own clients and policies.
var cluster *holdfasttest.Cluster

func TestMain(m *testing.M) {
	os.Exit(holdfasttest.Main(m, 1, func(c *holdfasttest.Cluster) { cluster = c }))
}

// dialCluster connects an SDK to the real cluster through a network that the test can cut.
func dialCluster(t *testing.T, timeout time.Duration) (*client.Client, *network) {
	t.Helper()
	n := &network{}
	c, err := client.Dial(t.Context(), client.Config{Addrs: cluster.Addrs(), Timeout: timeout, Dial: n.dial})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return c, n
}

// createPolicy creates the policy p, assigns it to the client ID that equals the policy's name, and returns a request with that
// client ID. The name defaults to the test's name. createPolicy uses its own connection, because the test may cut its SDK's network.
func createPolicy(t *testing.T, p *limitspb.CreatePolicyRequest) limits.Request {
	t.Helper()
	if p.Name == "" {
		p.Name = strings.NewReplacer("#", "-", "=", "-").Replace(t.Name())
	}

	c, _ := dialCluster(t, 0)
	policies := limitspb.NewPoliciesClient(c.Conn())
	if _, err := policies.CreatePolicy(t.Context(), p); err != nil {
		t.Fatal(err)
	}

	if _, err := policies.AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: p.Name, ClientIds: []string{p.Name}}); err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		// Delete the policy so that the test can run again. t.Context is already canceled here.
		if _, err := policies.DeletePolicy(context.Background(), &limitspb.DeletePolicyRequest{PolicyId: p.Name}); err != nil {
			t.Errorf("delete the policy: %v", err)
		}
	})
	return limits.Request{Client: p.Name}
}

// yearlyPolicy returns a policy of n tokens per calendar year, so that the quota does not refill during a test, except at New Year.
func yearlyPolicy(n uint32) *limitspb.CreatePolicyRequest {
	return &limitspb.CreatePolicyRequest{Algorithm: "fixed_window", RateLimit: n, Calendar: "year"}
}

// network tracks the connections from one SDK to the cluster, so that a test can cut them to simulate an outage.
type network struct {
	mu    sync.Mutex
	down  bool
	conns []net.Conn
}

var errDown = errors.New("the network is down")

func (n *network) dial(ctx context.Context, addr string) (net.Conn, error) {
	n.mu.Lock()
	down := n.down
	n.mu.Unlock()

	if down {
		return nil, errDown
	}

	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	if n.down {
		return nil, errors.Join(errDown, conn.Close())
	}

	n.conns = append(n.conns, conn)
	return conn, nil
}

// cut closes all connections and prevents new ones.
func (n *network) cut() {
	n.mu.Lock()
	defer n.mu.Unlock()

	n.down = true
	for _, conn := range n.conns {
		_ = conn.Close()
	}

	n.conns = nil
}

func (n *network) heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down = false
}

// eventually waits until ok returns true.
func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out after a minute waiting for: %s", what)
		}
	}
}

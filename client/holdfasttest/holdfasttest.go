package holdfasttest

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/embedded"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/process/processtest"
	"github.com/holdfastdb/holdfast/node/shard"
)

// Cluster is a running cluster. If a method meets an error, it fails the test that it is given, or else the one that started the cluster.
type Cluster struct {
	processSource

	t     testing.TB
	dir   string
	clock *timeskip.Clock // nil if tests share the cluster

	mu    sync.Mutex
	nodes []*member // nil for stopped nodes
}

// processSource is embedded under an unexported name, to keep it out of the API.
type processSource = processtest.Source

// member is a running node.
type member struct {
	*embedded.Node
	process *process.Process
}

// timing suits a process that gets little CPU time, as with the race detector on a busy machine. With a short heartbeat timeout, such a
// cluster spends all of it on elections. A long one costs little, because StopNode transfers leadership. The commit timeout is short
// because a joining node waits for it.
var timing = shard.Timing{Heartbeat: 2 * time.Second, Commit: 200 * time.Millisecond, Checksum: 5 * time.Second}

const (
	shards = 4
	// timeout limits each wait for the cluster. It is long enough for a very busy machine.
	timeout = 2 * time.Minute
)

// Start starts a cluster with the given number of nodes, and waits until it is healthy. The cluster stops when the test ends. Use one
// node unless the test stops nodes: it starts much faster. Clusters are independent, and each has its own time, so tests that call
// Start can run in parallel.
func Start(t testing.TB, nodes int) *Cluster {
	t.Helper()
	return start(t, nodes, timeskip.New())
}

func start(t testing.TB, nodes int, clock *timeskip.Clock) *Cluster {
	t.Helper()
	if nodes < 1 {
		t.Fatalf("holdfasttest: a cluster needs at least one node, not %d", nodes)
	}

	c := &Cluster{t: t, dir: t.TempDir(), clock: clock, nodes: make([]*member, nodes)}
	c.processSource = c.processOf
	t.Cleanup(c.stopAll)

	for i := range nodes {
		c.StartNode(i)
	}

	c.WaitHealthy()
	return c
}

// StartNode restarts the stopped node with index i, with its data but on new ports. It waits until the node serves, so together with that
// node a majority must be running. Existing clients learn the new ports from a node that has kept running.
func (c *Cluster) StartNode(i int) {
	c.t.Helper()
	name := fmt.Sprintf("n%d", i+1)
	cfg := embedded.Config{Dir: filepath.Join(c.dir, name), Name: name, Shards: shards, Replicas: min(3, len(c.nodes))}
	for _, m := range c.runningNodes() {
		cfg.Join = append(cfg.Join, m.GossipAddr())
	}

	m := &member{}
	ctx := process.WithTestHooks(timeskip.NewContext(context.Background(), c.clock), process.TestHooks{
		Configure: func(cfg *process.Config) { cfg.Node.Timing = timing },
		Started:   func(p *process.Process) { m.process = p },
	})
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var err error
	if m.Node, err = embedded.Start(ctx, cfg); err != nil {
		c.t.Fatalf("holdfasttest: node %d: %v", i, err)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes[i] = m
}

// StopNode shuts down the node with index i, which starts at 0. It does nothing if the node is stopped.
func (c *Cluster) StopNode(i int) {
	c.t.Helper()
	c.mu.Lock()
	m := c.nodes[i]
	c.nodes[i] = nil
	c.mu.Unlock()

	if m == nil {
		return
	}
	if err := m.Close(); err != nil && !errors.Is(err, embedded.ErrRemoved) {
		c.t.Errorf("holdfasttest: node %d failed: %v", i, err)
	}
}

func (c *Cluster) stopAll() {
	for i := range c.nodes {
		c.StopNode(i)
	}
}

func (c *Cluster) runningNodes() []*member {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.nodes), func(m *member) bool { return m == nil })
}

func (c *Cluster) processOf(i int) *process.Process {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.nodes[i] == nil {
		return nil
	}
	return c.nodes[i].process
}

// Addrs returns the gRPC addresses of the running nodes, for client.Config. Prefer [Cluster.Client], whose caches follow Advance.
func (c *Cluster) Addrs() []string {
	var addrs []string
	for _, m := range c.runningNodes() {
		addrs = append(addrs, m.GRPCAddr())
	}
	return addrs
}

// URL returns the base URL of the REST API of the node with index i, which must be running.
func (c *Cluster) URL(i int) string { return "http://" + c.processOf(i).HTTPAddr() }

// WaitHealthy waits until all running nodes are ready and every shard has all its voters.
func (c *Cluster) WaitHealthy() {
	c.t.Helper()
	for deadline := time.Now().Add(timeout); ; time.Sleep(pollInterval) {
		err := c.checkHealth()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("holdfasttest: the cluster is not healthy: %v", err)
		}
	}
}

// checkHealth returns an error unless all nodes have joined, the running ones are ready, and every shard has all its voters.
func (c *Cluster) checkHealth() error {
	running := c.runningNodes()
	for _, m := range running {
		if err := m.process.Node.Ready(); err != nil {
			return err
		}

		t := m.process.Node.Topology()
		if len(t.Nodes) != len(c.nodes) {
			return fmt.Errorf("%d of %d nodes have joined", len(t.Nodes), len(c.nodes))
		}

		for _, n := range t.Nodes {
			if n.State == "joining" {
				return fmt.Errorf("%s is joining", n.Name)
			}
		}

		for _, s := range t.Shards {
			voters := 0
			for _, r := range s.Replicas {
				if r.Role == "voter" {
					voters++
				}
			}

			if voters != min(3, len(c.nodes)) {
				return fmt.Errorf("shard %d has %d voters", s.ID, voters)
			}
		}
	}

	return nil
}

// Client returns a new client of the cluster. It is closed when the test that started the cluster ends.
//
// Call it once and share the result with the code under test: another client sees a change to a flag only asynchronously.
func (c *Cluster) Client() *client.Client {
	c.t.Helper()
	return c.ClientFor(c.t)
}

// ClientFor returns a client of the cluster that is closed when t ends. It is for tests that share a cluster.
func (c *Cluster) ClientFor(t testing.TB) *client.Client {
	t.Helper()
	cl := c.dial(t)
	t.Cleanup(func() {
		if err := cl.Close(); err != nil {
			t.Errorf("holdfasttest: close the client: %v", err)
		}
	})
	return cl
}

// dial returns a client that follows Advance. The caller must close it.
func (c *Cluster) dial(t testing.TB) *client.Client {
	t.Helper()
	ctx, cancel := context.WithTimeout(timeskip.NewContext(context.Background(), c.clock), timeout)
	defer cancel()

	cl, err := client.Dial(ctx, client.Config{Addrs: c.Addrs()})
	if err != nil {
		t.Fatalf("holdfasttest: connect: %v", err)
	}
	return cl
}

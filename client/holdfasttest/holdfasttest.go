// Package holdfasttest starts complete Holdfast clusters for tests. The nodes run in the test process, listen on
// loopback, and store their data in a temporary directory.
package holdfasttest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
)

// Cluster is a running cluster. It stops when the test ends.
type Cluster struct {
	t    testing.TB
	dirs []string

	mu    sync.Mutex
	nodes []*process.Process // nil for stopped nodes
}

// timing shortens elections and makes replicas compare state checksums every second.
var timing = shard.Timing{Heartbeat: 250 * time.Millisecond, Commit: 50 * time.Millisecond, Checksum: time.Second}

const startTimeout = 2 * time.Minute

// Start starts a cluster and waits until it is healthy.
func Start(t testing.TB, nodes int) *Cluster {
	t.Helper()
	c := &Cluster{t: t, nodes: make([]*process.Process, nodes)}
	dir := t.TempDir()
	t.Cleanup(c.stopAll)

	for i := range nodes {
		c.dirs = append(c.dirs, filepath.Join(dir, fmt.Sprintf("n%d", i+1)))
		c.StartNode(i)
	}

	c.WaitHealthy()
	return c
}

// StartNode starts a node. A node that was stopped keeps its data.
func (c *Cluster) StartNode(i int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()

	cfg := process.Config{
		GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0",
		Node: node.Config{
			Name: fmt.Sprintf("n%d", i+1), Dir: c.dirs[i], Gossip: "127.0.0.1:0", Shards: 4, Replicas: min(3, len(c.nodes)), Timing: timing,
			Logger: slog.New(slog.DiscardHandler), Bootstrap: i == 0,
			OnFatal: func(err error) {
				if !errors.Is(err, node.ErrRemoved) {
					c.t.Errorf("node %d failed: %v", i+1, err)
				}
			},
		},
	}

	for _, p := range c.runningNodes() {
		cfg.Node.Join = append(cfg.Node.Join, p.Node.GossipAddr())
	}

	p, err := process.Start(ctx, cfg)
	if err != nil {
		c.t.Fatalf("start node %d: %v", i+1, err)
	}

	c.mu.Lock()
	c.nodes[i] = p
	c.mu.Unlock()
}

// StopNode shuts a node down.
func (c *Cluster) StopNode(i int) {
	c.t.Helper()
	c.mu.Lock()
	p := c.nodes[i]
	c.nodes[i] = nil
	c.mu.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	if err := p.Close(ctx); err != nil {
		c.t.Errorf("stop node %d: %v", i+1, err)
	}
}

func (c *Cluster) runningNodes() []*process.Process {
	c.mu.Lock()
	defer c.mu.Unlock()

	var list []*process.Process
	for _, p := range c.nodes {
		if p != nil {
			list = append(list, p)
		}
	}
	return list
}

// Node returns a node by its index, which starts at 0. It returns nil if the node is stopped.
func (c *Cluster) Node(i int) *process.Process {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nodes[i]
}

// Addrs returns the gRPC addresses of the running nodes.
func (c *Cluster) Addrs() []string {
	var addrs []string
	for _, p := range c.runningNodes() {
		addrs = append(addrs, p.GRPCAddr())
	}
	return addrs
}

// URL returns the base URL of a node's REST API.
func (c *Cluster) URL(i int) string { return "http://" + c.Node(i).HTTPAddr() }

// WaitHealthy waits until all running nodes are ready and every shard has all its voters.
func (c *Cluster) WaitHealthy() {
	c.t.Helper()
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(10 * time.Millisecond) {
		err := c.checkHealth()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("the cluster is not healthy: %v", err)
		}
	}
}

// checkHealth returns an error unless all nodes have joined, the running ones are ready, and every shard has all its voters.
func (c *Cluster) checkHealth() error {
	running := c.runningNodes()
	for _, p := range running {
		if err := p.Node.Ready(); err != nil {
			return err
		}

		t := p.Node.Topology()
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

// Client returns a client of the cluster. It is closed when the test that started the cluster ends.
func (c *Cluster) Client() *client.Client {
	c.t.Helper()
	return c.ClientFor(c.t)
}

// ClientFor returns a client of the cluster. It is closed when t ends.
func (c *Cluster) ClientFor(t testing.TB) *client.Client {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()

	cl, err := client.Dial(ctx, client.Config{Addrs: c.Addrs()})
	if err != nil {
		t.Fatalf("connect: %v", err)
	}
	t.Cleanup(func() {
		if err := cl.Close(); err != nil {
			t.Errorf("close the client: %v", err)
		}
	})
	return cl
}

func (c *Cluster) stopAll() {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	for _, p := range c.runningNodes() {
		if err := p.Close(ctx); err != nil {
			c.t.Errorf("stop a node: %v", err)
		}
	}
}

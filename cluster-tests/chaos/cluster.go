// Package chaos runs clusters of real processes and subjects them to faults of machines, disks and networks.
//
// One test run is called a history. Run starts a cluster, runs the workloads of package models against it, and injects the
// faults of a Plan one at a time. It then stops the nodes, reads their Raft logs, and verifies the recorded operations with
// package check. Where the machine allows it, each node has its own network namespace; otherwise the nodes run on loopback
// behind proxies.
package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// binary builds the server once for all tests in this process. injectedBinary builds it with support for injected bugs.
var (
	binary         = sync.OnceValues(func() (string, error) { return build("plain") })
	injectedBinary = sync.OnceValues(func() (string, error) { return build("planted", "-tags", "planted") })
)

// buildDir returns the directory that holds the binaries. TestMain deletes it.
var buildDir = sync.OnceValues(func() (string, error) { return os.MkdirTemp("", "holdfast-chaos-*") })

func build(variant string, flags ...string) (string, error) {
	dir, err := buildDir()
	if err != nil {
		return "", err
	}
	return testproc.Build(context.Background(), filepath.Join(dir, variant), append(flags, "-ldflags=-w")...)
}

// Release is an earlier version of the binary. The zero value means the current build.
type Release struct {
	Path string
	// Flags are extra flags for holdfast start, separated by spaces.
	Flags string
}

// Options describe the cluster to start.
type Options struct {
	Nodes int
	// InitialNodes is the number of nodes that start initially (default: all). The others join later.
	InitialNodes int
	// Dir is the directory for the nodes' data and logs. The default is a temporary directory, which is deleted if the test passes.
	Dir string
	// Disks gives each node a file system of its own, which can be filled and frozen.
	Disks bool
	// Direct connects the nodes without proxies, for tests that cut no links. A proxy accepts connections on behalf of a dead
	// node, which keeps the other nodes from noticing the crash immediately.
	Direct bool
	// Redis opens the Redis port of every node.
	Redis bool
	// Shards is the number of shards (default 4). Replicas is the replication factor (default: the number of nodes).
	Shards, Replicas int
	// Checksum is the interval at which replicas compare state checksums (default checksumInterval).
	Checksum time.Duration
	// The following are settings of the nodes. Zero values mean the nodes' defaults.
	Heartbeat         time.Duration
	TrailingEntries   uint64
	RaftLog, LogLevel string
	// Bug is injected into all nodes.
	Bug inject.Bug
	// Release is the binary that the nodes run initially (default: the current build).
	Release Release
}

const (
	// checksumInterval is short so that every history includes checksum comparisons.
	checksumInterval = 5 * time.Second
	// defaultChecksumInterval is the server's default. Performance tests use it so that they finish before the first comparison.
	defaultChecksumInterval = 5 * time.Minute
)

// Cluster is a set of processes with a network of their own.
type Cluster struct {
	t         testing.TB
	opts      Options
	binary    string
	net       network
	Nodes     []*Node
	notJoined []*Node // nodes that have not joined yet
}

// Node is a cluster member: its current process and the state that survives restarts.
type Node struct {
	c       *Cluster
	Name    string
	GRPC    string // address for clients
	env     environment
	release Release  // the binary to run at the next start
	join    []string // flags with which it creates or joins the cluster
	data    string
	log     string
	disk    *disk // nil unless the node has its own file system
	// shortLogs is set once the node's disk has been filled, because a full disk can make a node truncate its Raft logs.
	shortLogs bool

	mu              sync.Mutex
	proc            *testproc.Process // the latest process; nil before the first start
	exitExpected    bool              // proc is expected to exit, or its exit is already in unexpectedExits
	unexpectedExits []string          // one description per exit
}

// Start starts a cluster and waits until every shard has its voters. The cluster stops at the end of the test. This
// function and the methods return errors instead of failing the test, so that a history is checked and published even
// if its cluster fails.
func Start(t testing.TB, opts Options) (*Cluster, error) {
	program := binary
	if opts.Bug != inject.None {
		program = injectedBinary
	}

	path, err := program()
	if err != nil {
		return nil, err
	}

	if opts.Dir == "" {
		if opts.Dir, err = os.MkdirTemp("", "holdfast-chaos-*"); err != nil {
			return nil, err
		}

		t.Cleanup(func() {
			if t.Failed() {
				t.Logf("the nodes' files are in %s", opts.Dir)
				return
			}
			_ = os.RemoveAll(opts.Dir) // best effort: leftovers are in the temporary directory
		})
	}

	if opts.Shards == 0 {
		opts.Shards = 4
	}

	var all []*Node
	for i := range opts.Nodes { // create the nodes first, because the network needs a function that looks up their PIDs
		all = append(all, &Node{Name: "n" + strconv.Itoa(i+1)})
	}

	initial := cmp.Or(opts.InitialNodes, opts.Nodes)
	c := &Cluster{t: t, opts: opts, binary: path, Nodes: all[:initial:initial], notJoined: all[initial:]}
	if c.net, err = newNetwork(opts, func(i int) int { return all[i].pid() }, t.Logf); err != nil {
		return nil, err
	}
	t.Cleanup(c.stop)

	for i, n := range all {
		n.c = c
		n.release = opts.Release
		n.env = c.net.environment(i)
		n.GRPC, n.log, n.data = n.env.grpcAdvertised, filepath.Join(opts.Dir, n.Name+".log"), filepath.Join(opts.Dir, n.Name)
		n.join = []string{"--bootstrap", "--shards", strconv.Itoa(opts.Shards), "--replicas", strconv.Itoa(cmp.Or(opts.Replicas, opts.Nodes))}

		if i > 0 {
			n.join = []string{"--join", c.net.environment(0).gossipAdvertised}
		}

		if opts.Disks {
			if err := os.Mkdir(n.data, 0o700); err != nil {
				return nil, err
			}
			if n.disk, err = newDisk(n.data); err != nil {
				return nil, err
			}
			n.data = filepath.Join(n.disk.dir, "data")
		}
	}

	for _, n := range c.Nodes {
		if err := n.Start(); err != nil {
			return nil, err
		}
		if err := n.WaitReady(30 * time.Second); err != nil {
			return nil, err
		}
	}
	return c, c.WaitHealthy(2 * time.Minute)
}

func (c *Cluster) stop() {
	for _, n := range slices.Concat(c.Nodes, c.notJoined) {
		if n.disk != nil {
			_ = n.disk.thaw() // a process that waits for its disk cannot be killed
		}

		n.Kill()
		if !c.t.Failed() { // otherwise kept for debugging
			_ = os.RemoveAll(n.data)
		}

		if n.disk != nil {
			if err := n.disk.close(); err != nil {
				c.t.Logf("the disk of %s: %v", n.Name, err)
			}
		}

		if c.t.Failed() {
			if text, err := os.ReadFile(n.log); err == nil {
				c.t.Logf("log of %s:\n%s", n.Name, testproc.Tail(string(text), 30))
			}
		}
	}

	if err := c.net.close(); err != nil {
		c.t.Logf("network: %v", err)
	}
}

// Addrs returns the gRPC addresses of all nodes.
func (c *Cluster) Addrs() []string {
	var addrs []string
	for _, n := range c.Nodes {
		addrs = append(addrs, n.GRPC)
	}
	return addrs
}

// Dial returns a client that is closed at the end of the test. timeout limits its operations; 0 means the SDK's
// default.
func (c *Cluster) Dial(timeout time.Duration) (*client.Client, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	cl, err := client.Dial(ctx, client.Config{Addrs: c.Addrs(), Timeout: timeout, OnWarning: models.OnWarning})
	if err != nil {
		return nil, err
	}
	c.t.Cleanup(func() { _ = cl.Close() }) // the cluster may be gone already
	return cl, nil
}

// dialRedis implements models.Process.DialRedis.
func (c *Cluster) dialRedis(ctx context.Context, node int) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", c.net.environment(node%c.opts.Nodes).redisAdvertised)
}

// command returns a CLI command that connects to the cluster, or to a specific node if args include --addr.
func (c *Cluster) command(args ...string) *exec.Cmd {
	if !slices.Contains(args, "--addr") {
		args = append(args, "--addr", strings.Join(c.Addrs(), ","))
	}
	return exec.CommandContext(context.Background(), c.binary, args...)
}

// Status returns the cluster's status from any node that responds.
func (c *Cluster) Status(ctx context.Context) (*pb.ClusterStatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()

	cl, err := client.Dial(ctx, client.Config{Addrs: c.Addrs()})
	if err != nil {
		return nil, err
	}
	defer cl.Close()
	return pb.NewClusterClient(cl.Conn()).Status(ctx, &pb.ClusterStatusRequest{})
}

// WaitHealthy waits until all nodes are members and every shard has its voters and a leader.
func (c *Cluster) WaitHealthy(within time.Duration) error {
	return c.wait(within, "healthy cluster", func() error {
		s, err := c.Status(context.Background())
		switch {
		case err != nil:
			return err
		case len(s.Nodes) != len(c.Nodes):
			return fmt.Errorf("%d nodes", len(s.Nodes))
		case len(c.Nodes) < int(s.Settings.Replicas):
			return checkAllVoters(s)
		case !s.Healthy:
			return fmt.Errorf("not healthy: %q", s.Health.GetAdvice())
		}
		return nil
	})
}

// checkAllVoters returns an error unless every node is up and has a voting replica of every shard. It replaces the health check for a
// cluster with fewer nodes than the replication factor, because such a cluster never reports itself healthy.
func checkAllVoters(s *pb.ClusterStatusResponse) error {
	for _, n := range s.Nodes {
		if n.State != "up" {
			return fmt.Errorf("%s is %s", n.Name, n.State)
		}
	}

	for _, shard := range s.Shards {
		voters := 0
		for _, replica := range shard.Info.Replicas {
			if replica.Role == "voter" {
				voters++
			}
		}

		want := len(s.Nodes)
		if isCatalog := shard.Info.Shard == 0; isCatalog && want%2 == 0 {
			want-- // the cluster keeps the number of voters odd
		}
		if voters < want || shard.Info.Leader == "" {
			return fmt.Errorf("shard %d has %d voters on %d nodes, and the leader %q", shard.Info.Shard, voters, len(s.Nodes), shard.Info.Leader)
		}
	}

	return nil
}

// nodeAt returns the node with the given gRPC address, or nil.
func (c *Cluster) nodeAt(grpc string) *Node {
	for _, n := range c.Nodes {
		if n.GRPC == grpc {
			return n
		}
	}
	return nil
}

// Leaders returns the shards that each node leads, without the catalog.
func (c *Cluster) Leaders(ctx context.Context) (map[*Node][]uint32, error) {
	s, err := c.Status(ctx)
	if err != nil {
		return nil, err
	}

	nodes := make(map[string]*Node)
	for _, info := range s.Nodes {
		nodes[info.NodeId] = c.nodeAt(info.GrpcAddr)
	}

	leads := make(map[*Node][]uint32)
	for _, shard := range s.Shards {
		for _, replica := range shard.Replicas {
			if n := nodes[replica.NodeId]; n != nil && replica.State == "leader" && shard.Info.Shard != 0 {
				leads[n] = append(leads[n], shard.Info.Shard)
			}
		}
	}
	return leads, nil
}

// wait calls try repeatedly until it succeeds or the timeout within expires. what describes the awaited condition in the error.
func (c *Cluster) wait(within time.Duration, what string, try func() error) error {
	if err := testproc.Poll(context.Background(), within, try); err != nil {
		return fmt.Errorf("no %s within %v: %w", what, within, err)
	}
	return nil
}

// Start starts the process.
func (n *Node) Start() error { return n.start(n.command()) }

func (n *Node) start(cmd *exec.Cmd) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.recordExitLocked()

	proc, err := testproc.Start(cmd, n.log)
	if err != nil {
		return err
	}

	n.proc = proc
	n.exitExpected = false
	return nil
}

// recordExitLocked adds to unexpectedExits if the process has exited unexpectedly. It must be called before proc is replaced, before
// exitExpected is set, and before unexpectedExits is read.
func (n *Node) recordExitLocked() {
	if n.proc == nil || n.proc.Running() || n.exitExpected {
		return
	}

	lastLine := testproc.Tail(n.proc.Log(), 1)
	n.unexpectedExits = append(n.unexpectedExits, fmt.Sprintf("%s ended by itself: %v: %.500s", n.Name, n.proc.Wait(), lastLine))
	n.exitExpected = true
}

// command returns the command line of the node.
func (n *Node) command() *exec.Cmd {
	p := n.env
	args := slices.Concat(p.commandPrefix, []string{
		cmp.Or(n.release.Path, n.c.binary), "start", "--name", n.Name, "--data", n.data, "--log-format", "json", "--checksum-interval", cmp.Or(n.c.opts.Checksum, checksumInterval).String(),
		"--grpc", p.grpc, "--http", p.http, "--peer", p.peer, "--gossip", p.gossip,
	}, p.flags, n.join, strings.Fields(n.release.Flags))
	if slices.Contains(args, "--insecure") {
		args = append(args, "--anonymous", "admin")
	}
	if n.c.opts.Redis {
		args = append(args, "--redis", p.redis)
	}
	if n.c.opts.Heartbeat > 0 {
		args = append(args, "--heartbeat", n.c.opts.Heartbeat.String())
	}

	if n.c.opts.TrailingEntries > 0 {
		args = append(args, "--trailing-entries", strconv.FormatUint(n.c.opts.TrailingEntries, 10))
	}
	if n.c.opts.RaftLog != "" {
		args = append(args, "--raft-log", n.c.opts.RaftLog)
	}
	if n.c.opts.LogLevel != "" {
		args = append(args, "--log-level", n.c.opts.LogLevel)
	}

	cmd := exec.CommandContext(context.Background(), args[0], args[1:]...)
	if n.c.opts.Bug != inject.None {
		cmd.Env = append(os.Environ(), fmt.Sprintf("HOLDFAST_PLANTED=%d", n.c.opts.Bug))
	}
	return cmd
}

// process returns the node's latest process, or nil if it never started.
func (n *Node) process() *testproc.Process {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.proc
}

// pid returns the id of the node's process, or 0 if it never started.
func (n *Node) pid() int {
	if p := n.process(); p != nil {
		return p.PID()
	}
	return 0
}

// signal sends a signal to the process, if there is one.
func (n *Node) signal(s syscall.Signal) {
	if p := n.process(); p != nil {
		_ = p.Signal(s) // the process may have exited
	}
}

// Pause stops the process with SIGSTOP until Resume.
func (n *Node) Pause() { n.signal(syscall.SIGSTOP) }

// Resume continues a paused process.
func (n *Node) Resume() { n.signal(syscall.SIGCONT) }

// expectExit marks the process as expected to exit. It returns a channel that is closed on exit.
func (n *Node) expectExit() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()

	n.recordExitLocked()
	n.exitExpected = true
	if n.proc == nil { // never started
		exited := make(chan struct{})
		close(exited)
		return exited
	}
	return n.proc.Exited()
}

// Stop stops the process with SIGTERM. It returns an error if the process does not exit cleanly in time.
func (n *Node) Stop(within time.Duration) error {
	if !n.Running() {
		return nil
	}

	n.expectExit()
	if err := n.process().Stop(within); err != nil {
		return fmt.Errorf("%s did not exit cleanly: %w", n.Name, err)
	}
	return nil
}

// Running reports whether the process is running.
func (n *Node) Running() bool {
	p := n.process()
	return p != nil && p.Running()
}

// UnexpectedExits describes each unexpected exit of the node's process.
func (n *Node) UnexpectedExits() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.recordExitLocked()
	return slices.Clone(n.unexpectedExits)
}

// Kill sends SIGKILL to the process and waits for it to exit.
func (n *Node) Kill() { <-n.killNow() }

// killNow is Kill without the wait.
func (n *Node) killNow() (exited <-chan struct{}) {
	exited = n.expectExit()
	n.signal(syscall.SIGKILL)
	return exited
}

// WaitReady waits until the node reports that it is ready.
func (n *Node) WaitReady(within time.Duration) error {
	return n.c.wait(within, n.Name+" that is ready", func() error {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()

		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.env.http+"/readyz", nil)
		if err != nil {
			return err
		}

		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()

		if resp.StatusCode != http.StatusOK {
			return errors.New(resp.Status)
		}
		return nil
	})
}

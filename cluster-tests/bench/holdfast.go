package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// holdfastPeer is a running Holdfast cluster and a client.
type holdfastPeer struct {
	nodes       []*testproc.Process
	client      *client.Client
	config      client.Config
	limits      *limits.Service
	grpc        string   // gRPC address of the first node
	http        []string // HTTP addresses of all nodes
	redirect    string   // address at which the first node serves link redirects
	sqs         []string // SQS addresses of all nodes
	redis       []string // Redis addresses of all nodes
	names       []string // client and user names, indexed by the key of a load.OpFunc
	tokens, ids []string // tokens and IDs of the sessions created by sessionStore.fill
}

// startHoldfast builds the binary, starts three nodes, and waits until the cluster is ready for measurements.
func startHoldfast(ctx context.Context, dir string, shards int) (*holdfastPeer, error) {
	return startCluster(ctx, dir, 3, shards, false)
}

// startCluster builds the binary, starts the nodes and creates the benchmark's rate-limit policy. If secured is set, clients need
// TLS and an API key.
func startCluster(ctx context.Context, dir string, nodes, shards int, secured bool) (_ *holdfastPeer, err error) {
	c := clusterConfig{dir: dir, nodes: nodes, redirects: true}
	if c.binary, err = testproc.Build(ctx, dir); err != nil {
		return nil, err
	}

	if secured {
		if c.flags, c.client, err = createCredentials(ctx, c.binary, dir); err != nil {
			return nil, err
		}
	}

	if shards != defaultShards {
		c.flags = append(c.flags, "--shards", strconv.Itoa(shards))
	}

	p, err := startNodes(ctx, c)
	if err != nil {
		return nil, err
	}

	if err := p.createPolicy(ctx); err != nil {
		p.close()
		return nil, err
	}
	return p, nil
}

// clusterConfig describes a cluster to start.
type clusterConfig struct {
	binary, dir string
	nodes       int
	flags       []string
	client      client.Config
	redirects   bool // the first node has a listener for short-link redirects
	sqs         bool // every node has an SQS listener
	redis       bool // every node has a Redis listener
	// mayBeUnhealthy skips the wait for a healthy cluster, for one that has fewer nodes than replicas.
	mayBeUnhealthy bool
}

// startNodes starts a cluster and waits until it is healthy and shard leadership is balanced.
func startNodes(ctx context.Context, c clusterConfig) (_ *holdfastPeer, err error) {
	nodes := c.nodes
	cfg := c.client
	p := &holdfastPeer{names: keyNames(manyKeys)}
	defer func() {
		if err != nil {
			p.close()
		}
	}()

	// Each node needs six addresses: gRPC, HTTP, peer, gossip, SQS and Redis. One extra address is for the first node's redirect listener.
	addrs, err := testproc.FreeAddrs(ctx, 6*nodes+1)
	if err != nil {
		return nil, err
	}

	for i := range nodes {
		a := addrs[i*4:]
		args := []string{
			"start", "--name", "n" + strconv.Itoa(i+1), "--data", filepath.Join(c.dir, "holdfast-"+strconv.Itoa(i+1)),
			"--grpc", a[0], "--http", a[1], "--peer", a[2], "--gossip", a[3], "--log-level", "warn", "--pprof",
		}

		p.http = append(p.http, a[1])
		if i == 0 {
			p.grpc = a[0]
			args = append(args, "--bootstrap")
		} else {
			args = append(args, "--join", addrs[3])
		}

		if i == 0 && c.redirects {
			p.redirect = addrs[4*nodes]
			args = append(args, "--redirect", p.redirect)
		}

		if c.sqs {
			p.sqs = append(p.sqs, addrs[4*nodes+1+i])
			args = append(args, "--sqs", p.sqs[i])
		}

		if c.redis {
			p.redis = append(p.redis, addrs[5*nodes+1+i])
			args = append(args, "--redis", p.redis[i])
		}

		n, err := startProcessTo(ctx, nil, c.binary, append(args, c.flags...)...)
		if err != nil {
			return nil, err
		}
		p.nodes = append(p.nodes, n)
	}

	startCtx, cancel := context.WithTimeout(ctx, time.Duration(nodes)*20*time.Second)
	defer cancel()

	cfg.Addrs = addrs[:1]
	for p.client, err = client.Dial(startCtx, cfg); errors.Is(err, client.ErrUnauthenticated); p.client, err = client.Dial(startCtx, cfg) {
		time.Sleep(time.Second) // the node has not stored the admin key yet
	}

	if err != nil {
		return nil, err
	}

	p.config, p.limits = cfg, p.client.Limits()
	if c.mayBeUnhealthy {
		return p, nil
	}
	return p, p.awaitBalanced(startCtx)
}

// awaitBalanced waits until the cluster is healthy and shard leadership is spread over the nodes. The number of distinct leaders
// must be at least three quarters of the maximum possible, which is the number of nodes or of shards, whichever is smaller.
func (p *holdfastPeer) awaitBalanced(ctx context.Context) error {
	for {
		resp, err := corepb.NewClusterClient(p.client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
		if err == nil && resp.Healthy && len(resp.Nodes) == len(p.nodes) {
			shardsByLeader := map[string]int{}
			for _, s := range resp.Shards[1:] { // without the catalog
				shardsByLeader[s.Info.Leader]++
			}
			if maxLeaders := min(len(p.nodes), len(resp.Shards)-1); len(shardsByLeader) >= maxLeaders-maxLeaders/4 {
				return nil
			}
		}

		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("the cluster did not become ready: %w", errors.Join(err, ctx.Err()))
		}
	}
}

// createPolicy creates a rate-limit policy for all clients, with a limit too high to deny any check.
func (p *holdfastPeer) createPolicy(ctx context.Context) error {
	policies := limitspb.NewPoliciesClient(p.client.Conn())
	policy, err := policies.CreatePolicy(ctx, &limitspb.CreatePolicyRequest{Name: "bench", Algorithm: "token_bucket", RateLimit: 1_000_000_000, TimeWindow: 3600})
	if err != nil {
		return err
	}

	_, err = policies.AssignClients(ctx, &limitspb.AssignClientsRequest{PolicyId: policy.PolicyId, ClientIds: []string{"*"}})
	return err
}

// check makes one rate-limit check that the cluster decides, without leased tokens. It is a load.OpFunc.
func (p *holdfastPeer) check(ctx context.Context, _, key int) error {
	d, err := p.limits.Check(ctx, limits.Request{Client: p.names[key]})
	if err == nil && (!d.Allowed || d.Policy == "") {
		return fmt.Errorf("check was denied or no policy applied: %+v", d)
	}
	return err
}

// leasedCheck makes one rate-limit check from tokens that the SDK has leased. It is a load.OpFunc.
func (p *holdfastPeer) leasedCheck(ctx context.Context, _, key int) error {
	d, err := p.limits.Async(ctx, limits.Request{Client: p.names[key]})
	if err == nil && (!d.Allowed || d.Fallback) {
		return fmt.Errorf("check was denied or decided without a lease: %+v", d)
	}
	return err
}

// usage returns the CPU time of all nodes together, and the resident memory of the largest one in bytes.
func (p *holdfastPeer) usage() (cpu time.Duration, largest int64, err error) { return usageOf(p.nodes) }

// usageOf is like holdfastPeer.usage, for any servers.
func usageOf(servers []*testproc.Process) (cpu time.Duration, largest int64, err error) {
	for _, n := range servers {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.PID()))
		if err != nil {
			return 0, 0, err
		}

		// The process name in parentheses may contain spaces, so skip it; see proc(5).
		_, rest, _ := strings.Cut(string(stat), ") ")
		fields := strings.Fields(rest)
		user, _ := strconv.Atoi(fields[11])
		system, _ := strconv.Atoi(fields[12])
		pages, _ := strconv.ParseInt(fields[21], 10, 64)
		const ticksPerSecond = 100
		cpu += time.Duration(user+system) * time.Second / ticksPerSecond
		largest = max(largest, pages*int64(os.Getpagesize()))
	}

	return cpu, largest, nil
}

// memory describes the largest resident memory and the largest live heap of a node.
func (p *holdfastPeer) memory(ctx context.Context) (string, error) {
	_, resident, err := p.usage()
	if err != nil {
		return "", err
	}

	var largest int64
	for _, addr := range p.http {
		heap, err := liveHeap(ctx, addr)
		if err != nil {
			return "", fmt.Errorf("read the heap profile of %s: %w", addr, err)
		}
		largest = max(largest, heap)
	}
	return fmt.Sprintf("%d MB resident and %d MB of live heap", resident/1e6, largest/1e6), nil
}

// liveHeap returns the bytes on the heap of a node after a garbage collection.
func liveHeap(ctx context.Context, addr string) (bytes int64, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/debug/pprof/heap?gc=1&debug=1", nil)
	if err != nil {
		return 0, err
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()

	profile, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}

	_, value, _ := strings.Cut(string(profile), "# HeapAlloc = ")
	_, err = fmt.Sscan(value, &bytes)
	return bytes, err
}

func (p *holdfastPeer) close() {
	if p.client != nil {
		_ = p.client.Close()
	}
	stopProcesses(p.nodes...)
}

func keyNames(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = "client-" + strconv.Itoa(i)
	}
	return names
}

// stopTimeout is how long a server has between SIGTERM and SIGKILL.
const stopTimeout = 10 * time.Second

// startProcess starts a server. Its output goes to the benchmark's standard error.
func startProcess(ctx context.Context, name string, args ...string) (*testproc.Process, error) {
	return startProcessTo(ctx, os.Stderr, name, args...)
}

func startProcessTo(ctx context.Context, out io.Writer, name string, args ...string) (*testproc.Process, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout = out
	cmd.Stderr = os.Stderr
	return startCommand(cmd)
}

// startCommand starts a server that is stopped when the context of cmd ends. Output that cmd does not redirect is discarded.
func startCommand(cmd *exec.Cmd) (*testproc.Process, error) {
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = stopTimeout
	return testproc.Start(cmd, os.DevNull)
}

// stopProcesses stops servers one after the other, and kills those that do not exit in time.
func stopProcesses(servers ...*testproc.Process) {
	for _, p := range servers {
		_ = p.Stop(stopTimeout) // the exit code does not matter
		p.Kill()
	}
}

// serveHTTP serves requests until ctx is done.
func serveHTTP(ctx context.Context, addr string, h http.Handler) error {
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	return errors.Join(http.Serve(l, h), ctx.Err())
}

// awaitSuccess repeats a call until it succeeds, for at most a minute.
func awaitSuccess(ctx context.Context, what string, call func() error) error {
	if err := testproc.Poll(ctx, time.Minute, call); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

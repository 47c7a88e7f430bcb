// Package sim runs whole clusters in virtual time: the SDK and the nodes with their real Raft, storage and services, on
// a simulated network and simulated disks. It runs inside testing/synctest, where an hour takes seconds.
//
// The seed determines the fault schedule and the clients' requests, but not goroutine scheduling. Rerunning a seed
// therefore injects the same faults but does not always reproduce a failure.
package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/disk"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/process"
)

// Options describe a simulation.
type Options struct {
	Seed uint64
	// Nodes is the final number of nodes. InitialNodes is the initial number (default: Nodes); the others join during the run.
	Nodes, InitialNodes int
	Shards              uint32
	// SplitTo is the number of shards to reach by injecting shard splits as faults; 0 means no such faults.
	SplitTo uint32
	// Duration is how long faults and load last.
	Duration time.Duration
	// ThinkTime is the mean pause of a client between two steps of its workload.
	ThinkTime time.Duration
	// BalanceTypes adjusts the think time per data type, so that all Types get about the same number of operations.
	BalanceTypes bool
	// TrailingEntries is how many entries the nodes keep in their logs after a snapshot.
	TrailingEntries uint64
	// Checksum is how often replicas compare their states, 5 s by default. A comparison flushes the state to disk, so
	// frequent comparisons leave less unflushed state for a crash to discard.
	Checksum time.Duration
	// Faults names the faults to inject; nil means all. FaultInterval is the longest interval between two faults, 25 s by default.
	Faults        []string
	FaultInterval time.Duration
	// Types are the data types that clients use; nil means all.WithoutFlags.
	Types []models.Type
	// Encrypted encrypts the data directories and rotates their keys continuously.
	Encrypted bool
	// SQS opens the SQS port on every node.
	SQS bool
	// Redis opens the Redis port on every node, which all.WithRedis needs.
	Redis bool
	// Churn replaces the usual faults with continuous membership changes.
	Churn bool
	// NoPolling stops the simulation from polling the nodes' catalogs and state hashes. The polling would distort cost measurements.
	NoPolling bool
	// Zones assigns a zone to each node, one letter per node, as in "aabbcc". Nodes beyond the end of the string have no zone.
	Zones string
	// Memory is the approximate size of each node's caches in bytes; see node.Config.Memory.
	Memory int
	Logger *slog.Logger
}

// runDuration is the virtual duration of faults and load in a run configured by FromSeed.
const runDuration = 10 * time.Minute

// FromSeed derives a simulation's options from a seed. The default is three nodes. One seed in four has five nodes, one in
// four starts with one or two nodes and grows, and one in eight has membership churn. Independently, half of the seeds
// compare (and therefore flush) replica states only rarely, and a third use encryption.
func FromSeed(seed uint64) Options {
	o := Options{Seed: seed, Nodes: 3, Shards: 2, Duration: runDuration, ThinkTime: time.Second, TrailingEntries: 64, Types: models.Pick(all.Types(), seed)}
	o.BalanceTypes = true
	o.Encrypted = seed%3 == 2
	if seed%4 >= 2 {
		o.Checksum = 45 * time.Second
	}

	switch seed % 4 {
	case 0:
		o.Nodes = 5
	case 3:
		o.Churn = seed%8 == 7
	case 2:
		o.InitialNodes = 1
		if seed%8 == 6 {
			o.InitialNodes = 2
			o.Nodes = 4
		}
	}

	return o
}

// Cluster is a simulated cluster.
type Cluster struct {
	opts          Options
	net           *network.Network
	servers       []*server
	work          sync.WaitGroup
	appliedLog    *appliedLog
	messageFaults atomic.Pointer[MessageFaults]
	messageStats  messageFaultStats
	wake          atomic.Pointer[chan struct{}] // see wakeClients

	watch       watched
	wrongClocks wrongClocks

	mu           sync.Mutex
	serversAdded int // servers ever added, including retired ones
	rng          *rand.Rand
	errs         []error
	violations   []check.Violation
}

// New returns a cluster without running nodes.
func New(opts Options) *Cluster {
	if opts.Checksum == 0 {
		opts.Checksum = checksumInterval
	}
	if opts.Types == nil {
		opts.Types = all.WithoutFlags()
	}
	if opts.InitialNodes == 0 {
		opts.InitialNodes = opts.Nodes
	}

	c := &Cluster{opts: opts, net: network.New(opts.Seed), rng: rand.New(rand.NewPCG(opts.Seed, 2)), appliedLog: newAppliedLog()}
	c.wake.Store(new(make(chan struct{})))

	for range opts.InitialNodes {
		c.addServer()
	}
	return c
}

// addServer adds a machine with an empty disk, which joins the cluster when it is started.
func (c *Cluster) addServer() *server {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.serversAdded++
	number := c.serversAdded
	name := fmt.Sprintf("n%d", number)
	s := &server{c: c, name: name, node: name, ip: fmt.Sprintf("10.0.0.%d", number), log: slog.New(&clockHandler{c.opts.Logger.Handler(), c}).With("server", name), disk: disk.New()}

	if number <= len(c.opts.Zones) {
		s.zone = c.opts.Zones[number-1 : number]
	}

	c.servers = append(c.servers[:len(c.servers):len(c.servers)], s) // callers of list may still use the old slice
	return s
}

// list returns the current servers.
func (c *Cluster) list() []*server {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.servers
}

// leader returns the server that leads a group, or nil if no server or more than one considers itself the leader.
func (c *Cluster) leader(group uint32) (found *server) {
	for _, s := range c.list() {
		if p := s.running(); p != nil {
			if g, ok := p.Node.Group(group); ok && g.IsLeader() {
				if found != nil {
					return nil
				}
				found = s
			}
		}
	}
	return found
}

// shards returns the highest shard ID so far.
func (c *Cluster) shards() uint32 {
	c.appliedLog.mu.Lock()
	defer c.appliedLog.mu.Unlock()
	return max(c.opts.Shards, c.appliedLog.maxGroup)
}

// fail records an error for Stop to return.
func (c *Cluster) fail(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.errs = append(c.errs, err)
}

// violate records a violation of a correctness property, to be listed in the run's report.
func (c *Cluster) violate(kind, format string, args ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.violations = append(c.violations, check.Violation{Kind: kind, Detail: fmt.Sprintf(format, args...)})
}

// random returns a new source of random numbers.
func (c *Cluster) random() *rand.Rand {
	c.mu.Lock()
	defer c.mu.Unlock()
	return rand.New(rand.NewPCG(c.rng.Uint64(), 0))
}

// Start starts all servers and waits until the cluster is healthy.
func (c *Cluster) Start(ctx context.Context) error {
	for _, s := range c.list() {
		s.start()
	}
	return c.WaitHealthy(ctx)
}

// WaitHealthy waits until all servers are ready and every shard has its voters.
func (c *Cluster) WaitHealthy(ctx context.Context) error {
	for {
		err := c.checkHealth()
		if err == nil {
			return nil
		}
		if stop := sleep.For(ctx, 100*time.Millisecond); stop != nil {
			return fmt.Errorf("the cluster does not become healthy: %w", errors.Join(err, stop))
		}
	}
}

func (c *Cluster) checkHealth() error {
	for _, s := range c.list() {
		p := s.running()
		if p == nil {
			return fmt.Errorf("%s is not running", s.name)
		}

		if err := p.Node.Ready(); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		if err := checkReplicated(p, len(c.list())); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}
	return nil
}

// checkReplicated returns nil if, in p's view of the topology, exactly the given number of nodes is active, every shard is fully
// replicated, and no shard is splitting.
func checkReplicated(p *process.Process, nodes int) error {
	t := p.Node.Topology()
	members := 0
	for _, n := range t.Nodes {
		if n.State == catalog.Active {
			members++
		}
	}

	if members != nodes {
		return fmt.Errorf("it knows %d active nodes", members)
	}

	for _, sh := range t.Shards {
		if sh.Split != nil {
			return fmt.Errorf("shard %d is splitting", sh.ID)
		}

		voters := 0
		for _, r := range sh.Replicas {
			if n, _ := t.Node(r.Node); r.Role == catalog.Voter && n.State == catalog.Active {
				voters++
			}
		}

		if voters != min(replicas, nodes) || len(sh.Replicas) != voters {
			return fmt.Errorf("shard %d has %d voters", sh.ID, voters)
		}
	}

	return nil
}

// grow starts the remaining nodes at the given offsets from now, and returns once the shards are fully replicated.
func (c *Cluster) grow(ctx context.Context, n *nemesis, at []time.Duration) {
	if len(at) == 0 {
		return
	}

	begin := time.Now()
	for _, d := range at {
		hold(ctx, time.Until(begin.Add(d)))
		c.addServer().start()
		n.count("a node joins")
	}

	for sleep.For(ctx, time.Second) == nil {
		p := c.list()[0].running()
		if p != nil && checkReplicated(p, c.opts.Nodes) == nil {
			break
		}
	}

	n.recordSpan("the cluster grows", begin, true) // recorded as a fault, because a group of two voters loses quorum if either fails
}

// Dial connects an SDK that runs on a machine of its own.
func (c *Cluster) Dial(ctx context.Context, ip string) (*client.Client, error) {
	cfg := client.Config{Dial: c.net.Host(ip).Dial, OnWarning: models.OnWarning}
	for _, s := range c.list() {
		cfg.Addrs = append(cfg.Addrs, fmt.Sprintf("%s:%d", s.ip, grpcPort))
	}
	return client.Dial(ctx, cfg)
}

// balancerIP is the address of a TCP load balancer in front of all servers.
const balancerIP = "10.0.2.1"

// DialThroughBalancer connects an SDK that uses only a load balancer's addresses. It is a violation if the SDK dials another address.
func (c *Cluster) DialThroughBalancer(ctx context.Context, ip string) (*client.Client, error) {
	host := c.net.Host(ip)
	connections := map[string]*atomic.Uint64{fmt.Sprint(grpcPort): {}, fmt.Sprint(httpPort): {}} // by port
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		to, port, err := net.SplitHostPort(addr)
		if err != nil || to != balancerIP {
			c.violate(check.KindNode, "a client without discovery dialed %s", addr)
			return nil, fmt.Errorf("no route to %s", addr)
		}

		// For each port, the balancer takes the servers in turn, and skips those that do not accept a connection in time.
		servers := c.list()
		for range servers {
			s := servers[connections[port].Add(1)%uint64(len(servers))]
			attempt, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
			conn, err := host.Dial(attempt, net.JoinHostPort(s.ip, port))
			cancel()
			if err == nil {
				return conn, nil
			}
		}
		return nil, errors.New("the load balancer has no backend")
	}

	return client.Dial(ctx, client.Config{
		Addrs:       []string{fmt.Sprintf("%s:%d", balancerIP, grpcPort)},
		HTTPURLs:    []string{fmt.Sprintf("http://%s:%d", balancerIP, httpPort)},
		NoDiscovery: true,
		Dial:        dial,
		OnWarning:   models.OnWarning,
	})
}

// Stop stops all servers and waits for the simulation's goroutines to exit.
func (c *Cluster) Stop() error {
	var mu sync.Mutex
	var errs []error
	var stopping sync.WaitGroup
	for _, s := range c.list() {
		stopping.Go(func() {
			err := s.stop()
			mu.Lock()
			errs = append(errs, err)
			mu.Unlock()
		})
	}
	stopping.Wait()
	c.work.Wait()

	time.Sleep(time.Minute) // let the goroutines of Raft's leadership transfers time out
	c.mu.Lock()
	defer c.mu.Unlock()
	return errors.Join(append(errs, c.errs...)...)
}

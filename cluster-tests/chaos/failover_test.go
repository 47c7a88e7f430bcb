package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv/resp"
	"github.com/holdfastdb/holdfast/cluster-tests/results"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// failoverCluster is three servers that speak the Redis protocol. One of them, the primary or leader, orders all writes.
type failoverCluster struct {
	net          network
	nodes        []*Node
	leads        func(node int) bool
	restart      func(node int) error
	awaitHealthy func() error
	dial         func(ctx context.Context, node int) (net.Conn, error)
}

// startHoldfast starts a cluster with one shard, so that a fault of its leader affects every key, as it does in Valkey.
func startHoldfast(t *testing.T) (*failoverCluster, error) {
	c, err := Start(t, Options{Nodes: 3, Shards: 1, Redis: true, Checksum: defaultChecksumInterval})
	if err != nil {
		return nil, err
	}

	return &failoverCluster{
		net: c.net, nodes: c.Nodes, dial: c.dialRedis,
		leads: func(node int) bool {
			leads, _ := c.Leaders(t.Context()) // callers poll
			return len(leads[c.Nodes[node]]) > 0
		},
		restart:      func(node int) error { return c.Nodes[node].Start() },
		awaitHealthy: func() error { return c.WaitHealthy(recoveryTimeout) },
	}, nil
}

// awaitLeader waits until a node other than except leads, and returns it.
func (c *failoverCluster) awaitLeader(ctx context.Context, except int) (leader int, err error) {
	err = testproc.Poll(ctx, recoveryTimeout, func() error {
		for leader = range c.nodes {
			if leader != except && c.leads(leader) {
				return nil
			}
		}
		return errors.New("no new leader was elected")
	})
	return leader, err
}

// failoverSystem is a system under test, with the command by which its clients wait for replication.
type failoverSystem struct {
	name    string
	start   func(*testing.T) (*failoverCluster, error)
	confirm resp.Command
	// mustBeSafe makes a lost write or a violation of linearizability fail the test. Otherwise they are only reported.
	mustBeSafe bool
}

func failoverSystems() []failoverSystem {
	valkey := func(fsync string) func(*testing.T) (*failoverCluster, error) {
		return func(t *testing.T) (*failoverCluster, error) { return startValkey(t, fsync) }
	}

	return []failoverSystem{
		{name: "Holdfast", start: startHoldfast, mustBeSafe: true},
		{name: "Valkey", start: valkey("everysec")},
		{name: "Valkey with WAIT", start: valkey("everysec"), confirm: resp.Command{"WAIT", "1", "0"}},
		{name: "Valkey with WAITAOF", start: valkey("always"), confirm: resp.Command{"WAITAOF", "1", "1", "0"}},
	}
}

// failoverFault is a fault of the leader.
type failoverFault struct {
	name   string
	inject func(c *failoverCluster, leader int) (undo func() error, err error)
}

var failoverFaults = []failoverFault{
	{"killed", func(c *failoverCluster, leader int) (func() error, error) {
		c.nodes[leader].Kill()
		return func() error { return c.restart(leader) }, nil
	}},
	{"frozen", func(c *failoverCluster, leader int) (func() error, error) {
		c.nodes[leader].Pause()
		return func() error { c.nodes[leader].Resume(); return nil }, nil
	}},
	{"partitioned", func(c *failoverCluster, leader int) (func() error, error) {
		var errs []error
		for i := range c.nodes {
			if i != leader {
				errs = append(errs, c.net.cut(leader, i), c.net.cut(i, leader))
			}
		}
		return c.net.heal, errors.Join(errs...)
	}},
}

// failoverTotals are the results of one system under one fault.
type failoverTotals struct {
	failovers, withLoss, withViolations int
	acknowledged, lost                  int
	checked                             int // operations that porcupine checked
	pauses                              []time.Duration
}

// Holdfast and Valkey get the same clients and the same faults. Holdfast must lose no acknowledged write and stay linearizable. Valkey's
// results are reported, whatever they are.
func TestRedisFailoverComparedWithValkey(t *testing.T) {
	failovers, err := strconv.Atoi(os.Getenv("FAILOVERS"))
	if err != nil {
		t.Skip("takes minutes: run make redis-failover")
	}
	if err := checkNamespaceSupport(); err != nil {
		t.Fatalf("partitions need network namespaces: %v", err)
	}

	version, err := exec.CommandContext(t.Context(), "valkey-server", "--version").Output()
	if err != nil {
		t.Fatal(err)
	}

	var table strings.Builder
	head := []any{"the leader is", "system", "acknowledged writes", "lost", "runs that lost writes", "operations checked", "runs not linearizable", "pause in writes"}
	line(&table, head...)
	line(&table, slices.Repeat([]any{"---"}, len(head))...)

	for _, fault := range failoverFaults {
		for _, system := range failoverSystems() {
			var sum failoverTotals
			for range failovers {
				t.Run(fault.name+"/"+system.name, func(t *testing.T) { runFailover(t, system, fault, &sum) })
			}

			ofRuns := func(n int) string { return fmt.Sprintf("%d of %d", n, sum.failovers) }
			pause := quantile(sum.pauses, 0.5).Round(100 * time.Millisecond)
			line(&table, fault.name, system.name, sum.acknowledged, sum.lost, ofRuns(sum.withLoss), sum.checked, ofRuns(sum.withViolations), pause)
		}
	}

	valkeyVersion := strings.TrimPrefix(strings.Fields(string(version))[2], "v=")
	fmt.Fprintf(&table, "\nValkey %s; %d CPUs, %s, commit %s.\n", valkeyVersion, runtime.NumCPU(), time.Now().UTC().Format(time.DateOnly), results.Commit())
	t.Log("\n" + table.String())
	if out := os.Getenv("FAILOVER_OUT"); out != "" {
		if err := results.Write(out, "failover", table.String()); err != nil {
			t.Error(err)
		}
	}
}

// runFailover runs one failover in a new cluster, and adds its results to sum.
func runFailover(t *testing.T, system failoverSystem, fault failoverFault, sum *failoverTotals) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	c, err := system.start(t)
	must(err)

	ledger := &writeLedger{dial: c.dial, confirm: system.confirm}
	load := kv.NewRedisLoad(system.confirm)
	recorded := history.New()
	must(load.Prepare(t.Context(), &models.Process{DialRedis: c.dial}))

	ctx, stop := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	for i := range ledgerWriters {
		clients.Go(func() { ledger.write(ctx, i) })
	}
	for i, caller := range load.Callers() {
		proc := &models.Process{Name: fmt.Sprint("p", i), Rand: rand.New(rand.NewPCG(rand.Uint64(), 0)), History: recorded}
		clients.Go(func() {
			for sleep.For(ctx, randomDuration(proc.Rand, defaultThinkTime)) == nil {
				_ = caller.Step(proc) // the history records errors
			}
		})
	}

	err = forceFailover(ctx, c, fault)
	stop()
	clients.Wait()
	must(err)

	lost, err := ledger.countLost(t.Context())
	must(err)

	if unread := load.Finish(t.Context(), &models.Process{Name: "last", History: recorded}).Violations; len(unread) > 0 {
		t.Fatal(unread)
	}

	ops := recorded.Ops()
	load.Judge(ops, func(d time.Duration) (earliest, latest fsm.Time) {
		at := recorded.Start().Add(d)
		return fsm.Time(at.Add(-shardTimeTolerance).UnixMilli()), fsm.Time(at.Add(shardTimeTolerance).UnixMilli())
	})
	sampled := check.Porcupine(ops, check.Sampling{LinearizabilitySpec: load.Sequences()})

	t.Logf("%d of %d acknowledged writes were lost; %d operations checked, %d left out, violations: %v",
		lost, len(ledger.keys), sampled.Operations, sampled.UncheckedOps, sampled.Violations)
	if system.mustBeSafe && lost+len(sampled.Violations) > 0 {
		t.Error("want no lost write and no violation")
	}

	sum.failovers++
	sum.acknowledged += len(ledger.keys)
	sum.lost += lost
	sum.withLoss += min(lost, 1)
	sum.checked += sampled.Operations
	sum.pauses = append(sum.pauses, ledger.longestPause)

	// A search that timed out has not shown a violation.
	if slices.ContainsFunc(sampled.Violations, func(v check.Violation) bool { return strings.Contains(v.Detail, byPorcupine.substring) }) {
		sum.withViolations++
	}
}

// forceFailover injects a fault, keeps it until another node has led for a while, and waits until the old leader has rejoined.
func forceFailover(ctx context.Context, c *failoverCluster, fault failoverFault) error {
	const phase = 2 * time.Second
	time.Sleep(phase)

	leader, err := c.awaitLeader(ctx, -1)
	if err != nil {
		return err
	}

	undo, err := fault.inject(c, leader)
	if err != nil {
		return err
	}
	if _, err := c.awaitLeader(ctx, leader); err != nil {
		return err
	}

	time.Sleep(phase)
	if err := undo(); err != nil {
		return err
	}
	return c.awaitHealthy()
}

const (
	ledgerWriters = 6
	ledgerTimeout = time.Second
)

// writeLedger sets keys that are never written again, and remembers those whose SET was acknowledged.
type writeLedger struct {
	dial    func(ctx context.Context, node int) (net.Conn, error)
	confirm resp.Command

	mu           sync.Mutex
	keys         []string
	lastAck      time.Time
	longestPause time.Duration // between two acknowledgments, to any writers
}

// write runs one writer until ctx is done. After any error it connects to the next node, as it would through a load balancer.
func (l *writeLedger) write(ctx context.Context, writer int) {
	for attempt := 0; sleep.For(ctx, defaultThinkTime) == nil; attempt++ {
		conn, err := l.dial(ctx, writer+attempt)
		if err != nil {
			continue
		}

		client := resp.NewConn(conn)
		client.Confirm = l.confirm
		for n := 0; sleep.For(ctx, defaultThinkTime) == nil; n++ {
			key := fmt.Sprint("ledger/", writer, "/", attempt, "/", n)
			replies, err := client.Do(ledgerTimeout, resp.Command{"SET", key, key})
			if err != nil || replies[0] != resp.OK {
				break
			}
			l.acknowledge(key)
		}
		_ = client.Close() // it may be broken already
	}
}

func (l *writeLedger) acknowledge(key string) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if len(l.keys) > 0 {
		l.longestPause = max(l.longestPause, time.Since(l.lastAck))
	}
	l.lastAck = time.Now()
	l.keys = append(l.keys, key)
}

// countLost returns how many acknowledged keys do not have their value.
func (l *writeLedger) countLost(ctx context.Context) (lost int, err error) {
	conn, err := l.dial(ctx, 0)
	if err != nil {
		return 0, err
	}
	defer conn.Close()

	client := resp.NewConn(conn)
	for keys := range slices.Chunk(l.keys, 100) {
		var reads []resp.Command
		for _, key := range keys {
			reads = append(reads, resp.Command{"GET", key})
		}

		replies, err := client.Do(recoveryTimeout, reads...)
		if err != nil {
			return 0, err
		}

		for i, reply := range replies {
			if reply.IsError() {
				return 0, fmt.Errorf("GET %s: %s", keys[i], reply)
			}
			if reply != resp.Bulk(keys[i]) {
				lost++
			}
		}
	}
	return lost, nil
}

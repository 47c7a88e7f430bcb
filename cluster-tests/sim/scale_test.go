package sim

import (
	"fmt"
	"log/slog"
	"maps"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// A quantity is a resource that a cluster consumes.
type quantity int

const (
	virtualSeconds quantity = iota
	cpuSeconds              // of the process: all nodes and the simulator
	allocations
	peerMessages
	peerBytes
	gossipMessages
	gossipBytes
	catalogEntries
	replicasCopied
	shardTerms
	quantities
)

// cost holds the amount of each quantity, summed over all nodes.
type cost [quantities]float64

// scaleRun holds the measurements of a cluster of one size.
type scaleRun struct {
	nodes, shards                                     int
	form, idle, change, status, join, loss            cost
	connections, mapBytes, lostReplicas, maxShardsLed int
}

// meter measures the resources that a cluster consumes.
type meter struct {
	*Cluster
	t     *testing.T
	began time.Time
}

func (m meter) total() cost {
	var mem runtime.MemStats
	runtime.ReadMemStats(&mem)

	peer := m.net.Sent(peerPort)
	gossip := m.net.Sent(gossipPort)
	sum := cost{
		virtualSeconds: time.Since(m.began).Seconds(), cpuSeconds: processCPUTime().Seconds(), allocations: float64(mem.Mallocs),
		peerMessages: float64(peer.Messages), peerBytes: float64(peer.Bytes),
		gossipMessages: float64(gossip.Messages), gossipBytes: float64(gossip.Bytes),
	}

	first := m.list()[0].running()
	if first == nil {
		return sum
	}

	g, _ := first.Node.Group(0)
	sum[catalogEntries] = float64(g.Applied().Index)

	for _, s := range first.Node.Topology().Shards {
		sum[replicasCopied] += float64(s.Gens - 1)
	}

	_, terms := m.leaderStats()
	sum[shardTerms] = float64(terms)
	return sum
}

// measure returns the cost of f, including what the cluster does in the background meanwhile.
func (m meter) measure(name string, f func()) cost {
	before := m.total()
	f()

	used := m.total()
	for q := range used {
		used[q] -= before[q]
	}

	m.t.Logf("%s: %.1f s of virtual time, %.1f s of CPU time", name, used[virtualSeconds], used[cpuSeconds])
	return used
}

// leaderStats returns the largest number of shards that one node leads, and the sum of the leaders' terms.
func (m meter) leaderStats() (maxLed int, terms uint64) {
	for _, s := range m.list() {
		p := s.running()
		count := 0
		if p == nil {
			continue
		}

		for _, sh := range p.Node.Topology().Shards {
			if g, ok := p.Node.Group(sh.ID); ok && g.IsLeader() {
				_, term := g.Leader()
				count++
				terms += term
			}
		}
		maxLed = max(maxLed, count)
	}

	return maxLed, terms
}

// replicasByNode returns the number of replicas on each node, by node id.
func (m meter) replicasByNode() map[string]int {
	loads := make(map[string]int)
	for _, s := range m.list()[0].running().Node.Topology().Shards {
		for _, r := range s.Replicas {
			loads[r.Node]++
		}
	}
	return loads
}

// checkBalanced returns nil if all replicas are voters and are spread evenly over the running servers. Otherwise its error describes the
// imbalance.
func (m meter) checkBalanced() error {
	up := slices.DeleteFunc(slices.Clone(m.list()), func(s *server) bool { return !s.up() })
	for _, s := range up {
		if s.running() == nil {
			return fmt.Errorf("%s is starting", s.name)
		}
	}

	if err := checkReplicated(up[0].running(), len(m.list())); err != nil {
		return err
	}
	if loads := slices.Sorted(maps.Values(m.replicasByNode())); len(loads) != len(up) || loads[len(loads)-1] > loads[0]+1 {
		return fmt.Errorf("%d nodes have %v replicas", len(up), loads)
	}

	for _, s := range up {
		if err := s.running().Node.Ready(); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}
	return nil
}

// quietTime is how long Raft terms must stay unchanged for leadership to count as stable. It exceeds the time a new leader waits
// before it transfers leadership.
const quietTime = 7 * time.Second

// converge triggers an event and measures the cost until replicas are balanced and leaders have been stable for quietTime. The
// virtual time in the result covers only the period until the replicas are balanced.
func (m meter) converge(name string, event func()) cost {
	var took time.Duration
	used := m.measure(name, func() {
		begin := time.Now()
		event()

		for err := m.checkBalanced(); err != nil; err = m.checkBalanced() {
			m.mu.Lock()
			failed := len(m.errs) > 0 // Stop reports them
			m.mu.Unlock()
			if failed || time.Since(begin) > 20*time.Minute {
				m.t.Fatalf("%s: %v", name, err)
			}
			time.Sleep(500 * time.Millisecond)
		}

		took = time.Since(begin)
		for last := uint64(0); ; time.Sleep(quietTime) {
			_, terms := m.leaderStats()
			if terms == last {
				return
			}
			if last = terms; time.Since(begin) > took+10*time.Minute {
				m.t.Fatalf("%s: leaders keep changing", name)
			}
		}
	})

	used[virtualSeconds] = took.Seconds()
	return used
}

// measureRequest returns the mean cost of calling f. A first call, which opens the connections, is not measured.
func (m meter) measureRequest(name string, f func() error) cost {
	const times = 5
	do := func() {
		if err := f(); err != nil {
			m.t.Fatalf("%s: %v", name, err)
		}
	}

	do()
	runtime.GC() // collect now, because a GC cycle during the measurement would cost more than the requests

	used := m.measure(name, func() {
		for range times {
			do()
		}
	})

	for q := range used {
		used[q] /= times
	}
	return used
}

// measureScale forms a cluster, leaves it idle, sends it requests, adds a node and cuts the power of another. It returns the cost of
// each phase.
func measureScale(t *testing.T, nodes, shards int) *scaleRun {
	r := &scaleRun{nodes: nodes, shards: shards}
	synctest.Test(t, func(t *testing.T) {
		m := meter{t: t, began: time.Now(), Cluster: New(Options{
			Seed: 1, Nodes: nodes, Shards: uint32(shards), Checksum: 5 * time.Minute, NoPolling: true, Memory: 64 << 20,
			Logger: slog.New(slog.DiscardHandler),
		})}
		defer func() {
			if err := m.Stop(); err != nil {
				t.Error(err)
			}
		}()

		first := m.list()[0]
		start := func(s *server) {
			s.join = []string{fmt.Sprintf("%s:%d", first.ip, gossipPort)}
			s.start()
		}

		r.form = m.converge("form", func() {
			for _, s := range m.list() {
				start(s)
				time.Sleep(50 * time.Millisecond)
			}
		})

		r.idle = m.measure("idle", func() { time.Sleep(20 * time.Second) })
		r.connections = m.net.Connections()
		r.measureRequests(m)
		r.join = m.converge("join", func() { start(m.addServer()) })
		victim := m.list()[nodes/2]
		r.lostReplicas = m.replicasByNode()[victim.running().Node.ID()]
		r.loss = m.converge("loss", func() { victim.powerCut(0) })
		r.maxShardsLed, _ = m.leaderStats()
	})

	return r
}

// measureRequests measures a catalog change, a status request and the size of the cluster map. As a side effect, it sets the repair
// delay to about ten seconds.
func (r *scaleRun) measureRequests(m meter) {
	ctx := m.t.Context()
	first := m.list()[0]
	sdk, err := client.Dial(ctx, client.Config{Dial: m.net.Host("10.0.1.1").Dial, Addrs: []string{fmt.Sprintf("%s:%d", first.ip, grpcPort)}})
	if err != nil {
		m.t.Fatal(err)
	}
	defer sdk.Close()

	settings := catalog.SetCluster{RepairAfter: 10_000}
	r.change = m.measureRequest("change", func() error {
		settings.RepairAfter++
		_, err := first.running().Node.Catalog(ctx, catalog.Call(catalog.OpSetCluster, settings))
		return err
	})

	r.status = m.measureRequest("status", func() error {
		status, err := pb.NewClusterClient(sdk.Conn()).Status(ctx, &pb.ClusterStatusRequest{})
		if err == nil && !status.Healthy {
			err = fmt.Errorf("not healthy: %v", status.Health)
		}
		return err
	})

	routes, err := pb.NewDataClient(sdk.Conn()).ClusterMap(ctx, &pb.ClusterMapRequest{})
	if err != nil {
		m.t.Fatal(err)
	}

	r.mapBytes = proto.Size(routes)
}

// The budgets have headroom, because goroutine scheduling differs from run to run.
func TestSmallClusterStaysWithinItsBudget(t *testing.T) {
	testenv.Slow(t)
	r := measureScale(t, 4, 10)
	for name, tt := range map[string]struct{ got, limit float64 }{
		"idle bytes per shard and second":    {r.idle[peerBytes] / r.idle[virtualSeconds] / float64(r.shards), 4000},
		"bytes of a catalog change per node": {r.change[peerBytes] / float64(r.nodes), 3000},
		"copies per replica of a new node":   {r.join[replicasCopied] / 6, 2},
		"copies per lost replica":            {r.loss[replicasCopied] / float64(r.lostReplicas), 3},
	} {
		if tt.got <= 0 || tt.got > tt.limit {
			t.Errorf("%s: %.1f, want more than 0 and at most %v", name, tt.got, tt.limit)
		}
		t.Logf("%s: %.1f", name, tt.got)
	}
}

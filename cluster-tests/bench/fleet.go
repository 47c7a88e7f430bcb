package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// pipelineLength is the number of commands in a Valkey pipeline. With manyCallers/pipelineLength connections, as many commands are in
// flight as with a shared SDK client.
const pipelineLength = 32

// valkeyCase is a way to run and call Valkey.
type valkeyCase struct {
	name    string
	waitAOF bool // a write waits for the disks of the primary and of one replica, as a write to Holdfast does
}

var (
	usualValkey   = valkeyCase{name: "Valkey"}
	durableValkey = valkeyCase{name: "Valkey with WAITAOF", waitAOF: true}
)

// fleetRow compares one workload of holdfast bench with the same calls to Valkey.
type fleetRow struct {
	name, work string
	isRead     bool
	commands   int // per round trip to Valkey
	valkey     []valkeyCase
}

func fleetRows() []fleetRow {
	return []fleetRow{
		{name: "add, fleet", work: "counter-add --fleet", commands: 1, valkey: []valkeyCase{durableValkey, usualValkey}},
		{name: "get, fleet", work: "counter-get --fleet", isRead: true, commands: 1, valkey: []valkeyCase{usualValkey}},
		{name: "add, batched", work: "counter-add", commands: pipelineLength, valkey: []valkeyCase{durableValkey, usualValkey}},
		{name: "get, batched", work: "counter-get", isRead: true, commands: pipelineLength, valkey: []valkeyCase{usualValkey}},
		{name: "add over REST", work: "rest-add"},
	}
}

// measureFleet compares counters with Valkey, for many separate clients and for one client that batches its calls.
func (s *settings) measureFleet(ctx context.Context) error {
	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	valkey, err := startRedisLike(ctx, "valkey-server", s.dir, "everysec")
	if err != nil {
		return err
	}
	defer valkey.close()

	// Wait until both replicas have finished their initial synchronization, and create the keys.
	if err := awaitSuccess(ctx, "wait for Valkey's replicas", func() error { return valkey.checkReplicas(ctx) }); err != nil {
		return err
	}
	if err := inParallel(fewKeys, func(i int) error { return valkey.client.Incr(ctx, h.names[i]).Err() }); err != nil {
		return err
	}

	var table strings.Builder
	addFleetHeader(&table, fmt.Sprint(manyCallers, " calls in flight"))

	for _, row := range fleetRows() {
		if err := s.compareFleet(ctx, h, valkey, row, &table); err != nil {
			return err
		}
	}

	method := fmt.Sprintf("%d alternating rounds of %v each, medians; %d keys; Holdfast with %d shards", s.rounds, s.duration, fewKeys, s.shards)
	return s.publishTable("fleet", table.String(), method)
}

// compareFleet measures one workload on all systems in turn, and adds a table row for each.
func (s *settings) compareFleet(ctx context.Context, h *holdfastPeer, valkey *redisPeer, row fleetRow, table *strings.Builder) error {
	var own []benchResult
	baselines := make([][]benchResult, len(row.valkey))
	for range s.rounds {
		r, err := s.runBench(ctx, h.binary(), h, fmt.Sprint(row.work, " --clients ", manyCallers))
		if err != nil {
			return err
		}
		own = append(own, r)

		for i, c := range row.valkey {
			if r, err = s.runValkey(ctx, valkey, h.names, row, c); err != nil {
				return fmt.Errorf("%s: %w", c.name, err)
			}
			baselines[i] = append(baselines[i], r)
		}
	}

	addFleetRows(table, row.name, own, row.valkey, baselines)
	return nil
}

// addFleetHeader begins a table for addFleetRows. subject is the title of its first column.
func addFleetHeader(table *strings.Builder, subject string) {
	fmt.Fprintf(table, "| %s | system | ops/s | server CPU per call | client CPU per call | p50 | p99 | Holdfast vs. baseline |\n|%s\n",
		subject, strings.Repeat(" --- |", 8))
}

// addFleetRows adds the medians of one workload: own has Holdfast's rounds, and baselines[i] those of valkey[i].
func addFleetRows(table *strings.Builder, workload string, own []benchResult, valkey []valkeyCase, baselines [][]benchResult) {
	addRow := func(system string, r benchResult, ratio string) {
		fmt.Fprintf(table, "| %s | %s | %.0f | %.1f µs | %.1f µs | %s | %s | %s |\n",
			workload, system, r.PerSecond, r.ServerCPU, r.ClientCPU, formatMicros(r.P50), formatMicros(r.P99), ratio)
	}

	holdfast := medianResult(own)
	addRow("Holdfast", holdfast, "")
	for i, c := range valkey {
		baseline := medianResult(baselines[i])
		addRow(c.name, baseline, fmt.Sprintf("%.2f×", holdfast.PerSecond/baseline.PerSecond))
	}
}

// runValkey measures one round. Each caller uses a connection of its own from the client's pool.
func (s *settings) runValkey(ctx context.Context, valkey *redisPeer, keys []string, row fleetRow, c valkeyCase) (benchResult, error) {
	if err := valkey.setFsync(ctx, c.waitAOF); err != nil {
		return benchResult{}, err
	}

	workload := load.Workload{Concurrency: manyCallers / row.commands, Keys: fewKeys, Warmup: s.warmup, Duration: s.duration}
	result, err := measureRound(ctx, workload, valkey.processes, row.commands, func(ctx context.Context, _, key int) error {
		_, err := valkey.client.Pipelined(ctx, func(p redis.Pipeliner) error {
			for i := range row.commands {
				if name := keys[(key+i)%fewKeys]; row.isRead {
					p.Get(ctx, name)
				} else {
					p.Incr(ctx, name)
				}
			}
			if c.waitAOF {
				p.Do(ctx, "WAITAOF", 1, 1, 0) // without a timeout, so that success means both disks
			}
			return nil
		})
		return err
	})
	if err != nil {
		return benchResult{}, err
	}

	fmt.Printf("%-58s %7.0f/s\n", row.name+", "+c.name, result.PerSecond)
	return result, nil
}

// measureRound runs a workload from this process, and measures its CPU time and that of the servers. Each call of roundTrip must send
// the given number of commands. Rates and CPU times are per command, and latencies per round trip. Any failed call fails the round.
func measureRound(ctx context.Context, workload load.Workload, servers []*testproc.Process, commands int, roundTrip load.OpFunc) (benchResult, error) {
	var serverCPU, clientCPU []time.Duration
	var usageErr error
	workload.OnBoundary = func(context.Context) {
		cpu, _, err := usageOf(servers)
		if err != nil {
			usageErr = err
		}
		serverCPU = append(serverCPU, cpu)
		clientCPU = append(clientCPU, ownCPUTime())
	}

	r := workload.Run(ctx, roundTrip)
	if err := cmp.Or(r.SampleError, usageErr, ctx.Err()); err != nil {
		return benchResult{}, err
	}

	calls := float64(r.Ops) * float64(commands)
	return benchResult{
		PerSecond: calls / r.Duration.Seconds(), P50: float64(r.P50.Microseconds()), P99: float64(r.P99.Microseconds()),
		ServerCPU: float64((serverCPU[1] - serverCPU[0]).Microseconds()) / calls,
		ClientCPU: float64((clientCPU[1] - clientCPU[0]).Microseconds()) / calls,
	}, nil
}

// checkReplicas returns an error unless both replicas are online.
func (p *redisPeer) checkReplicas(ctx context.Context) error {
	info, err := p.client.Info(ctx, "replication").Result()
	if err != nil {
		return err
	}
	if online := strings.Count(info, "state=online"); online < 2 {
		return fmt.Errorf("%d replicas are online", online)
	}
	return nil
}

// setFsync makes all three servers sync their append-only files either after every write or once a second.
func (p *redisPeer) setFsync(ctx context.Context, always bool) error {
	policy := "everysec"
	if always {
		policy = "always"
	}

	for i := range p.processes {
		server := redis.NewClient(&redis.Options{Addr: fmt.Sprint("127.0.0.1:", redisBasePort+i)})
		if err := errors.Join(server.ConfigSet(ctx, "appendfsync", policy).Err(), server.Close()); err != nil {
			return err
		}
	}
	return nil
}

func ownCPUTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// measureScaleOut measures how the CPU time of a call is spread over clusters of several sizes, and what more shards cost on the same
// nodes. The clusters run one after the other, because idle ones would use a noticeable part of the machine.
func (s *settings) measureScaleOut(ctx context.Context) error {
	binary, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	var table strings.Builder
	fmt.Fprintf(&table, "| nodes | shards | workload | ops/s | CPU per call, all nodes | busiest node | its share, times the nodes |\n|%s\n",
		strings.Repeat(" --- |", 7))

	for _, size := range []struct{ nodes, shards int }{{3, 3}, {6, 6}, {12, 12}, {3, defaultShards}, {3, 32}} {
		if err := s.measureSizeOf(ctx, binary, size.nodes, size.shards, &table); err != nil {
			return err
		}
	}
	return s.publishTable("scaleout", table.String(), fmt.Sprintf("%d rounds of %v each, medians; %d calls in flight", s.rounds, s.duration, manyCallers))
}

// measureSizeOf starts a cluster and adds a table row for each workload.
func (s *settings) measureSizeOf(ctx context.Context, binary string, nodes, shards int, table *strings.Builder) error {
	dir := filepath.Join(s.dir, "cluster")
	defer os.RemoveAll(dir)

	h, err := startNodes(ctx, clusterConfig{binary: binary, dir: dir, nodes: nodes, flags: []string{"--shards", fmt.Sprint(shards)}})
	if err != nil {
		return err
	}
	defer h.close()

	if err := awaitSuccess(ctx, "wait until the replicas are spread evenly", func() error { return h.checkEven(ctx) }); err != nil {
		return err
	}

	for _, work := range []string{"counter-add --fleet", "counter-get --fleet", "counter-add"} {
		var rounds []benchResult
		for range s.rounds {
			r, err := s.runBench(ctx, binary, h, fmt.Sprint(work, " --clients ", manyCallers))
			if err != nil {
				return err
			}
			rounds = append(rounds, r)
		}

		r := medianResult(rounds)
		fmt.Fprintf(table, "| %d | %d | `%s` | %.0f | %.0f µs | %.1f µs | %.2f |\n",
			nodes, shards, work, r.PerSecond, r.ServerCPU, r.BusiestCPU, float64(nodes)*r.BusiestCPU/r.ServerCPU)
	}
	return nil
}

// checkEven returns an error while any node has more than its share of the shards' replicas or leaders.
func (p *holdfastPeer) checkEven(ctx context.Context) error {
	status, err := corepb.NewClusterClient(p.client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
	if err != nil {
		return err
	}

	shards := status.Shards[1:] // without the catalog
	leaders := make(map[string]int)
	replicas := make(map[string]int)
	for _, shard := range shards {
		leaders[shard.Info.Leader]++
		for _, replica := range shard.Info.Replicas {
			replicas[replica.NodeId]++
		}
	}

	share := func(total int) int { return (total + len(p.nodes) - 1) / len(p.nodes) }
	for node := range replicas {
		if leaders[node] > share(len(shards)) || replicas[node] > share(3*len(shards)) {
			return fmt.Errorf("node %s has %d replicas and leads %d", node, replicas[node], leaders[node])
		}
	}
	return nil
}

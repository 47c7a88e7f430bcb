package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv/resp"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const redisBasePort = 23890

// tokenBucket is a typical rate limiter for Redis. It stores the remaining tokens and the time of the last refill in a
// hash, and uses the clock of the server.
var tokenBucket = redis.NewScript(`
local rate, burst, cost = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
local state = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local tokens, at = tonumber(state[1]) or burst, tonumber(state[2]) or now
tokens = math.min(burst, tokens + (now - at) * rate / 1000)
local allowed = 0
if tokens >= cost then
  tokens, allowed = tokens - cost, 1
end
redis.call('HSET', KEYS[1], 'tokens', tokens, 'at', now)
redis.call('PEXPIRE', KEYS[1], 60000)
return {allowed, math.floor(tokens)}
`)

// redisPeer is a running Redis or Valkey primary with two replicas, and a client.
type redisPeer struct {
	processes []*testproc.Process
	client    *redis.Client
}

// startRedis starts servers that sync every write to disk before they respond.
func startRedis(ctx context.Context, dir string) (*redisPeer, error) {
	return startRedisLike(ctx, "redis-server", dir, "always")
}

// startRedisLike starts three processes of a program that has the flags of redis-server. fsync is the value of its appendfsync.
func startRedisLike(ctx context.Context, program, dir, fsync string) (*redisPeer, error) {
	p := &redisPeer{}
	for i := range 3 {
		data := fmt.Sprintf("%s/redis%d", dir, i)
		if err := os.MkdirAll(data, 0o700); err != nil {
			return nil, err
		}

		args := []string{
			"--port", strconv.Itoa(redisBasePort + i), "--dir", data, "--bind", "127.0.0.1", "--daemonize", "no",
			"--appendonly", "yes", "--appendfsync", fsync, "--save", "", "--loglevel", "warning",
		}

		if i > 0 {
			args = append(args, "--replicaof", "127.0.0.1", strconv.Itoa(redisBasePort))
		}

		proc, err := startProcessTo(ctx, io.Discard, program, args...)
		if err != nil {
			p.close()
			return nil, fmt.Errorf("%w (install %s, for example from conda-forge)", err, program)
		}
		p.processes = append(p.processes, proc)
	}

	p.client = redis.NewClient(&redis.Options{Addr: fmt.Sprintf("127.0.0.1:%d", redisBasePort), PoolSize: 256})
	deadline := time.Now().Add(20 * time.Second)
	for {
		err := p.client.Ping(ctx).Err()
		if err == nil {
			return p, nil
		}

		if time.Now().After(deadline) {
			p.close()
			return nil, fmt.Errorf("connect to redis: %w", err)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// check makes one rate-limit check with the tokenBucket script.
func (p *redisPeer) check(ctx context.Context, _, key int) error {
	return tokenBucket.Run(ctx, p.client, []string{"k" + strconv.Itoa(key)}, 1_000_000, 1_000_000, 1).Err()
}

func (p *redisPeer) close() {
	if p.client != nil {
		_ = p.client.Close()
	}
	stopProcesses(p.processes...)
}

// respValueBytes is the size of the values of SET and GET.
const respValueBytes = 100

// respWorkload is one command, which every connection sends in pipelines of one length.
type respWorkload struct {
	name     string
	commands []resp.Command // one for each key
	length   int
	valkey   []valkeyCase
}

// respWorkloads returns the workloads of measureRESP. SET precedes GET, and creates its keys.
func respWorkloads() (workloads []respWorkload) {
	var incr, set, get []resp.Command
	value := strings.Repeat("x", respValueBytes)
	for _, key := range keyNames(fewKeys) {
		incr = append(incr, resp.Command{"INCR", "count:" + key})
		set = append(set, resp.Command{"SET", key, value})
		get = append(get, resp.Command{"GET", key})
	}

	for _, length := range []int{1, pipelineLength} {
		suffix := ""
		if length > 1 {
			suffix = fmt.Sprint(", pipelines of ", length)
		}

		workloads = append(workloads,
			respWorkload{"`INCR`" + suffix, incr, length, []valkeyCase{durableValkey, usualValkey}},
			respWorkload{"`SET`" + suffix, set, length, []valkeyCase{durableValkey, usualValkey}},
			respWorkload{"`GET`" + suffix, get, length, []valkeyCase{usualValkey}},
		)
	}
	return workloads
}

// measureRESP compares Holdfast's Redis port with Valkey. Both get the same load generator, which is not valkey-benchmark because that
// connects to only one address.
func (s *settings) measureRESP(ctx context.Context) error {
	binary, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	h, err := startNodes(ctx, clusterConfig{binary: binary, dir: s.dir, nodes: 3, redis: true, flags: []string{"--shards", strconv.Itoa(s.shards)}})
	if err != nil {
		return err
	}
	defer h.close()

	valkey, err := startRedisLike(ctx, "valkey-server", s.dir, "everysec")
	if err != nil {
		return err
	}
	defer valkey.close()

	if err := awaitSuccess(ctx, "wait for Valkey's replicas", func() error { return valkey.checkReplicas(ctx) }); err != nil {
		return err
	}

	var table strings.Builder
	addFleetHeader(&table, fmt.Sprint(manyCallers, " connections"))
	for _, w := range respWorkloads() {
		if err := s.compareRESP(ctx, h, valkey, w, &table); err != nil {
			return fmt.Errorf("%s: %w", w.name, err)
		}
	}

	method := fmt.Sprintf("%d alternating rounds of %v each, medians; %d keys, values of %d bytes; Holdfast with %d shards",
		s.rounds, s.duration, fewKeys, respValueBytes, s.shards)
	return s.publishTable("resp", table.String(), method)
}

// compareRESP measures one workload on all systems in turn, and adds a table row for each.
func (s *settings) compareRESP(ctx context.Context, h *holdfastPeer, valkey *redisPeer, w respWorkload, table *strings.Builder) error {
	var own []benchResult
	baselines := make([][]benchResult, len(w.valkey))
	for range s.rounds {
		r, err := s.runRESP(ctx, w, respTarget{name: "Holdfast", addrs: h.redis, processes: h.nodes})
		if err != nil {
			return err
		}
		own = append(own, r)

		for i, c := range w.valkey {
			if err := valkey.setFsync(ctx, c.waitAOF); err != nil {
				return err
			}

			target := respTarget{name: c.name, addrs: []string{valkey.client.Options().Addr}, processes: valkey.processes}
			if c.waitAOF {
				target.confirm = resp.Command{"WAITAOF", "1", "1", "0"} // without a timeout, so that success means both disks
			}
			if r, err = s.runRESP(ctx, w, target); err != nil {
				return err
			}
			baselines[i] = append(baselines[i], r)
		}
	}

	addFleetRows(table, w.name, own, w.valkey, baselines)
	return nil
}

// respTarget is a system that speaks the Redis protocol.
type respTarget struct {
	name      string
	addrs     []string // connections are spread over them evenly, as a TCP load balancer would do
	processes []*testproc.Process
	confirm   resp.Command // see resp.Conn.Confirm
}

// runRESP measures one round. Each caller has a connection of its own.
func (s *settings) runRESP(ctx context.Context, w respWorkload, target respTarget) (benchResult, error) {
	conns := make([]*resp.Conn, manyCallers)
	for i := range conns {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", target.addrs[i%len(target.addrs)])
		if err != nil {
			return benchResult{}, fmt.Errorf("%s: %w", target.name, err)
		}
		defer conn.Close()

		conns[i] = resp.NewConn(conn)
		conns[i].Confirm = target.confirm
	}

	workload := load.Workload{Concurrency: manyCallers, Keys: fewKeys - w.length + 1, Warmup: s.warmup, Duration: s.duration}
	result, err := measureRound(ctx, workload, target.processes, w.length, func(_ context.Context, caller, firstKey int) error {
		replies, err := conns[caller].Do(time.Minute, w.commands[firstKey:firstKey+w.length]...)
		if i := slices.IndexFunc(replies, resp.Reply.IsError); i >= 0 {
			return fmt.Errorf("error reply %s", replies[i])
		}
		return err
	})
	if err != nil {
		return benchResult{}, fmt.Errorf("%s: %w", target.name, err)
	}

	fmt.Printf("%-58s %7.0f/s\n", w.name+", "+target.name, result.PerSecond)
	return result, nil
}

package check

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// policies has a rate-limit policy for each algorithm, each on its own resource. The last policy limits by IP address, so
// its rate-limit counters are often in a different shard from those that are keyed by client.
var policies = []*limitspb.CreatePolicyRequest{
	{Name: "token", Algorithm: "token_bucket", RateLimit: 50, TimeWindow: 1, BurstCapacity: 20},
	{Name: "leaky", Algorithm: "leaky_bucket", RateLimit: 40, TimeWindow: 1, BurstCapacity: 10},
	{Name: "log", Algorithm: "sliding_log", RateLimit: 30, TimeWindow: 0.5},
	{Name: "sliding", Algorithm: "sliding_window", RateLimit: 30, TimeWindow: 0.5},
	{Name: "fixed", Algorithm: "fixed_window", RateLimit: 500, Calendar: "year"},
	{Name: "slots", Algorithm: "concurrency", RateLimit: 3, TimeWindow: 0.2},
	{Name: "address", Algorithm: "token_bucket", RateLimit: 20, TimeWindow: 1, BurstCapacity: 20, Scope: "ip"},
}

// runOnSingleNode starts a node, runs the workload, stops the node and returns its logs.
func runOnSingleNode(t *testing.T, load func(ctx context.Context, c *client.Client)) map[uint32][]Entry {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	dir := filepath.Join(t.TempDir(), "n1")
	p, err := process.Start(ctx, process.Config{GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0", Node: node.Config{
		Name: "n1", Dir: dir, Gossip: "127.0.0.1:0", Shards: 2, Replicas: 1, Bootstrap: true, Logger: slog.New(slog.DiscardHandler),
		Timing: shard.Timing{Heartbeat: 250 * time.Millisecond}, OnFatal: func(err error) { t.Errorf("the node failed: %v", err) },
	}})
	if err != nil {
		t.Fatal(err)
	}

	c, err := client.Dial(ctx, client.Config{Addrs: []string{p.GRPCAddr()}})
	if err != nil {
		t.Fatal(err)
	}

	admin := limitspb.NewPoliciesClient(c.Conn())
	for _, req := range policies {
		req.Resource = req.Name
		if _, err := admin.CreatePolicy(ctx, req); err != nil {
			t.Fatal(err)
		}
		if _, err := admin.AssignClients(ctx, &limitspb.AssignClientsRequest{PolicyId: req.Name, ClientIds: []string{"*"}}); err != nil {
			t.Fatal(err)
		}
	}

	load(ctx, c)
	if err := c.Close(); err != nil {
		t.Error(err)
	}

	if err := p.Close(ctx); err != nil {
		t.Error(err)
	}
	return storedLogs(t, filepath.Join(dir, "raft"), 2)
}

// storedLogs reads the Raft logs of the data shards, whose IDs run from 1 through shards, from a stopped node's directory.
func storedLogs(t *testing.T, dir string, shards uint32) map[uint32][]Entry {
	t.Helper()
	store, err := raftlog.Open(raftlog.Options{Dir: dir, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()

	logs := make(map[uint32][]Entry)
	for id := uint32(1); id <= shards; id++ {
		log, err := store.Open(id)
		if err != nil {
			t.Fatal(err)
		}

		first, err := log.FirstIndex()
		if err != nil {
			t.Fatal(err)
		}

		last, err := log.LastIndex()
		if err != nil {
			t.Fatal(err)
		}

		for i := first; i <= last; i++ {
			var e raft.Log
			if err := log.GetLog(i, &e); err != nil {
				t.Fatal(err)
			}
			logs[id] = append(logs[id], Entry{Index: e.Index, Term: e.Term, Type: e.Type, Data: e.Data})
		}

		if err := log.Close(); err != nil {
			t.Error(err)
		}
	}

	return logs
}

// limitsClient runs rate limit operations one at a time and records them in a history.
type limitsClient struct {
	history      *history.History
	client       *client.Client
	name         string
	rng          *rand.Rand
	reservations []*sdklimits.Reservation // reservations to commit or refund
	held         []heldSlot               // concurrency slots to release
}

type heldSlot struct {
	request sdklimits.Request
	token   string
}

// do records one operation.
func (c *limitsClient) do(ctx context.Context, in limits.Op, call func(ctx context.Context) (any, error)) {
	var trace client.Trace
	p := c.history.Begin(c.name, in)
	out, err := call(client.WithTrace(ctx, &trace))
	p.End(out, trace, err)
}

func (c *limitsClient) step(ctx context.Context) {
	req := sdklimits.Request{
		Client: fmt.Sprint("client-", c.rng.IntN(3)), Resource: policies[c.rng.IntN(len(policies))].Name,
		IP: fmt.Sprint("10.0.0.", c.rng.IntN(4)), Weight: uint32(1 + c.rng.IntN(3)),
	}

	l := c.client.Limits()
	in := limits.Op{Kind: limits.KindCheck, Request: req, Limited: true}

	switch n := c.rng.IntN(20); {
	case n < 2:
		in.Kind = limits.KindPeek
		c.do(ctx, in, func(ctx context.Context) (any, error) { return l.Peek(ctx, req) })
	case n < 4:
		in.Kind = limits.KindStatus
		c.do(ctx, in, func(ctx context.Context) (any, error) {
			status, err := l.GetStatus(ctx, req)
			if err != nil {
				return nil, err
			}
			return status.Limits, nil
		})
	case n == 4:
		in.Kind = limits.KindReset
		c.do(ctx, in, func(ctx context.Context) (any, error) { return l.Reset(ctx, req) })
	case n < 8:
		in.Kind = limits.KindReserve
		c.do(ctx, in, func(ctx context.Context) (any, error) {
			r, err := l.Reserve(ctx, req, &sdklimits.ReserveOptions{TTL: time.Second})
			if err != nil {
				return nil, err
			}
			if r.ID != "" {
				c.reservations = append(c.reservations, r)
			}
			return r.Decision, nil
		})
	case n < 10 && len(c.reservations) > 0:
		r := c.reservations[0]
		c.reservations = c.reservations[1:]
		if in.Kind = limits.KindRefund; n == 8 {
			in.Kind = limits.KindCommit
		}

		c.do(ctx, in, func(ctx context.Context) (any, error) {
			if n == 8 {
				return nil, r.Commit(ctx, uint32(c.rng.IntN(4)))
			}
			return nil, r.Refund(ctx)
		})
	case n < 12 && len(c.held) > 0:
		s := c.held[0]
		c.held = c.held[1:]
		in.Kind = limits.KindRelease
		c.do(ctx, in, func(ctx context.Context) (any, error) { return nil, l.Release(ctx, s.request, s.token) })
	case n == 12:
		in.Kind = limits.KindLease
		c.do(ctx, in, func(ctx context.Context) (any, error) { return l.Async(ctx, req) })
	default:
		c.do(ctx, in, func(ctx context.Context) (any, error) {
			d, err := l.Check(ctx, req)
			if d.ReleaseToken != "" {
				c.held = append(c.held, heldSlot{req, d.ReleaseToken})
			}
			return d, err
		})
	}
}

// The history and the logs of a real node pass all checks, with every kind of operation and every algorithm.
func TestReplayAcceptsRealNodeHistory(t *testing.T) {
	h := history.New()
	logs := runOnSingleNode(t, func(ctx context.Context, c *client.Client) {
		var running sync.WaitGroup
		for i := range 6 {
			running.Go(func() {
				w := &limitsClient{history: h, client: c, name: fmt.Sprint("p", i), rng: rand.New(rand.NewPCG(1, uint64(i)))}
				for range 400 {
					w.step(ctx)
				}
			})
		}
		running.Wait()
	})

	ops := h.Ops()
	for id := range logs {
		logs[id] = SetCommitTimes(logs[id], h.Start())
	}

	r := Replay(all.Types(), logs, ops)
	for i, v := range r.Violations {
		if i == 10 {
			t.Fatalf("%d violations", len(r.Violations))
		}
		t.Error(v)
	}

	t.Logf("%d operations, %d checked, %d definite, %d failed, %d unknown, %d unverifiable", len(ops), r.Checked, r.Definite, r.Failed, r.Unknown, r.Unverifiable)
	if r.Checked < 1500 || r.Definite < 1500 || r.Unverifiable > r.Queries/8 || r.LeaseDecisions < 50 {
		t.Errorf("too little was checked: %d of %d queries are unverifiable, %d decisions from leases were checked", r.Unverifiable, r.Queries, r.LeaseDecisions)
	}
}

package node

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/node/shard"
)

func testLogger(name string) *slog.Logger {
	if os.Getenv("HOLDFAST_TEST_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, nil)).With("test", name)
}

// startTestNode starts a node on the loopback interface with its data in dir. join is the gossip address of an existing
// member, or empty to bootstrap a new cluster.
func startTestNode(t testing.TB, name, dir, join string, change ...func(*Config)) *Node {
	t.Helper()
	cfg := Config{
		Name: name, Dir: dir, GRPC: name + ":grpc", HTTP: name + ":http", Gossip: "127.0.0.1:0",
		Bootstrap: join == "", Shards: 4, Replicas: 3, Types: []fsm.Type{limits.Type()},
		Timing: shard.Timing{Heartbeat: 300 * time.Millisecond, Commit: 50 * time.Millisecond},
		Logger: testLogger(name), OnFatal: func(err error) { t.Error(err) },
	}

	if join != "" {
		cfg.Join = []string{join}
	}

	for _, f := range change {
		f(&cfg)
	}

	if cfg.Peer == nil {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		cfg.Peer = lis
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	n, err := Open(ctx, cfg)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// eventually polls ok until it returns true, and fails the test after two minutes.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(2 * time.Minute); !ok(); {
		if time.Now().After(end) {
			t.Fatalf("did not happen: %s", what)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func takeCall(key byte, weight uint32) fsm.Call {
	req := limits.TakeRequest{Weight: weight, Limits: []limits.Limit{{
		Key: limits.Key{key}, Policy: 1,
		Params: limits.Params{Algorithm: limits.FixedWindow, Rate: 1_000_000, Window: limits.MaxWindow},
	}}}
	return fsm.Call{Type: limits.TypeID, Op: limits.OpTake, Body: req.Append(nil)}
}

// used returns the number of tokens that have been taken for key in the given group.
func used(t testing.TB, n *Node, group uint32, key byte) uint32 {
	t.Helper()
	call := takeCall(key, 0)
	call.Op = limits.OpPeek
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	results, _, err := n.Query(ctx, group, []fsm.Call{call})
	if err != nil {
		t.Fatal(err)
	}

	r, err := limits.DecodeTakeResult(results[0].Body)
	if err != nil {
		t.Fatal(err)
	}
	return r.Limits[0].Used
}

// allVoters reports whether every node is ready and sees all the nodes as voters of every shard.
func allVoters(nodes ...*Node) bool {
	for _, n := range nodes {
		t := n.Topology()
		if t == nil || len(t.Nodes) != len(nodes) || n.Ready() != nil {
			return false
		}

		for i := range t.Shards {
			if len(t.Shards[i].Replicas) != len(nodes) {
				return false
			}

			for _, r := range t.Shards[i].Replicas {
				if r.Role != "voter" {
					return false
				}
			}
		}
	}

	return true
}

func TestOneNodeKeepsItsDataOverARestart(t *testing.T) {
	dir := t.TempDir()
	for run := range uint32(3) {
		n := startTestNode(t, "n1", dir, "")
		eventually(t, "ready", func() bool { return n.Ready() == nil })
		if got := used(t, n, 1, 'k'); got != run*10 {
			t.Fatalf("%d tokens used in run %d, want %d", got, run, run*10)
		}

		if _, err := n.Do(t.Context(), 1, []fsm.Call{takeCall('k', 10)}); err != nil {
			t.Fatal(err)
		}
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestThreeNodesServeWhileAnyOneOfThemRestarts(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
		nodes := []*Node{l.start("n1", dirs[0], "")}
		defer func() {
			for _, n := range nodes {
				if err := n.Close(); err != nil {
					t.Error(err)
				}
			}
		}()
		for i := 1; i < 3; i++ {
			nodes = append(nodes, l.start(fmt.Sprint("n", i+1), dirs[i], nodes[0].gossip.Addr()))
		}
		eventually(t, "three voters everywhere", func() bool { return allVoters(nodes...) })
		eventually(t, "leaders spread", func() bool {
			leads := map[string]int{}
			for _, s := range nodes[0].Topology().Shards {
				id, _, _ := nodes[0].Leader(s.ID)
				leads[id]++
			}
			return len(leads) == 3
		})

		// Writers continue while each node in turn stops and restarts. No acknowledged call may be lost or executed twice.
		var mu sync.Mutex
		acked := map[uint32]uint32{}
		ctx, stop := context.WithCancel(t.Context())
		var writers sync.WaitGroup
		var stopping atomic.Bool // writers do not pause, so that the stop interrupts their calls
		live := func(i int) *Node { mu.Lock(); defer mu.Unlock(); return nodes[i] }
		for w := range 3 {
			writers.Go(func() {
				for i := 0; ctx.Err() == nil; i++ {
					group := uint32(i%4 + 1)
					try, cancel := context.WithTimeout(context.Background(), 20*time.Second)
					_, err := live(w).Do(try, group, []fsm.Call{takeCall('k', 1)})

					cancel()
					if err == nil {
						mu.Lock()
						acked[group]++
						mu.Unlock()
					}

					if err != nil || !stopping.Load() {
						time.Sleep(20 * time.Millisecond)
					}
				}
			})
		}
		total := func() (n uint32) {
			mu.Lock()
			defer mu.Unlock()
			for _, c := range acked {
				n += c
			}
			return n
		}
		for i := range nodes {
			stopping.Store(true)
			time.Sleep(30 * time.Millisecond)

			gone := live(i)
			if err := gone.Close(); err != nil {
				t.Fatal(err)
			}

			stopping.Store(false)
			before := total()
			eventually(t, "writes go on without the node", func() bool { return total() > before+50 })

			back := l.start(fmt.Sprint("n", i+1), dirs[i], nodes[(i+1)%3].gossip.Addr())
			mu.Lock()
			nodes[i] = back
			mu.Unlock()
			eventually(t, "the node is back", func() bool { return allVoters(nodes...) })
		}
		stop()
		writers.Wait()
		for group, want := range acked {
			// If a node stops before it responds, a call may be executed but not acknowledged. That can happen once per stopped node.
			if got := used(t, nodes[0], group, 'k'); got < want || got > want+3 {
				t.Errorf("shard %d: %d tokens used, %d acknowledged", group, got, want)
			}
		}
		t.Logf("%d takes acknowledged", total())
	})
}

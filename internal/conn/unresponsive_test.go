package conn_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// fakeFlagsServer is a fake Flags service whose Put method returns the error from put.
type fakeFlagsServer struct {
	flagspb.UnimplementedFlagsServer
	put func(context.Context) error
}

func (p fakeFlagsServer) Put(ctx context.Context, _ *flagspb.PutRequest) (*flagspb.Item, error) {
	return &flagspb.Item{}, p.put(ctx)
}

func neverRespond(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// twoNodes starts n1 and n2, and returns a function that makes a write. The client calls n1 first. Both nodes fail health checks, so
// that the write is hedged.
func twoNodes(t *testing.T, n1, n2 func(context.Context) error) func(retry bool) error {
	f := fake.New(t, "n1", "n2")
	f.Mu.Lock()
	f.Nodes["n1"].Flags, f.Nodes["n2"].Flags = fakeFlagsServer{put: n1}, fakeFlagsServer{put: n2}
	f.Mu.Unlock()

	c := connect(f, 0).Conn().(*conn.Conn)
	for _, node := range f.All() {
		node.Health.Shutdown()
	}

	return func(retry bool) error {
		if retry {
			return putFlag(t.Context(), c.Retrying())
		}

		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		return putFlag(ctx, c)
	}
}

func putFlag(ctx context.Context, c grpc.ClientConnInterface) error {
	_, err := flagspb.NewFlagsClient(c).Put(ctx, &flagspb.PutRequest{})
	return err
}

func TestHedgedCallIsNotSentToUnresponsiveNodeTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int32
		failsOnce := func(context.Context) error {
			if calls.Add(1) > 1 {
				return nil
			}
			time.Sleep(3 * time.Second) // until the client has also called n2
			return fake.CallError(t, codes.Unavailable, "UNAVAILABLE")
		}

		call := twoNodes(t, failsOnce, neverRespond)
		if err := call(true); err != nil {
			t.Errorf("got %v, want the second response of n1", err)
		}
	})
}

func TestNextCallAvoidsNodeThatTimedOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		call := twoNodes(t, neverRespond, func(context.Context) error { return nil })
		if err := call(false); err == nil {
			t.Fatal("a call to a silent node succeeded")
		}

		if err := call(false); err != nil {
			t.Errorf("got %v, want the response of n2", err)
		}
	})
}

func TestHedgedCallSkipsSeveralUnresponsiveNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2", "n3", "n4")
		f.Mu.Lock()
		for _, node := range f.Nodes {
			node.Flags = fakeFlagsServer{put: neverRespond}
		}

		f.Nodes["n4"].Flags = fakeFlagsServer{put: func(context.Context) error { return nil }}
		f.Mu.Unlock()

		c := connect(f, 0).Conn().(*conn.Conn)
		for _, node := range f.All() {
			node.Health.Shutdown()
		}

		for _, maxDuration := range []time.Duration{8 * time.Second, time.Second} { // the second call skips all three silent nodes
			begin := time.Now()
			err := putFlag(t.Context(), c.Retrying())
			if took := time.Since(begin); err != nil || took > maxDuration {
				t.Errorf("got %v after %v, want the response of n4 within %v", err, took, maxDuration)
			}
		}
	})
}

// behindDeadAddresses returns a client that is configured with many dead addresses. It first lets one call time out on each node listed
// in late, so that the client tries those nodes only after the dead addresses. late must list the first nodes of the cluster. failDial
// simulates dialing a dead address.
func behindDeadAddresses(t *testing.T, f *fake.Cluster, failDial func(context.Context) error, late ...string) *client.Client {
	f.Mu.Lock()
	for _, name := range late {
		f.Nodes[name].Flags = fakeFlagsServer{put: neverRespond}
	}
	f.Mu.Unlock()

	cfg := client.Config{Addrs: f.Seeds()}
	for i := range 14 {
		cfg.Addrs = append(cfg.Addrs, fmt.Sprint("dead", i))
	}

	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		if strings.HasPrefix(addr, "dead") {
			return nil, failDial(ctx)
		}
		return f.Dial(ctx, addr)
	}

	c, err := client.Dial(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })

	for range late {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		_, err := flagspb.NewFlagsClient(c.Conn()).Put(ctx, &flagspb.PutRequest{})
		cancel()
		if status.Code(err) != codes.DeadlineExceeded {
			t.Fatalf("got %v, want no response", err)
		}
	}
	return c
}

// mapWithLeader returns a function that sets the leader and the term of all shards in a cluster map.
func mapWithLeader(leader string, term uint64) func(*corepb.ClusterMapResponse) {
	return func(m *corepb.ClusterMapResponse) {
		for _, s := range m.Shards {
			s.Leader = leader
			s.Term = term
		}
	}
}

func TestTheNewLeaderIsFoundBehindManyDeadAddresses(t *testing.T) {
	dialFailures := map[string]func(context.Context) error{
		"refusing": func(context.Context) error { return syscall.ECONNREFUSED },
		"silent":   neverRespond,
	}

	for name, failDial := range dialFailures {
		t.Run(name+", and no other node responds", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1", "n2", "n3")
				c := behindDeadAddresses(t, f, failDial, "n1", "n2", "n3")
				for _, change := range [][2]string{{"n1", "n2"}, {"n2", "n3"}} {
					f.SetLeader(1, change[1])
					f.SetLeader(2, change[1])
					f.Nodes[change[0]].Stop()
					if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
						t.Errorf("got %v, want the response of %s", err, change[1])
					}
				}
			})
		})

		t.Run(name+", and another node responds with an old map", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1", "n2", "n3")
				c := behindDeadAddresses(t, f, failDial, "n1", "n2")

				f.Mu.Lock()
				f.Nodes["n2"].Stale, f.Nodes["n3"].Stale = mapWithLeader("n2", 2), mapWithLeader("n1", 1)
				f.Mu.Unlock()

				f.SetLeader(1, "n2")
				f.SetLeader(2, "n2")
				f.Nodes["n1"].Stop()
				if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
					t.Errorf("got %v, want the response of n2", err)
				}
			})
		})
	}
}

func TestAuthErrorOnHedgedWriteDoesNotOverrideFirstAttempt(t *testing.T) {
	rejects := func(context.Context) error { return fake.CallError(t, codes.Unauthenticated, "UNAUTHENTICATED") }
	isSlow := func(context.Context) error {
		time.Sleep(3 * time.Second)
		return nil
	}

	cases := map[string]struct {
		first func(context.Context) error
		want  error
	}{"slow": {isSlow, nil}, "silent": {neverRespond, client.ErrOutcomeUnknown}, "rejecting": {rejects, client.ErrUnauthenticated}}

	for name, c := range cases {
		synctest.Test(t, func(t *testing.T) {
			if err := twoNodes(t, c.first, rejects)(true); !errors.Is(err, c.want) {
				t.Errorf("the first node is %s: got %v, want %v", name, err, c.want)
			}
		})
	}
}

func TestAnExpensiveCallThatSkipsADeadNodeRunsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2")
		var runs atomic.Int32
		f.Nodes["n2"].Sweep = func(*sessionspb.RevokeMatchingRequest) (*sessionspb.RevokeMatchingResponse, error) {
			runs.Add(1)
			return &sessionspb.RevokeMatchingResponse{}, sleep.For(t.Context(), 6*time.Second)
		}

		c := connect(f, 0).Conn().(*conn.Conn)
		f.Nodes["n1"].Stop()
		synctest.Wait()

		_, err := sessionspb.NewSessionsClient(c.Retrying()).RevokeMatching(t.Context(), &sessionspb.RevokeMatchingRequest{})
		if err != nil || runs.Load() != 1 {
			t.Errorf("got %v after %d runs, want one that succeeds", err, runs.Load())
		}
	})
}

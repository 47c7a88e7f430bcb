package conn_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// isolated returns a cluster with three nodes. Node n1, the previous leader, is partitioned from the other nodes but not
// from clients, so it does not know that n2 leads now. believedLeader is the leader according to n1. If noticed is set,
// the other nodes report n1 as down.
func isolated(t *testing.T, believedLeader string, noticed bool) *fake.Cluster {
	f := fake.New(t, "n1", "n2", "n3")
	f.Mu.Lock()
	defer f.Mu.Unlock()

	for name, n := range f.Nodes {
		n.Stale = func(m *corepb.ClusterMapResponse) {
			for _, s := range m.Shards {
				s.Term = 2
			}

			if name != "n1" {
				if noticed {
					m.Nodes[0].State = "down"
				}
				return
			}

			for _, s := range m.Shards {
				s.Leader = believedLeader
				s.Term = 1
			}

			for _, other := range m.Nodes[1:] {
				other.State = "down"
			}
		}
	}

	f.Leaders = map[uint32]string{1: "n2", 2: "n2"}
	return f
}

func TestTheMapOfAnIsolatedNodeIsIgnored(t *testing.T) {
	for name, believedLeader := range map[string]string{"it believes to lead": "n1", "it knows no leader": ""} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := isolated(t, believedLeader, false)
				f.SetReaction("n1", fake.Reject(corepb.FrameError_REASON_NOT_LEADER, ""))

				f.Mu.Lock()
				f.Nodes["n1"].Slow = 10 * time.Millisecond // so its map arrives last
				f.Mu.Unlock()

				c := connect(f, 0)
				ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
				defer cancel()

				if _, err := c.Limits().Check(ctx, requestForShard(1)); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// If the other nodes report a node as down, the client does not call that node at all.
func TestUnaryCallsTryAnotherNodeIfOneIsIsolated(t *testing.T) {
	for name, noticed := range map[string]bool{"not noticed": false, "noticed": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := isolated(t, "n1", noticed)
				var asked atomic.Int32

				f.Mu.Lock()
				f.Nodes["n1"].Sweep = func(*sessionspb.RevokeMatchingRequest) (*sessionspb.RevokeMatchingResponse, error) {
					asked.Add(1)
					return nil, fake.CallError(t, codes.Unavailable, "UNAVAILABLE")
				}

				for _, name := range []string{"n2", "n3"} {
					f.Nodes[name].Sweep = func(*sessionspb.RevokeMatchingRequest) (*sessionspb.RevokeMatchingResponse, error) {
						return &sessionspb.RevokeMatchingResponse{Revoked: 1, Percent: 100}, nil
					}
				}

				f.Mu.Unlock()

				c := connect(f, 0, "n1", "n2", "n3")
				ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
				defer cancel()

				for at, err := range c.Sessions().RevokeMatching(ctx, sessions.Filter{Device: "tv"}, nil) {
					if err != nil || at.Matched != 1 {
						t.Errorf("%+v, %v", at, err)
					}
				}

				if n := asked.Load(); n > 1 || (noticed && n > 0) {
					t.Errorf("the isolated node got %d calls", n)
				}
			})
		})
	}
}

// Without the periodic refresh, a client that only uses one node would not know any other node when that one fails.
func TestClientsDiscoverNewNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		c := connect(f, 0)
		check := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			_, err := c.Limits().Check(ctx, requestForShard(1))
			return err
		}
		if err := check(); err != nil {
			t.Fatal(err)
		}

		f.Add("n2")
		time.Sleep(20 * time.Second)
		f.SetLeader(1, "n2")
		f.SetLeader(2, "n2")

		f.SetReaction("n1", fake.Always(fake.Crash))
		if err := check(); err != nil {
			t.Errorf("after the configured node has failed: %v", err)
		}
	})
}

func TestTheNewLeaderIsFoundAlthoughAnIsolatedNodeRespondsMuchSooner(t *testing.T) {
	for _, believedLeader := range []string{"n1", ""} {
		for _, delay := range []time.Duration{60 * time.Millisecond, 300 * time.Millisecond, 1500 * time.Millisecond} {
			synctest.Test(t, func(t *testing.T) {
				f := isolated(t, believedLeader, true)
				f.SetReaction("n1", fake.Always(fake.NoResponse))
				slowDown(f, delay, "n2", "n3")

				c := connect(f, 0)
				for range 3 {
					if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
						t.Errorf("n1 reports %q as the leader, and the others respond after %v: %v", believedLeader, delay, err)
					}
					time.Sleep(time.Minute)
				}
			})
		}
	}
}

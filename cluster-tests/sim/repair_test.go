package sim

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/node/placement"
)

// withIdleCluster runs a test on a healthy cluster in virtual time, without load.
func withIdleCluster(t *testing.T, nodes int, test func(t *testing.T, ctx context.Context, c *Cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: nodes, Shards: 4, TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
		defer cancel()

		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}

		test(t, ctx, c)
		if err := c.Stop(); err != nil {
			t.Error(err)
		}
	})
}

// killPermanently kills a server without draining it, prevents it from restarting, and returns its node id.
func killPermanently(c *Cluster, s *server) (nodeID string) {
	nodeID = s.running().Node.ID()
	c.retire(s)
	s.kill()
	return nodeID
}

// eventually fails the test if ok does not return true within d. what describes the condition in the failure message.
func eventually(t *testing.T, d time.Duration, what string, ok func() bool) {
	t.Helper()
	for begin := time.Now(); !ok(); time.Sleep(100 * time.Millisecond) {
		if time.Since(begin) > d {
			t.Fatalf("timed out after %v waiting for: %s", d, what)
		}
	}
}

func topology(c *Cluster) *catalog.Topology { return c.list()[0].running().Node.Topology() }

// An operator can replace the disks of several nodes, one after another, without losing data.
func TestWipedNodesAreReplacedUnderTheirNames(t *testing.T) {
	testenv.Slow(t)
	withIdleCluster(t, 3, func(t *testing.T, ctx context.Context, c *Cluster) {
		for _, name := range []string{"n3", "n2"} {
			for _, s := range c.list() {
				if s.node == name {
					killPermanently(c, s)
				}
			}

			next := c.addServer()
			next.node = name
			next.start()
			eventually(t, 20*time.Second, "all replicas on three nodes", func() bool { return c.checkHealth() == nil })
		}
	})
}

// While nodes join, drain, leave and are replaced, and other nodes are killed, no call may fail or take much longer than an election.
func TestNoCallFailsDuringMembershipChurn(t *testing.T) {
	testenv.Slow(t)
	withIdleCluster(t, 3, func(t *testing.T, ctx context.Context, c *Cluster) {
		stopLoad := steadyLoad(ctx, t, c, 5*time.Second)
		churnCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
		defer cancel()

		n := newNemesis(c)
		c.churn(churnCtx, n)
		stopLoad()

		changes := n.applied["a node joins"] + n.applied["a node is drained and removed"] + n.applied["a machine is lost and replaced"]
		if changes < 3 {
			t.Errorf("got %d membership changes, want at least 3", changes)
		}

		for _, v := range c.recordedViolations() {
			t.Error(v)
		}
	})
}

// When machines are permanently lost, one after another, the cluster rebuilds their replicas on other nodes without an operator.
func TestClusterReplacesReplicasOfLostNodes(t *testing.T) {
	testenv.Slow(t)
	const repairAfter = 40 * time.Second
	withIdleCluster(t, 5, func(t *testing.T, ctx context.Context, c *Cluster) {
		err := c.list()[0].running().Node.Configure(ctx, catalog.SetCluster{RepairAfter: repairAfter.Milliseconds(), Reason: "test"})
		if err != nil {
			t.Fatal(err)
		}

		for range 2 {
			id := killPermanently(c, c.list()[len(c.list())-1])
			time.Sleep(repairAfter / 2)
			if placement.ReplicaCount(topology(c), id) == 0 {
				t.Fatal("the lost node's replicas were moved before the repair delay had passed")
			}

			eventually(t, 2*time.Minute, "no replica on the lost node, and all elsewhere", func() bool {
				return placement.ReplicaCount(topology(c), id) == 0 && !hasIncompleteShard(topology(c))
			})
		}
	})
}

// hasIncompleteShard reports whether a shard has too few or too many replicas, or a replica that is not a voter.
func hasIncompleteShard(t *catalog.Topology) bool {
	for _, s := range t.Shards {
		if len(s.Replicas) != t.Cluster.Replicas {
			return true
		}

		for _, r := range s.Replicas {
			if r.Role != catalog.Voter {
				return true
			}
		}
	}
	return false
}

// A node that comes back after its replicas were replaced deletes its old replicas and is assigned new ones.
func TestNodeReturningAfterRepairGetsNewReplicas(t *testing.T) {
	testenv.Slow(t)
	withIdleCluster(t, 4, func(t *testing.T, ctx context.Context, c *Cluster) {
		s := c.list()[3]
		id := s.running().Node.ID()
		s.kill()
		eventually(t, placement.DefaultRepairAfter+time.Minute, "no replica on the lost node", func() bool { return placement.ReplicaCount(topology(c), id) == 0 })
		s.start()
		eventually(t, time.Minute, "a share for the node that is back", func() bool {
			return !hasIncompleteShard(topology(c)) && placement.ReplicaCount(topology(c), id) >= 2 && s.running() != nil && s.running().Node.Ready() == nil
		})
	})
}

// A node that is lost before it has caught up must not prevent others from taking its place.
func TestNodeLostWhileJoiningDoesNotBlockLaterJoins(t *testing.T) {
	withIdleCluster(t, 1, func(t *testing.T, ctx context.Context, c *Cluster) {
		lost := c.addServer()
		lost.start()

		for len(topology(c).Nodes) < 2 && ctx.Err() == nil {
			time.Sleep(time.Millisecond) // poll often: once the new node is a voter, losing it would break the quorum
		}

		c.retire(lost)
		lost.kill()
		c.addServer().start()
		c.addServer().start()
		eventually(t, 2*time.Minute, "three replicas of each shard", func() bool { return c.checkHealth() == nil })
	})
}

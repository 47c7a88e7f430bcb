package node

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// newTestReadiness returns the readiness of node a in a healthy cluster of three nodes.
func newTestReadiness(t *testing.T, open ...*localReplica) *readiness {
	return &readiness{
		ctx: t.Context(), self: "a", heartbeat: time.Second, topology: threeNodes, group: groupsOf(open...),
		alive:              func(string) bool { return true },
		quorumLossReason:   func(uint32) string { return "" },
		certificateExpired: func() bool { return false },
		diskStalled:        func() bool { return false },
	}
}

func wantErrorContaining(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("error = %v, want one that contains %q", err, text)
	}
}

func TestReadinessRequiresShardLeadersOnlyAtStartup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		state := openMemState(t)
		catalogReplica := openLoneReplica(t, catalogGroup, state, true)
		rd := newTestReadiness(t, catalogReplica)
		wantErrorContaining(t, rd.serving(), "shard 1 is not open")

		rd.group = groupsOf(catalogReplica, openLoneReplica(t, 1, state, false))
		wantErrorContaining(t, rd.serving(), "shard 1 has no leader")

		// A lost quorum affects all nodes alike, so this node keeps serving although it is not ready.
		rd.quorumLossReason = func(uint32) string { return "b and c are down" }
		mustSucceed(t, rd.serving())
		wantErrorContaining(t, rd.readyExcept(func(uint32) bool { return false }), "b and c are down")

		// A later election does not take the node out of the load balancer.
		rd.quorumLossReason = func(uint32) string { return "" }
		mustSucceed(t, rd.serving())
	})
}

func TestReadinessDistinguishesPartitionFromStoppedPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rd := newTestReadiness(t, openLoneReplica(t, catalogGroup, openMemState(t), false))
		rd.hasServed.Store(true)
		rd.alive = func(id string) bool { return id == "a" }
		rd.quorumLossReason = func(uint32) string { return "b and c are down" }

		// Two peers that time out may have a quorum without this node.
		rd.refusesConnections = func(context.Context, string) bool { return false }
		rd.probeAbsent(threeNodes())
		wantErrorContaining(t, rd.serving(), "cut off")

		// If one of them is not running, the other has no quorum either.
		rd.refusesConnections = func(_ context.Context, id string) bool { return id == "b" }
		rd.probeAbsent(threeNodes())
		mustSucceed(t, rd.serving())
	})
}

func TestReadinessFailsWithoutContactToCatalogLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rd := newTestReadiness(t, openLoneReplica(t, catalogGroup, openMemState(t), false))
		rd.hasServed.Store(true)

		time.Sleep((cutOffBeats + 1) * rd.heartbeat)
		wantErrorContaining(t, rd.serving(), "does not hear the leader")
	})
}

package node

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// These tests run the components of a node in isolation, with fakes for their dependencies.

// threeNodes returns a cluster of the nodes a, b and c, which all vote in shard 1.
func threeNodes() *catalog.Topology {
	t := &catalog.Topology{Shards: []catalog.Shard{{ID: 1, Last: 99}}}
	for _, id := range []string{"a", "b", "c"} {
		t.Nodes = append(t.Nodes, catalog.Node{ID: id, Name: "node-" + id, State: catalog.Active})
		t.Shards[0].Replicas = append(t.Shards[0].Replicas, catalog.Replica{Node: id, Gen: 1, Role: catalog.Voter})
	}
	return t
}

func noGroups(uint32) (*shard.Group, bool) { return nil, false }

type fakeGossip struct {
	memberGossip
	members map[string]gossip.Member
}

func (g fakeGossip) Member(id string) (gossip.Member, bool) {
	m, ok := g.members[id]
	return m, ok
}

func (g fakeGossip) AnyFull() bool { return true }

func TestMembershipExplainsALostQuorum(t *testing.T) {
	peers := fakeGossip{members: map[string]gossip.Member{"b": {Alive: true}}}
	members := &membership{self: "a", gossip: peers, topology: threeNodes, group: noGroups}
	if why := members.quorumLossReason(1); why != "" {
		t.Errorf("with two of three voters up: %s", why)
	}

	delete(peers.members, "b")
	err := members.withCause(1, errNoLeader)
	if !errors.Is(err, fsm.ErrNotLeader) || !strings.Contains(err.Error(), "start node-b, node-c again") {
		t.Errorf("with one of three voters up: %v", err)
	}
}

func TestTopologyCacheRoutesToAChildBeforeTheCatalogRecordsIt(t *testing.T) {
	changes := 0
	cache := &topologyCache{changed: func() { changes++ }}
	cache.recordedTopology.Store(threeNodes())

	half := fsm.SplitState{Index: 7, SplitSpec: fsm.SplitSpec{Child: 2, Whole: cache.recorded().Shards[0].Slots(), At: 50}}
	cache.observeSplit(half)
	cache.observeSplit(half)

	if child, ok := cache.current().Shard(2); !ok || child.First != 50 || child.Last != 99 {
		t.Errorf("the child is %+v, want slots 50 to 99", child)
	}
	if cache.recorded().HasShard(2) {
		t.Error("the recorded topology has the child")
	}
	if changes != 1 {
		t.Errorf("%d change notifications, want 1", changes)
	}
}

func TestReplicaSetStartsOnlyAssignedReplicas(t *testing.T) {
	fs := vfs.NewMem()
	log := slog.New(slog.DiscardHandler)
	fatal := func(err error) { t.Error(err) }
	state, err := storage.Open(storage.Options{FS: fs, Dir: "state", Logger: log, OnFatal: fatal})
	if err != nil {
		t.Fatal(err)
	}
	defer state.Close()

	logs, err := raftlog.Open(raftlog.Options{FS: fs, Dir: "raft", Logger: log, OnFatal: fatal})
	if err != nil {
		t.Fatal(err)
	}
	defer logs.Close()

	errStart := errors.New("cannot start")
	var started []string
	var failure error
	set := &replicaSet{
		ctx: t.Context(), log: log, stores: &stores{state: state, shardLogs: logs},
		shardCount: func() int { return 1 }, fatal: func(err error) { failure = err },
		start: func(spec replicaSpec) (*shard.Group, error) {
			started = append(started, spec.id)
			return nil, errStart
		},
	}
	for _, set.self = range []string{"unassigned", "b"} {
		set.openAssigned(threeNodes())
	}

	if want := []string{catalog.ReplicaID("b", 1)}; !slices.Equal(started, want) {
		t.Errorf("started %v, want %v", started, want)
	}
	if !errors.Is(failure, errStart) || len(set.all()) != 0 {
		t.Errorf("after a failed start: fatal error %v, %d open replicas", failure, len(set.all()))
	}
}

func TestSplitterRejectsStaleSlots(t *testing.T) {
	sp := &splitter{query: func(context.Context, uint32, []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
		return []fsm.Result{{Body: catalog.Call(catalog.OpTopology, threeNodes()).Body}}, fsm.Applied{}, nil
	}}

	stale := catalog.Shard{Last: 199}
	if _, err := sp.split(t.Context(), 1, stale.Slots(), "test"); err == nil || !strings.Contains(err.Error(), "has just been split") {
		t.Errorf("error %v, want a conflict", err)
	}
}

func TestClockMonitorAdoptsTheMajoritysTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &clockMonitor{
			ctx: t.Context(), log: slog.New(slog.DiscardHandler), self: "a", topology: threeNodes, compared: sleep.NewWakeup(),
			clock:    newLocalClock(func() time.Time { return time.Now().Add(time.Hour) }),
			alive:    func(string) bool { return true },
			ping:     func(context.Context, string) error { return nil },
			peerTime: func(string) (time.Time, bool) { return time.Now(), true },
		}
		go m.run()
		time.Sleep(time.Second)

		if got := m.clock.correction(); got != -time.Hour {
			t.Errorf("the correction is %v, want -1h", got)
		}
		if !m.peerClockOK(t.Context(), "b") {
			t.Error("a peer with the majority's time is considered wrong")
		}
	})
}

func TestSpaceMonitorRejectsWritesOnlyIfTheQuorumIsFull(t *testing.T) {
	peers := fakeGossip{members: map[string]gossip.Member{"b": {Alive: true}, "c": {Alive: true}}}
	handOvers := 0
	sm := &spaceMonitor{
		log: slog.New(slog.DiscardHandler), self: "a", topology: threeNodes, gossip: peers,
		usage:    func() (vfs.DiskUsage, error) { return vfs.DiskUsage{TotalBytes: 1 << 40, AvailBytes: 1 << 20}, nil },
		level:    func() int { return fsm.Level },
		publish:  func() error { return nil },
		handOver: func() { handOvers++ },
	}

	sm.watch().check()
	if !sm.full.Load() || handOvers != 1 || sm.noSpace(1) {
		t.Errorf("one full disk: full %t, %d handovers, noSpace %t; want true, 1, false", sm.full.Load(), handOvers, sm.noSpace(1))
	}

	peers.members["b"] = gossip.Member{Alive: true, Meta: gossip.Meta{DiskFull: true}}
	if !sm.noSpace(1) {
		t.Error("the shard accepts writes with two of three disks full")
	}
}

func TestMessengerBroadcastIgnoresDeadMembers(t *testing.T) {
	dead := ""
	m := &messenger{
		topology: threeNodes,
		alive:    func(id string) bool { return id != dead },
		call: func(_ context.Context, id, _ string, _ []byte) ([]byte, error) {
			if id == "c" {
				return nil, errors.New("unreachable")
			}
			return nil, nil
		},
	}
	if m.broadcast(t.Context(), "method", nil) {
		t.Error("the broadcast succeeded although a live member did not respond")
	}

	dead = "c"
	if !m.broadcast(t.Context(), "method", nil) {
		t.Error("the broadcast failed because of a dead member")
	}
}

func TestLeaderBalancerRanksRecentlyAbsentNodesLast(t *testing.T) {
	b := &leaderBalancer{topology: threeNodes, awayWithin: func(id string, _ time.Duration) bool { return id == "b" }}
	replicas := []string{"a/1", "b/1", "c/1"}
	b.preferLeaders(1, replicas)
	if want := []string{"c/1", "a/1", "b/1"}; !slices.Equal(replicas, want) {
		t.Errorf("the order is %v, want %v", replicas, want)
	}
}

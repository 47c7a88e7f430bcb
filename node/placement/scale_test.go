package placement_test

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

// balanced returns a cluster of nodes+empty nodes. The last empty nodes have no replicas, and the others have 30 each.
func balanced(nodes, empty int) *catalog.Topology {
	t := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}}
	for i := range nodes + empty {
		t.Nodes = append(t.Nodes, catalog.Node{ID: fmt.Sprintf("n%03d", i), State: catalog.Active})
	}

	for i := range 10 * nodes {
		s := catalog.Shard{ID: uint32(i + 1), Gens: 3}
		for gen := range 3 {
			s.Replicas = append(s.Replicas, catalog.Replica{Node: t.Nodes[(i/10+gen)%nodes].ID, Gen: uint32(gen + 1), Role: catalog.Voter})
		}
		t.Shards = append(t.Shards, s)
	}
	return t
}

func TestJoinCopiesOnlyTheReplicasThatTheNewNodeNeeds(t *testing.T) {
	copies := 0
	for _, step := range placement.DryRun(balanced(100, 1), placement.View{}, nil) {
		if !step.Remove {
			copies++
		}
	}

	if want := 3000 / 101; copies != want {
		t.Errorf("%d replicas are copied, want %d", copies, want)
	}
}

func TestConcurrentChangesAreLimitedPerNodeAndPerCluster(t *testing.T) {
	for name, tt := range map[string]struct{ empty, removed, want int }{
		"one node joins":          {empty: 1, want: 2},
		"ten nodes join":          {empty: 10, want: 20},
		"a node is lost":          {removed: 1, want: 30},
		"a new node replaces one": {empty: 1, removed: 1, want: 8},
		"five nodes are lost":     {removed: 5, want: 64},
	} {
		topology := balanced(100, tt.empty)
		for i := range tt.removed {
			topology.Nodes[10*i].State = catalog.Removed
		}
		if got := len(placement.Plan(topology, placement.View{})); got != tt.want {
			t.Errorf("%s: %d steps at once, want %d", name, got, tt.want)
		}
	}
}

func TestAnIdlePlanAllocatesLessThanOncePerShard(t *testing.T) {
	topology := balanced(100, 0)
	if got := testing.AllocsPerRun(1, func() { placement.Plan(topology, placement.View{}) }); got >= 1000 {
		t.Errorf("%v allocations, want fewer than 1000", got)
	}
}

func TestLeadershipMovesOnlyForABetterBalance(t *testing.T) {
	for name, tt := range map[string]struct {
		self    string
		leaders string // the current leader of each shard; the preferred leaders are "abcabc"
		want    int
	}{
		"even, but not as preferred": {"a", "bcabca", 0},
		"one leads all":              {"a", "aaaaaa", 4},
		"a node has returned":        {"a", "abaabb", 1},
		"draining":                   {"a-", "abcabc", 2},
	} {
		topology := &catalog.Topology{Nodes: nodes(tt.self, "b", "c"), Shards: shards("a b c", "a b c", "a b c", "a b c", "a b c", "a b c")}
		leader := func(shard uint32) string { return tt.leaders[shard-1 : shard] }

		l := placement.NewLeaderBalancer(topology, "a", leader)
		got := 0
		for _, s := range topology.Shards {
			if successors := l.Successors(s.ID, nil, false); len(successors) > 0 && leader(s.ID) == "a" {
				to := successors[0]
				l.RecordTransfer(to)
				got++
			}
		}

		if got != tt.want {
			t.Errorf("%s: %d leadership transfers, want %d", name, got, tt.want)
		}
	}
}

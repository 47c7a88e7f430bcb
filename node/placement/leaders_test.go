package placement_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

// topologyWithZones returns a topology with one node per letter of zones. The letter is the name of the node's zone.
func topologyWithZones(zones string) *catalog.Topology {
	t := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}}
	for i, zone := range zones {
		t.Nodes = append(t.Nodes, catalog.Node{ID: fmt.Sprint("n", i), Zone: string(zone), State: catalog.Active, Level: fsm.Level})
	}
	return t
}

func TestEveryNodeLeadsOneShardIfThatIsPossible(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		top := topologyWithZones("aaaaaaaaa")
		for i := range top.Nodes {
			top.Shards = append(top.Shards, catalog.Shard{ID: uint32(i + 1)})
		}

		for range 3 { // each node gets three replicas, so an assignment of one leader per node exists
			for i, n := range rapid.Permutation(top.Nodes).Draw(r, "nodes") {
				top.Shards[i].Replicas = append(top.Shards[i].Replicas, catalog.Replica{Node: n.ID, Role: catalog.Voter})
			}
		}

		leaders := placement.PreferredLeaders(top)
		if distinct := slices.Compact(slices.Sorted(maps.Values(leaders))); len(distinct) != len(top.Nodes) {
			r.Fatalf("only %d nodes lead: %v", len(distinct), leaders)
		}
	})
}

func TestCatalogToleratesZoneLossForAnyJoinOrder(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		zones := rapid.StringMatching("[abc]{3,9}").Draw(r, "zones")
		members := map[string]bool{"n0/1": true}
		var top *catalog.Topology
		for joined := range zones {
			top = topologyWithZones(zones[:joined+1])
			g := placement.Group{Members: members, Alive: func(string) bool { return true }, CaughtUp: func(string) bool { return true }}
			for steps := 0; ; steps++ {
				c, more := placement.NextCatalogChange(top, placement.View{}, g)
				if !more {
					break
				}
				if members[c.Replica] = c.Action == placement.Promote; steps > 20 {
					r.Fatalf("the voters keep changing: %v", members)
				}
			}
		}

		voters := 0
		inZone := make(map[string]int)
		for _, n := range top.Nodes {
			if members[n.ID+"/1"] {
				voters++
				inZone[n.Zone]++
			}
		}

		survives := 2*slices.Max(slices.Collect(maps.Values(inZone))) < voters
		want := strings.Contains(zones, "a") && strings.Contains(zones, "b") && strings.Contains(zones, "c")
		if survives != want || placement.ZoneFaultTolerant(top, placement.View{}) != want {
			r.Fatalf("the voters are in the zones %v", inZone)
		}
	})
}

func TestBalancerDoesNotMovePinnedLeader(t *testing.T) {
	top := topologyWithZones("abca")
	for id := range uint32(4) {
		s := catalog.Shard{ID: id + 1, Leader: "n0"}
		for _, n := range top.Nodes[:3] {
			s.Replicas = append(s.Replicas, catalog.Replica{Node: n.ID, Role: catalog.Voter})
		}
		top.Shards = append(top.Shards, s)
	}

	if steps := placement.Plan(top, placement.View{}); len(steps) > 0 {
		t.Errorf("got the steps %+v, want none", steps)
	}
}

package catalog

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// joined returns a node of this build that asks to join.
func joined(id, name string) Node {
	return Node{ID: id, Name: name, Peer: id, Key: "key of " + id, Level: fsm.Level}
}

// addActive adds a node that can have replicas.
func addActive(c *cat, id string) {
	c.T.Helper()
	done[Cluster](c, OpPutNode, joined(id, id))
	done[Node](c, OpSetNode, SetNode{Node: id, State: Active})
}

func TestNewNodeIsJoiningUntilItIsActivated(t *testing.T) {
	c := setUp(t, 1)
	done[Cluster](c, OpPutNode, joined("n2", "two"))
	if n, _ := ptr(c.topology()).Node("n2"); n.State != Joining {
		t.Errorf("a new node is %s, want joining", n.State)
	}

	rejected(c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"}, fsm.Conflict)
	equal(t, "state", done[Node](c, OpSetNode, SetNode{Node: "n2", State: Active}).State, Active)
	done[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"})
}

// Knowing the id of a member is not enough to take its place.
func TestKeyOfAMemberCannotChange(t *testing.T) {
	c := setUp(t, 1)
	done[Cluster](c, OpPutNode, joined("n2", "two"))
	forged := joined("n2", "two")
	forged.Key = "another"
	forged.GRPC = "evil:1"
	rejected(c, OpPutNode, forged, fsm.Conflict)
	forged.Key = ""

	rejected(c, OpPutNode, forged, fsm.Conflict)
	if n, _ := ptr(c.topology()).Node("n2"); n.GRPC != "" {
		t.Errorf("the forged address is stored: %+v", n)
	}
}

func TestMembersHaveDifferentNames(t *testing.T) {
	c := setUp(t, 1)
	done[Cluster](c, OpPutNode, joined("n2", "two"))
	rejected(c, OpPutNode, joined("n3", "two"), fsm.Conflict)
	done[Node](c, OpSetNode, SetNode{Node: "n2", State: Removed})
	done[Cluster](c, OpPutNode, joined("n3", "two"))
}

func TestRemovedNodeCannotReturn(t *testing.T) {
	c := setUp(t, 1)
	done[Cluster](c, OpPutNode, joined("n2", "two"))
	done[Node](c, OpSetNode, SetNode{Node: "n2", State: Removed})
	rejected(c, OpSetNode, SetNode{Node: "n2", State: Active}, fsm.Conflict)
	rejected(c, OpPutNode, joined("n2", "two"), fsm.Conflict)
}

func TestLastActiveNodeCannotLeave(t *testing.T) {
	c := setUp(t, 1)
	done[Cluster](c, OpPutNode, joined("n2", "two")) // a joining node does not count
	rejected(c, OpSetNode, SetNode{Node: "n1", State: Draining}, fsm.Conflict)
	rejected(c, OpSetNode, SetNode{Node: "n1", State: Removed}, fsm.Conflict)
}

func TestReplicaIsReplaced(t *testing.T) {
	c := setUp(t, 1)
	addActive(c, "n2")
	rejected(c, OpSetReplica, SetReplica{Shard: 1, Epoch: 1, Node: "n1", Role: Gone}, fsm.Conflict) // the only replica
	done[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2", Instead: "n1"})
	equal(t, "Instead of the new voter", done[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 2, Node: "n2", Role: Voter}).Replicas[1].Instead, "")
	done[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 3, Node: "n1", Role: Leaving})

	s := done[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 4, Node: "n1", Role: Gone})
	equal(t, "replicas", s.Replicas, []Replica{{Node: "n2", Gen: 2, Role: Voter}})
	equal(t, "the next generation", done[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 5, Node: "n1"}).Replicas[1].Gen, 3)
}

func TestOnlyTheLatestEventsAreKept(t *testing.T) {
	c := setUp(t, 1)
	for i := range EventsKept + 5 {
		done[Cluster](c, OpSetCluster, SetCluster{Replicas: 3 + 2*(i%2) - 2, Reason: fmt.Sprint("change ", i)})
	}

	all := asked[[]Event](c, OpEvents, Page{Size: MaxPage})
	if len(all) != EventsKept || all[0].Reason != fmt.Sprint("change ", EventsKept+4) || all[len(all)-1].Number != all[0].Number-EventsKept+1 {
		t.Errorf("got %d events, from %+v to %+v", len(all), all[0], all[len(all)-1])
	}

	equal(t, "a page", len(asked[[]Event](c, OpEvents, Page{Size: 3})), 3)
}

func TestClusterLevelIsTheLowestOfAllMembers(t *testing.T) {
	old := joined("a", "a")
	removed := joined("b", "b")
	old.Level, removed.Level, removed.State = fsm.Level-1, fsm.Level-2, Removed
	topology := Topology{Nodes: []Node{joined("c", "c"), removed}}
	equal(t, "without old members", topology.Level(), fsm.Level)
	topology.Nodes = append(topology.Nodes, old)
	equal(t, "with one", topology.Level(), fsm.Level-1)
	newer := Topology{Nodes: []Node{{State: Active, Level: fsm.Level + 1}}}
	equal(t, "with members that are newer than this build", newer.Level(), fsm.Level)
}

package catalog

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// joiningNode returns the record with which a node at this build's feature level requests to join.
func joiningNode(id, name string) Node {
	return Node{ID: id, Name: name, Peer: id, Key: "key of " + id, Level: fsm.Level}
}

// addActive adds a node that can have replicas.
func addActive(c *testCatalog, id string) {
	c.T.Helper()
	mustApply[Cluster](c, OpPutNode, joiningNode(id, id))
	mustApply[Node](c, OpSetNode, SetNode{Node: id, State: Active})
}

func TestNewNodeIsJoiningUntilItIsActivated(t *testing.T) {
	c := setUp(t, 1)
	mustApply[Cluster](c, OpPutNode, joiningNode("n2", "two"))
	if n, _ := ptr(c.topology()).Node("n2"); n.State != Joining {
		t.Errorf("a new node is %s, want joining", n.State)
	}

	mustReject(c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"}, fsm.Conflict)
	equal(t, "state", mustApply[Node](c, OpSetNode, SetNode{Node: "n2", State: Active}).State, Active)
	mustApply[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"})
}

// Knowing the id of a member is not enough to impersonate it.
func TestKeyOfAMemberCannotChange(t *testing.T) {
	c := setUp(t, 1)
	mustApply[Cluster](c, OpPutNode, joiningNode("n2", "two"))
	forged := joiningNode("n2", "two")
	forged.Key = "another"
	forged.GRPC = "evil:1"
	mustReject(c, OpPutNode, forged, fsm.Conflict)
	forged.Key = ""

	mustReject(c, OpPutNode, forged, fsm.Conflict)
	if n, _ := ptr(c.topology()).Node("n2"); n.GRPC != "" {
		t.Errorf("the forged address is stored: %+v", n)
	}
}

func TestMembersHaveDifferentNames(t *testing.T) {
	c := setUp(t, 1)
	mustApply[Cluster](c, OpPutNode, joiningNode("n2", "two"))
	mustReject(c, OpPutNode, joiningNode("n3", "two"), fsm.Conflict)
	mustApply[Node](c, OpSetNode, SetNode{Node: "n2", State: Removed})
	mustApply[Cluster](c, OpPutNode, joiningNode("n3", "two"))
}

func TestRemovedNodeCannotReturn(t *testing.T) {
	c := setUp(t, 1)
	mustApply[Cluster](c, OpPutNode, joiningNode("n2", "two"))
	mustApply[Node](c, OpSetNode, SetNode{Node: "n2", State: Removed})
	mustReject(c, OpSetNode, SetNode{Node: "n2", State: Active}, fsm.Conflict)
	mustReject(c, OpPutNode, joiningNode("n2", "two"), fsm.Conflict)
}

func TestLastActiveNodeCannotLeave(t *testing.T) {
	c := setUp(t, 1)
	mustApply[Cluster](c, OpPutNode, joiningNode("n2", "two")) // a joining node does not count as active
	mustReject(c, OpSetNode, SetNode{Node: "n1", State: Draining}, fsm.Conflict)
	mustReject(c, OpSetNode, SetNode{Node: "n1", State: Removed}, fsm.Conflict)
}

func TestReplicaIsReplaced(t *testing.T) {
	c := setUp(t, 1)
	addActive(c, "n2")
	mustReject(c, OpSetReplica, SetReplica{Shard: 1, Epoch: 1, Node: "n1", Role: Gone}, fsm.Conflict) // the only replica
	mustApply[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2", Instead: "n1"})
	equal(t, "Instead of the new voter", mustApply[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 2, Node: "n2", Role: Voter}).Replicas[1].Instead, "")
	mustApply[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 3, Node: "n1", Role: Leaving})

	s := mustApply[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 4, Node: "n1", Role: Gone})
	equal(t, "replicas", s.Replicas, []Replica{{Node: "n2", Gen: 2, Role: Voter}})
	equal(t, "the next generation", mustApply[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 5, Node: "n1"}).Replicas[1].Gen, 3)
}

func TestOnlyTheLatestEventsAreKept(t *testing.T) {
	c := setUp(t, 1)
	for i := range MaxEvents + 5 {
		mustApply[Cluster](c, OpSetCluster, SetCluster{Replicas: 3 + 2*(i%2) - 2, Reason: fmt.Sprint("change ", i)})
	}

	all := query[[]Event](c, OpEvents, Page{Size: MaxPage})
	if len(all) != MaxEvents || all[0].Reason != fmt.Sprint("change ", MaxEvents+4) || all[len(all)-1].Number != all[0].Number-MaxEvents+1 {
		t.Errorf("got %d events, from %+v to %+v", len(all), all[0], all[len(all)-1])
	}

	equal(t, "a page", len(query[[]Event](c, OpEvents, Page{Size: 3})), 3)
}

func TestClusterLevelIsTheLowestOfAllMembers(t *testing.T) {
	old := joiningNode("a", "a")
	removed := joiningNode("b", "b")
	old.Level, removed.Level, removed.State = fsm.Level-1, fsm.Level-2, Removed
	topology := Topology{Nodes: []Node{joiningNode("c", "c"), removed}}
	equal(t, "without old members", topology.Level(), fsm.Level)
	topology.Nodes = append(topology.Nodes, old)
	equal(t, "with one", topology.Level(), fsm.Level-1)
	newer := Topology{Nodes: []Node{{State: Active, Level: fsm.Level + 1}}}
	equal(t, "with members that are newer than this build", newer.Level(), fsm.Level)
}

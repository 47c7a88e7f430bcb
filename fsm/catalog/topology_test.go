package catalog

import (
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestBootstrapCreatesAClusterOnce(t *testing.T) {
	c := newTestCatalog(t)
	if got := c.topology(); !reflect.DeepEqual(got, Topology{}) {
		t.Errorf("topology before the bootstrap: %+v", got)
	}
	valid := Bootstrap{ClusterID: "c1", Shards: 3, Replicas: 3, Node: firstNode}
	for name, invalidate := range map[string]func(*Bootstrap){
		"no id":           func(b *Bootstrap) { b.ClusterID = "" },
		"no shards":       func(b *Bootstrap) { b.Shards = 0 },
		"too many shards": func(b *Bootstrap) { b.Shards = MaxShards + 1 },
		"no replicas":     func(b *Bootstrap) { b.Replicas = 0 },
		"no node":         func(b *Bootstrap) { b.Node.ID = "" },
	} {
		t.Run(name, func(t *testing.T) {
			req := valid
			invalidate(&req)
			mustReject(c, OpBootstrap, req, fsm.Invalid)
		})
	}
	req := valid
	req.Node.State, req.Node.Joined = Removed, 7 // ignored: the state machine sets them
	created := mustApply[Cluster](c, OpBootstrap, req)
	equal(t, "cluster", created, Cluster{ID: "c1", Shards: 3, Replicas: 3, Created: c.Now, Epoch: 1})
	node := firstNode
	node.State = Active
	node.Joined = c.Now
	first := Replica{Node: "n1", Gen: 1, Role: Voter}
	want := Topology{Cluster: created, Nodes: []Node{node}, Shards: []Shard{
		{ID: 1, First: 0, Last: 21844, Epoch: 1, Gens: 1, Replicas: []Replica{first}},
		{ID: 2, First: 21845, Last: 43689, Epoch: 1, Gens: 1, Replicas: []Replica{first}},
		{ID: 3, First: 43690, Last: 65535, Epoch: 1, Gens: 1, Replicas: []Replica{first}},
	}}
	equal(t, "topology", c.topology(), want)

	c.Now += 1000
	req.Shards = 8
	req.Node.ID = "n9"
	equal(t, "the second bootstrap", mustApply[Cluster](c, OpBootstrap, req), created)
	req.ClusterID = "c2"
	mustReject(c, OpBootstrap, req, fsm.Conflict)
	equal(t, "topology", c.topology(), want)
}

// Before the bootstrap, all other commands are rejected.
func TestCommandsNeedACluster(t *testing.T) {
	c := newTestCatalog(t)
	mustReject(c, OpPutNode, firstNode, fsm.NotFound)
	mustReject(c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n1"}, fsm.NotFound)
	mustReject(c, OpSetReplica, SetReplica{Shard: 1, Epoch: 1, Node: "n1", Role: Voter}, fsm.NotFound)
	mustReject(c, OpCreatePolicy, PolicyEdit{Policy: samplePolicy("a")}, fsm.NotFound)
	mustReject(c, OpUpdatePolicy, PolicyEdit{Policy: Policy{Number: 1}}, fsm.NotFound)
	mustReject(c, OpDeletePolicy, PolicyRef{Policy: "p1"}, fsm.NotFound)
	mustReject(c, OpAssign, Assign{Policy: "p1", Clients: []string{"a"}}, fsm.NotFound)
	mustReject(c, OpUnassign, Assign{Policy: "p1", Clients: []string{"a"}}, fsm.NotFound)

	mustReject(c, OpPutDomain, Domain{Name: "d", YAML: "y"}, fsm.NotFound)
	if list, revision, err := c.changes(5); list != nil || revision != 5 || err != nil {
		t.Errorf("changes before the bootstrap: %v %d %v", list, revision, err)
	}
}

// Each slot must belong to exactly one shard, and the sizes of shards may differ by one slot at most.
func TestSplitSlotsCoversAllSlotsEvenly(t *testing.T) {
	for n := uint32(1); n <= MaxShards; n++ {
		next := 0
		for i := range n {
			first, last := SplitSlots(i, n)
			if size := int(last) - int(first) + 1; int(first) != next || size < NumSlots/int(n) || size > NumSlots/int(n)+1 {
				t.Fatalf("shard %d of %d has slots %d to %d, the previous shard ends at %d", i, n, first, last, next-1)
			}
			next = int(last) + 1
		}

		if next != NumSlots {
			t.Fatalf("%d shards end at slot %d", n, next)
		}
	}
}

func TestPutNodeAddsOrUpdatesANode(t *testing.T) {
	c := setUp(t, 1)
	mustReject(c, OpPutNode, Node{Peer: "h:1"}, fsm.Invalid)
	mustReject(c, OpPutNode, Node{ID: "n2"}, fsm.Invalid)

	c.Now += 10
	joined := c.Now
	second := Node{ID: "n2", Peer: "h2:3", State: Draining, Joined: 1, Level: fsm.Level}
	equal(t, "epoch after a new node", mustApply[Cluster](c, OpPutNode, second).Epoch, 2)
	second.State = Joining
	second.Joined = joined
	if got, ok := ptr(c.topology()).Node("n2"); !ok || got != second {
		t.Errorf("new node: %+v", got)
	}
	c.Now += 10
	equal(t, "epoch after the same again", mustApply[Cluster](c, OpPutNode, second).Epoch, 2)
	moved := second
	moved.Peer = "h3:3"
	moved.Zone = "z2"
	equal(t, "epoch after a move", mustApply[Cluster](c, OpPutNode, moved).Epoch, 3)
	if got, _ := ptr(c.topology()).Node("n2"); got != moved {
		t.Errorf("moved node: %+v, want %+v", got, moved)
	}
	if _, ok := ptr(c.topology()).Node("n3"); ok {
		t.Error("found a node that was never added")
	}
	equal(t, "revision: nodes are not policies", c.topology().Cluster.Revision, 0)

	gone := Node{ID: "gone", Peer: "h", State: Removed}
	putRawRecord(c, []byte(prefixNode+"gone"), gone)
	mustReject(c, OpPutNode, Node{ID: "gone", Peer: "h2", Level: fsm.Level}, fsm.Conflict)
}

func ptr[T any](v T) *T { return &v }

// putRawRecord stores a record that no command of this version writes, as a later version might.
func putRawRecord[T any](c *testCatalog, key []byte, v T) {
	c.T.Helper()
	c.Put(append([]byte{TypeID}, key...), Body[T]{v}.Append(nil))
}

func TestReplicasChangeOnlyFromTheCurrentEpoch(t *testing.T) {
	c := setUp(t, 2)
	for _, id := range []string{"n2", "n3"} {
		addActive(c, id)
	}
	putRawRecord(c, []byte(prefixNode+"drain"), Node{ID: "drain", Peer: "h", State: Draining})
	epoch := c.topology().Cluster.Epoch

	for name, req := range map[string]AddReplica{
		"old epoch":     {Shard: 1, Epoch: 0, Node: "n2"},
		"future epoch":  {Shard: 1, Epoch: 2, Node: "n2"},
		"has a replica": {Shard: 1, Epoch: 1, Node: "n1"},
		"unknown node":  {Shard: 1, Epoch: 1, Node: "n9"},
		"draining node": {Shard: 1, Epoch: 1, Node: "drain"},
	} {
		t.Run(name, func(t *testing.T) { mustReject(c, OpAddReplica, req, fsm.Conflict) })
	}
	mustReject(c, OpAddReplica, AddReplica{Shard: 3, Epoch: 1, Node: "n2"}, fsm.NotFound)
	mustReject(c, OpAddReplica, AddReplica{Shard: 0, Epoch: 1, Node: "n2"}, fsm.NotFound)

	s := mustApply[Shard](c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n2"})
	equal(t, "after an addition", s, Shard{
		ID: 1, First: 0, Last: 32767, Epoch: 2, Gens: 2, Replicas: []Replica{{Node: "n1", Gen: 1, Role: Voter}, {Node: "n2", Gen: 2, Role: Learner}},
	})
	equal(t, "id", s.Replicas[1].ID(), "n2/2")
	mustReject(c, OpAddReplica, AddReplica{Shard: 1, Epoch: 1, Node: "n3"}, fsm.Conflict)

	mustReject(c, OpSetReplica, SetReplica{Shard: 1, Epoch: 1, Node: "n2", Role: Voter}, fsm.Conflict)
	mustReject(c, OpSetReplica, SetReplica{Shard: 1, Epoch: 2, Node: "n3", Role: Voter}, fsm.NotFound)
	mustReject(c, OpSetReplica, SetReplica{Shard: 1, Epoch: 2, Node: "n2", Role: "king"}, fsm.Invalid)
	mustReject(c, OpSetReplica, SetReplica{Shard: 9, Epoch: 2, Node: "n2", Role: Voter}, fsm.NotFound)
	s = mustApply[Shard](c, OpSetReplica, SetReplica{Shard: 1, Epoch: 2, Node: "n2", Role: Voter})
	equal(t, "after a promotion", s.Replicas, []Replica{{Node: "n1", Gen: 1, Role: Voter}, {Node: "n2", Gen: 2, Role: Voter}})
	equal(t, "epoch of the shard", s.Epoch, 3)

	got := c.topology()
	equal(t, "epoch of the cluster", got.Cluster.Epoch, epoch+2)
	equal(t, "the other shard", got.Shards[1].Epoch, 1)
	equal(t, "the shard", got.Shards[0], s)
}

// If the cluster's epoch equals that of the topology passed as known, ReadTopology does not read nodes and shards again, even
// if other records have changed.
func TestTopologyOfAKnownEpochIsReused(t *testing.T) {
	c := setUp(t, 2)
	read := func(known *Topology) Topology {
		t.Helper()
		v := c.View()
		defer v.Close()

		got, found, err := ReadTopology(View(v), known)
		if err != nil || !found {
			t.Fatalf("read: %v, found %v", err, found)
		}
		return got
	}

	first := read(nil)
	putRawRecord(c, []byte(prefixNode+"x"), Node{ID: "x", Peer: "h"}) // unlike a command, this does not increment the epoch
	equal(t, "nodes of a known epoch", len(read(&first).Nodes), len(first.Nodes))
	c.create("p")

	again := read(&first)
	equal(t, "its revision", again.Cluster.Revision, first.Cluster.Revision+1)
	equal(t, "its nodes", len(again.Nodes), len(first.Nodes))
	equal(t, "its shards", len(again.Shards), 2)

	other := first
	other.Cluster.ID = "c2"
	equal(t, "nodes, if another cluster is known", len(read(&other).Nodes), len(first.Nodes)+1)
	addActive(c, "y")
	equal(t, "nodes of the next epoch", len(read(&again).Nodes), len(first.Nodes)+2)
	mustApply[Shard](c, OpAddReplica, AddReplica{Shard: 2, Epoch: first.Shards[1].Epoch, Node: "y"})

	next := read(&again)
	equal(t, "replicas of the changed shard", len(next.Shards[1].Replicas), len(first.Shards[1].Replicas)+1)
	equal(t, "the other shard is reused", &next.Shards[0].Replicas[0] == &first.Shards[0].Replicas[0], true)
}

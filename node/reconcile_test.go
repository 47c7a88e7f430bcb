package node

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

// The first replica may create the group only if no other replica has ever been added. A replica that has lost its log
// must not create the group again.
func TestOnlyTheFirstReplicaCreatesAGroup(t *testing.T) {
	first := catalog.Replica{Node: "a", Gen: 1, Role: catalog.Voter}
	second := catalog.Replica{Node: "b", Gen: 2, Role: catalog.Learner}
	for name, tt := range map[string]struct {
		s             catalog.Shard
		wantBootstrap bool
	}{
		"new":                {catalog.Shard{ID: 1, Epoch: 1, Replicas: []catalog.Replica{first}}, true},
		"a second was added": {catalog.Shard{ID: 1, Epoch: 2, Replicas: []catalog.Replica{first, second}}, false},
		"the second is gone": {catalog.Shard{ID: 1, Epoch: 3, Replicas: []catalog.Replica{first}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			if got := mayBootstrap(&tt.s); got != tt.wantBootstrap {
				t.Errorf("mayBootstrap returned %t, want %t", got, tt.wantBootstrap)
			}
		})
	}
}

// A successful change wakes the reconcile loop for the next step. If this failure were reported as success, the loop would
// spin.
func TestHandingOverWithoutASuccessorIsAnError(t *testing.T) {
	n := startTestNode(t, "n1", t.TempDir(), "")
	defer n.Close()
	g, _ := n.Group(catalogGroup)
	if err := applyChange(t.Context(), g, placement.Change{Action: placement.TransferLeadership}); !errors.Is(err, errNoSuccessor) {
		t.Errorf("handing over as the only member: error %v, want errNoSuccessor", err)
	}
}

// Gossip may report a node as alive although it responds to no requests. Hundreds of groups must not each wait for that
// node in turn.
func TestSlowPeerIsProbedOncePerRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := make(slowPeers)
		asked := make(map[string]int)
		probe := func(node string, takes time.Duration) func() bool {
			return func() bool { asked[node]++; time.Sleep(takes); return true }
		}

		for range 100 {
			slow.check("slow", probe("slow", time.Second))
			slow.check("fast", probe("fast", time.Millisecond))
		}

		if asked["slow"] != 1 || asked["fast"] != 100 {
			t.Errorf("number of requests is %v, want 1 to the slow node and 100 to the fast one", asked)
		}
	})
}

package node

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestShardLacksSpaceIfQuorumDependsOnFullDisk(t *testing.T) {
	// Each letter is one voter: s has space, f has a full disk, d is down.
	for voters, want := range map[string]bool{"s": false, "f": true, "ssf": false, "sff": true, "sfd": true, "sdd": false, "sssff": false, "ssff": true} {
		replicas := []catalog.Replica{{Node: "s", Role: catalog.Learner}}
		for _, v := range voters {
			replicas = append(replicas, catalog.Replica{Node: string(v), Role: catalog.Voter})
		}
		if got := lacksSpace(replicas, func(id string) (bool, bool) { return id != "d", id == "f" }); got != want {
			t.Errorf("%s: got %t, want %t", voters, got, want)
		}
	}
}

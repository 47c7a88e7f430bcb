package catalog_test

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/catalog/catalogtest"
)

func TestARecoveryRaisesTheFeatureLevel(t *testing.T) {
	s := catalogtest.New(t, catalog.OfflineType())
	for _, call := range []fsm.Call{
		catalog.Call(catalog.OpBootstrap, catalog.Bootstrap{ClusterID: "old", Shards: 1, Replicas: 1, Node: catalog.Node{ID: "a", Level: fsm.Level - 1}}),
		catalog.Call(catalog.OpRecover, catalog.Recover{
			ClusterID: "new", Survivors: []string{"a"},
			Shards: []catalog.Shard{{ID: 1, Last: catalog.NumSlots - 1, Replicas: []catalog.Replica{{Node: "a", Gen: 2, Role: catalog.Voter}}}},
		}),
	} {
		if r := s.Do(call); r.Err() != nil {
			t.Fatal(r.Err())
		}
	}

	got, _, err := catalog.ReadTopology(catalog.View(s.View()), nil)
	if err != nil || got.Level() != fsm.Level {
		t.Errorf("got level %d (%v), want %d", got.Level(), err, fsm.Level)
	}
}

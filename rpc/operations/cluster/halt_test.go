package cluster

import (
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestSkipAcceptsGoneOnlyForUnresponsiveNode(t *testing.T) {
	fault := &fsm.Fault{}
	fault.Index = 7
	s := &survey{topology: &catalog.Topology{Nodes: []catalog.Node{{ID: "1", Name: "n1"}, {ID: "2", Name: "n2"}}}}
	halted := replicaSurvey{node: "1", role: "voter", responded: true, ReplicaStatus: ReplicaStatus{Halted: fault}}
	unresponsive := replicaSurvey{node: "2", role: "voter"}
	ahead := replicaSurvey{node: "2", role: "voter", responded: true}
	ahead.Applied = fault.Index

	for _, c := range []struct {
		other      replicaSurvey
		gone, want string
	}{
		{unresponsive, "n1", "add --gone n2"},
		{unresponsive, "n2", ""},
		{ahead, "n2", "n2 has applied it"},
	} {
		g := &groupSurvey{id: serve.CatalogGroup, leader: "1", replicas: []replicaSurvey{halted, c.other}}
		if got := s.skipBlocker(g, fault, []string{c.gone}); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("with %s gone: got %q, want %q", c.gone, got, c.want)
		}
	}
}

package cluster

import (
	"context"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// FinalizeUpgrade implements the service. Nodes started with --hold-upgrade keep their old feature level in the catalog, so that
// they can be rolled back. FinalizeUpgrade raises the recorded level of every member to that of this binary.
func (s *service) FinalizeUpgrade(ctx context.Context, _ *pb.FinalizeUpgradeRequest) (*pb.FinalizeUpgradeResponse, error) {
	statuses := s.node.Statuses(ctx)
	t, err := serve.QueryCatalog[catalog.Topology](ctx, s.node, catalog.Call(catalog.OpTopology, catalog.Empty{}))
	if err != nil {
		return nil, err
	}

	// Check all members first, so that a rejected request changes nothing.
	held := slices.DeleteFunc(t.Members(), func(n catalog.Node) bool { return n.Level >= fsm.Level })
	for _, n := range held {
		status, responded := statuses[n.ID]
		switch {
		case !responded:
			return nil, fsm.Errorf(fsm.Conflict, "cannot finalize the upgrade: %s is down; start it with the new version, or remove it", n.Name)
		case status.Level < fsm.Level:
			return nil, fsm.Errorf(fsm.Conflict, "cannot finalize the upgrade: %s runs an older version; upgrade it first", n.Name)
		}
	}

	for _, n := range held {
		n.Level = fsm.Level
		if _, err := s.node.Catalog(ctx, catalog.Call(catalog.OpPutNode, n)); err != nil {
			return nil, fmt.Errorf("raise the feature level of %s: %w", n.Name, err)
		}
	}
	return &pb.FinalizeUpgradeResponse{PreviousLevel: uint32(t.Level()), Level: fsm.Level}, nil
}

// buildLevel returns the feature level of a member's binary. The catalog records a lower level while the node runs with --hold-upgrade.
func (s *survey) buildLevel(n catalog.Node) int { return max(n.Level, s.statuses[n.ID].Level) }

func (s *survey) newestLevel() (level int) {
	for _, n := range s.topology.Members() {
		level = max(level, s.buildLevel(n))
	}
	return level
}

// olderNodes returns advice about nodes whose binary has a lower feature level than the newest binary in the cluster.
func (s *survey) olderNodes() []string {
	var names []string
	newest := s.newestLevel()
	for _, n := range s.topology.Members() {
		if s.buildLevel(n) < newest {
			names = append(names, n.Name)
		}
	}

	if len(names) == 0 {
		return nil
	}
	return []string{"new features are off until all nodes have the new version: upgrade " + joinNames(names)}
}

// heldUpgrade returns advice if all nodes run the new version, but the cluster still has the old feature level.
func (s *survey) heldUpgrade() []string {
	if s.olderNodes() != nil || s.topology.Level() >= s.newestLevel() {
		return nil
	}
	return []string{fmt.Sprintf("the upgrade is held at feature level %d, so new features are off and the nodes can still go back: "+
		"to make it final, run holdfast cluster finalize", s.topology.Level())}
}

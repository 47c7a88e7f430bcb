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

// This file implements the operations that control leader placement.

// TransferLeader moves the leadership of a Raft group to a node and pins it there. With req.Release, it removes the pin instead.
func (s *service) TransferLeader(ctx context.Context, req *pb.TransferLeaderRequest) (*pb.TransferLeaderResponse, error) {
	t := s.node.Topology()
	switch {
	case req.Shard != serve.CatalogGroup && !t.HasShard(req.Shard):
		return nil, fsm.Errorf(fsm.NotFound, "no shard %d", req.Shard)
	case req.Release && req.Node != "":
		return nil, serve.Invalidf("release cannot be combined with a node")
	case req.Release:
		return &pb.TransferLeaderResponse{}, s.pin(ctx, req.Shard, "")
	}

	n, err := findMember(t, req.Node)
	if err != nil {
		return nil, err
	}
	if n.NoLeaders || n.State == catalog.Draining {
		return nil, fsm.Errorf(fsm.Conflict, "%[1]s is drained: run holdfast cluster undrain %[1]s first", n.Name)
	}

	err = s.node.Transfer(ctx, req.Shard, n.ID)
	if err != nil && serve.KindOf(err) == serve.Internal { // the leader rejected the transfer and gave a reason
		err = fsm.Errorf(fsm.Conflict, "%v", err)
	}

	// Pin the leadership so that balancing does not move it away again. A new leader waits a few seconds before it transfers
	// leadership, so the pin is stored before balancing could undo the transfer.
	if err == nil && t.Level() >= fsm.HealthLevel {
		err = s.pin(ctx, req.Shard, n.ID)
	}
	if err != nil {
		return nil, err
	}

	return &pb.TransferLeaderResponse{Leader: n.ID}, nil
}

// pin records in the catalog that the node should lead the group. An empty nodeID removes the pin.
func (s *service) pin(ctx context.Context, group uint32, nodeID string) error {
	call := catalog.Call(catalog.OpPinLeader, catalog.PinLeader{Shard: group, Node: nodeID, Reason: "asked by " + serve.Actor(ctx)})
	return s.changeLeaderPlacement(ctx, call, func(t *catalog.Topology) bool { return t.PinnedLeader(group) == nodeID })
}

// changeLeaderPlacement executes a catalog command and waits until isApplied returns true for this node's copy of the topology.
func (s *service) changeLeaderPlacement(ctx context.Context, call fsm.Call, isApplied func(*catalog.Topology) bool) error {
	if !serve.AllHaveLevel(s.node, fsm.HealthLevel) {
		return fmt.Errorf("%w: the placement of leaders", fsm.ErrTooNew)
	}

	_, err := serve.Execute(ctx, s.node, serve.CatalogGroup, call)
	if err == nil {
		s.waitForChange(ctx, isApplied)
	}
	return err
}

// drainLeaders makes a node ineligible for leadership. No replica moves, so the returned plan is empty.
func (s *service) drainLeaders(ctx context.Context, req *pb.DrainRequest) (*pb.PlacementPlan, error) {
	t := s.node.Topology()
	n, err := findMember(t, req.Node)
	if err != nil {
		return nil, err
	}

	mayLead := func(r catalog.Replica) bool {
		other, _ := t.Node(r.Node)
		return r.Role == catalog.Voter && other.ID != n.ID && other.State == catalog.Active && !other.NoLeaders
	}

	for i := range t.Shards {
		if shard := &t.Shards[i]; hasReplicaOn(shard, n.ID) && !slices.ContainsFunc(shard.Replicas, mayLead) {
			return nil, fsm.Errorf(fsm.Conflict, "no other node may lead shard %d: undrain one, or add replicas first", shard.ID)
		}
	}

	if !req.DryRun {
		err = s.setNoLeaders(ctx, n.ID, true)
	}
	return &pb.PlacementPlan{}, err
}

func (s *service) setNoLeaders(ctx context.Context, nodeID string, drained bool) error {
	call := catalog.Call(catalog.OpSetNoLeaders, catalog.SetNoLeaders{Node: nodeID, NoLeaders: drained, Reason: "asked by " + serve.Actor(ctx)})
	return s.changeLeaderPlacement(ctx, call, func(t *catalog.Topology) bool {
		n, _ := t.Node(nodeID)
		return n.NoLeaders == drained
	})
}

func (s *service) setLeaderZone(ctx context.Context, req *pb.ConfigureRequest) (*pb.PlacementPlan, error) {
	t := s.node.Topology()
	zone := req.GetLeaderZone()
	switch {
	case req.Replicas != nil || req.RepairAfter != nil || req.SplitBytes != nil || req.SplitAfter != nil:
		return nil, serve.Invalidf("leader_zone cannot be combined with other settings")
	case zone != "" && !slices.ContainsFunc(t.Members(), func(n catalog.Node) bool { return n.Zone == zone }):
		return nil, fsm.Errorf(fsm.NotFound, "no node has the zone %.64q: see holdfast cluster nodes", zone)
	}

	if groups := takeSurvey(ctx, s.node).unableToLeadIn(zone); zone != "" && len(groups) > 0 {
		serve.Warnf(ctx, "zone %q has no voter that may lead %s, so other zones do: give the cluster as many replicas as it has zones, and undrain its nodes", zone, groupNames(groups))
	}
	if req.DryRun {
		return &pb.PlacementPlan{}, nil
	}

	reason := "leaders in any zone"
	if zone != "" {
		reason = fmt.Sprintf("leaders in zone %q", zone)
	}

	call := catalog.Call(catalog.OpSetLeaderZone, catalog.SetLeaderZone{Zone: zone, Reason: reason + ", asked by " + serve.Actor(ctx)})
	return &pb.PlacementPlan{}, s.changeLeaderPlacement(ctx, call, func(t *catalog.Topology) bool { return t.Cluster.LeaderZone == zone })
}

// unableToLeadIn returns the groups that cannot be led from the zone, because none of their voters there is eligible to lead.
func (s *survey) unableToLeadIn(zone string) []uint32 {
	mayLead := func(r replicaSurvey) bool {
		n, _ := s.topology.Node(r.node)
		return r.role == "voter" && n.Zone == zone && n.State == catalog.Active && !n.NoLeaders
	}
	return s.groupsWhere(func(g *groupSurvey) bool { return !slices.ContainsFunc(g.replicas, mayLead) })
}

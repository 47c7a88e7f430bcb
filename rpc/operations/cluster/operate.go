package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file implements the operations that change the cluster. A call returns once the change is stored in the catalog. Its
// response lists the placement steps (replica additions and removals) that will follow.

// findMember finds a node by its id or name. Removed nodes are only found by id.
func findMember(t *catalog.Topology, nameOrID string) (catalog.Node, error) {
	var named []catalog.Node
	removed := false
	for _, n := range t.Nodes {
		switch {
		case n.ID == nameOrID:
			return n, nil
		case n.Name != nameOrID:
		case n.State == catalog.Removed:
			removed = true
		default:
			named = append(named, n)
		}
	}

	switch {
	case len(named) == 1:
		return named[0], nil
	case len(named) > 1:
		return catalog.Node{}, fsm.Errorf(fsm.Conflict, "%d nodes are called %q: use the id of one, such as %s", len(named), nameOrID, named[0].ID)
	case removed:
		return catalog.Node{}, fsm.Errorf(fsm.NotFound, "no node %q: it was removed", nameOrID)
	}
	return catalog.Node{}, fsm.Errorf(fsm.NotFound, "no node %q", nameOrID)
}

// Drain starts moving all replicas off a node or, with req.Leaders, only its leaderships.
func (s *service) Drain(ctx context.Context, req *pb.DrainRequest) (*pb.PlacementPlan, error) {
	if req.Leaders {
		return s.drainLeaders(ctx, req)
	}

	// A script may drain a node right after it was started, while it is still joining.
	s.waitForChange(ctx, func(t *catalog.Topology) bool {
		n, err := findMember(t, req.Node)
		return err != nil || n.State != catalog.Joining
	})

	return s.setNode(ctx, req.Node, catalog.Draining, req.DryRun, func(t *catalog.Topology, n catalog.Node, steps []catalog.Step) error {
		if n.State == catalog.Joining { // the catalog's leader is about to activate the node, which would undo the drain
			return fsm.Errorf(fsm.Conflict, "%s is still joining: try again in a few seconds", n.Name)
		}

		unmovable := 0
		for i := range t.Shards {
			if hasReplicaOn(&t.Shards[i], n.ID) && !slices.ContainsFunc(steps, func(step catalog.Step) bool {
				return step.Shard == t.Shards[i].ID && ((step.Remove && step.Node == n.ID) || step.Replaces == n.ID)
			}) {
				unmovable++
			}
		}

		if unmovable == 0 {
			return nil
		}

		return fsm.Errorf(fsm.Conflict, "%s cannot be drained: no other node can take %d of its replicas. Add a node first, or ask for fewer replicas with holdfast cluster replicas. A node that is only restarted needs no drain, and --leaders moves only its leadership",
			n.Name, unmovable)
	})
}

func hasReplicaOn(s *catalog.Shard, node string) bool {
	return slices.ContainsFunc(s.Replicas, func(r catalog.Replica) bool { return r.Node == node && r.Role != catalog.Leaving })
}

// Undrain makes a drained node eligible for replicas and leadership again.
func (s *service) Undrain(ctx context.Context, req *pb.UndrainRequest) (*pb.PlacementPlan, error) {
	if n, err := findMember(s.node.Topology(), req.Node); err == nil && n.NoLeaders && !req.DryRun {
		if err := s.setNoLeaders(ctx, n.ID, false); err != nil {
			return nil, err
		}
	}

	return s.setNode(ctx, req.Node, catalog.Active, req.DryRun, func(_ *catalog.Topology, n catalog.Node, _ []catalog.Step) error {
		if n.State == catalog.Joining {
			return fsm.Errorf(fsm.Conflict, "%s is still joining: it can get replicas when it has the catalog", n.Name)
		}
		return nil
	})
}

// RemoveNode removes a node from the cluster. A live node must be drained first; a dead one with replicas needs req.Force.
func (s *service) RemoveNode(ctx context.Context, req *pb.RemoveNodeRequest) (*pb.PlacementPlan, error) {
	return s.change(ctx, req.DryRun, func(t *catalog.Topology) (operation, error) {
		n, err := findMember(t, req.Node)
		if err == nil {
			err = s.node.CheckRemove(n.ID, req.Force)
		}
		return s.nodeChange(n.ID, catalog.Removed, req.Force), err
	}, nil)
}

// setNode changes the state of a node, unless check rejects the resulting placement steps.
func (s *service) setNode(ctx context.Context, node string, to catalog.NodeState, dryRun bool, check func(*catalog.Topology, catalog.Node, []catalog.Step) error) (*pb.PlacementPlan, error) {
	var n catalog.Node
	return s.change(ctx, dryRun, func(t *catalog.Topology) (_ operation, err error) {
		if n, err = findMember(t, node); err == nil && n.State == catalog.Removed {
			err = fsm.Errorf(fsm.NotFound, "no node %q: it was removed", node)
		}
		op := s.nodeChange(n.ID, to, false)
		op.undo = func(ctx context.Context) error { return s.node.SetNode(ctx, n.ID, n.State, false, reasonConflict) }
		return op, err
	}, func(t *catalog.Topology, steps []catalog.Step) error { return check(t, n, steps) })
}

// operation is a change to the cluster's configuration that can be simulated, executed and rolled back.
type operation struct {
	simulate  func(*catalog.Topology)      // applies the change to a copy of the topology
	isApplied func(*catalog.Topology) bool // reports whether a topology reflects the change
	do        func(context.Context) error
	undo      func(context.Context) error
}

const reasonConflict = "it conflicts with a change that another operator made at the same time"

func (s *service) nodeChange(id string, to catalog.NodeState, force bool) operation {
	return operation{
		simulate: func(t *catalog.Topology) {
			for i := range t.Nodes {
				if t.Nodes[i].ID == id {
					t.Nodes[i].State = to
				}
			}
		},
		isApplied: func(t *catalog.Topology) bool {
			n, ok := t.Node(id)
			return ok && n.State == to
		},
		do: func(ctx context.Context) error {
			return s.node.SetNode(ctx, id, to, force, "asked by "+serve.Actor(ctx))
		},
	}
}

// change executes the operation that prepare returns, unless dryRun is true, and returns the resulting placement plan.
//
// check, if not nil, validates the plan. It runs again after the change, because another operator may have made a conflicting change
// concurrently. If the second check fails, the operation is rolled back, so at least one of the two changes is undone.
func (s *service) change(ctx context.Context, dryRun bool, prepare func(*catalog.Topology) (operation, error), check func(*catalog.Topology, []catalog.Step) error) (*pb.PlacementPlan, error) {
	t := s.node.Topology()
	op, err := prepare(t)
	if err != nil {
		return nil, err
	}

	steps := s.node.DryRun(op.simulate)
	if check != nil {
		if err := check(t, steps); err != nil {
			return nil, err
		}
	}

	if !dryRun {
		if err := op.do(ctx); err != nil {
			return nil, err
		}

		s.waitForChange(ctx, op.isApplied)
		if check != nil {
			if checkErr := check(s.node.Topology(), s.node.DryRun(nil)); checkErr != nil {
				return nil, cmp.Or(op.undo(ctx), checkErr)
			}
		}
	}

	return placementPlan(t, steps), nil
}

// waitForChange polls the topology every changeInterval. It gives up after changeTimeout, because another operator may have
// undone the change, in which case it never appears.
const (
	changeInterval = 10 * time.Millisecond
	changeTimeout  = 5 * time.Second
)

// waitForChange waits until this node has seen a catalog change, so that its later responses reflect the change.
func (s *service) waitForChange(ctx context.Context, isApplied func(*catalog.Topology) bool) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()

	_ = sleep.Until(ctx, changeInterval, func() bool { return isApplied(s.node.Topology()) }) // see changeTimeout
}

// placementPlan converts steps to their API form and counts the replica moves that are already in progress.
func placementPlan(t *catalog.Topology, steps []catalog.Step) *pb.PlacementPlan {
	plan := &pb.PlacementPlan{}
	for i := range t.Shards {
		for _, x := range t.Shards[i].Replicas {
			if x.Role != catalog.Voter {
				plan.UnderWay++
			}
		}
	}

	for _, x := range steps {
		action := "add"
		if x.Remove {
			action = "remove"
		}
		plan.Steps = append(plan.Steps, &pb.PlacementStep{Shard: x.Shard, Node: t.NodeName(x.Node), NodeId: x.Node, Action: action, Reason: x.Reason})
	}
	return plan
}

// Plan returns the placement steps that are still pending.
func (s *service) Plan(context.Context, *pb.PlanRequest) (*pb.PlacementPlan, error) {
	return placementPlan(s.node.Topology(), s.node.DryRun(nil)), nil
}

// maxRepairAfter is the maximum of repair_after: a leap year, in seconds.
const maxRepairAfter = 366 * 24 * 60 * 60

// Configure changes the cluster's settings, and returns the resulting placement plan.
func (s *service) Configure(ctx context.Context, req *pb.ConfigureRequest) (*pb.PlacementPlan, error) {
	if req.LeaderZone != nil {
		return s.setLeaderZone(ctx, req)
	}

	return s.change(ctx, req.DryRun, func(t *catalog.Topology) (operation, error) {
		settings, err := settingsOf(t, req)
		before := catalog.SetCluster{Replicas: t.Cluster.Replicas, RepairAfter: t.Cluster.RepairAfter, AutoSplit: t.Cluster.AutoSplit, Reason: reasonConflict}

		applySettings := func(t *catalog.Topology) {
			if settings.Replicas != 0 {
				t.Cluster.Replicas = settings.Replicas
			}
			if settings.RepairAfter != 0 {
				t.Cluster.RepairAfter = settings.RepairAfter
			}

			t.Cluster.AutoSplit = t.Cluster.AutoSplit.Merge(settings.AutoSplit)
		}

		return operation{
			simulate: applySettings,
			isApplied: func(t *catalog.Topology) bool {
				next := *t
				applySettings(&next)
				return next.Cluster == t.Cluster
			},
			do: func(ctx context.Context) error {
				settings.Reason += ", asked by " + serve.Actor(ctx)
				return s.node.Configure(ctx, settings)
			},
			undo: func(ctx context.Context) error { return s.node.Configure(ctx, before) },
		}, err
	}, func(t *catalog.Topology, _ []catalog.Step) error {
		if req.Replicas == nil {
			return nil
		}
		return checkEnoughNodes(t, int(*req.Replicas))
	})
}

// activeNodes returns the number of nodes that can have replicas.
func activeNodes(t *catalog.Topology) (count int) {
	for _, n := range t.Nodes {
		if n.State == catalog.Active {
			count++
		}
	}
	return count
}

// checkEnoughNodes returns an error if there are fewer nodes than replicas.
func checkEnoughNodes(t *catalog.Topology, replicas int) error {
	if nodes := activeNodes(t); replicas > nodes {
		return fsm.Errorf(fsm.Conflict, "%d replicas need as many nodes, but only %d can have replicas: add nodes first", replicas, nodes)
	}
	return nil
}

// settingsOf validates new settings and describes the change in their Reason.
func settingsOf(t *catalog.Topology, req *pb.ConfigureRequest) (catalog.SetCluster, error) {
	var c catalog.SetCluster
	if req.Replicas != nil {
		c.Replicas = int(*req.Replicas)
		if c.Replicas < 1 || c.Replicas > catalog.MaxReplicas {
			return c, serve.Invalidf("replicas is %d: use 1 to %d", c.Replicas, catalog.MaxReplicas)
		}
		c.Reason = fmt.Sprintf("%s instead of %d", plural(c.Replicas, "replica", "replicas"), t.Cluster.Replicas)
	}

	if req.RepairAfter != nil {
		seconds := *req.RepairAfter
		switch {
		case !(seconds == 0 || (seconds >= 1 && seconds <= maxRepairAfter)): // negated so that NaN is rejected too
			return c, serve.Invalidf("repair_after is %v: use 0 for never, or 1 to %d seconds", seconds, maxRepairAfter)
		case seconds == 0:
			c.RepairAfter = -1
		default:
			c.RepairAfter = fsm.Millis(seconds * 1000)
		}

		reason := "repairs after " + formatSeconds(time.Duration(seconds*float64(time.Second)))
		if seconds == 0 {
			reason = "repairs off"
		}
		if c.Reason != "" {
			c.Reason += ", "
		}
		c.Reason += reason
	}

	if err := addSplitSettings(&c, req); err != nil {
		return c, err
	}
	if c.Reason == "" {
		return c, serve.Invalidf("nothing to change: set replicas, repair_after, split_bytes, split_after or leader_zone")
	}
	return c, nil
}

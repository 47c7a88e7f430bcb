package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// SkipEntry resumes a halted Raft group by skipping the command that its replicas cannot apply.
func (s *service) SkipEntry(ctx context.Context, req *pb.SkipEntryRequest) (*pb.SkipEntryResponse, error) {
	state := takeSurvey(ctx, s.node)
	i := slices.IndexFunc(state.groups, func(g groupSurvey) bool { return g.id == req.Shard })
	if i < 0 {
		return nil, fsm.Errorf(fsm.NotFound, "no shard %d: see holdfast cluster shards", req.Shard)
	}

	g := &state.groups[i]
	fault := g.firstFault()
	switch {
	case fault == nil:
		return nil, fsm.Errorf(fsm.Conflict, "no replica of %s has halted, so there is nothing to skip", groupName(g.id))
	case fault.Index != req.Entry:
		return nil, fsm.Errorf(fsm.Conflict, "%s has halted at entry %d, not %d", groupName(g.id), fault.Index, req.Entry)
	}

	if why := state.skipBlocker(g, fault, req.Gone); why != "" {
		return nil, fsm.Errorf(fsm.Conflict, "entry %d cannot be skipped: %s", req.Entry, why)
	}

	var goneIDs []string
	for _, name := range req.Gone {
		i := slices.IndexFunc(g.replicas, func(r replicaSurvey) bool { return !r.responded && state.name(r.node) == name })
		if i < 0 {
			return nil, serve.Invalidf("%.64q is not a node with an unreachable replica of %s", name, groupName(g.id))
		}
		goneIDs = append(goneIDs, g.replicas[i].node)
	}

	if !req.DryRun {
		if err := s.node.Skip(ctx, g.leader, g.id, fault.Index, goneIDs); err != nil {
			return nil, err
		}
	}
	return &pb.SkipEntryResponse{Command: fault.Command, Reason: fault.Reason}, nil
}

// firstFault returns the earliest fault at which a replica has halted, or nil.
func (g *groupSurvey) firstFault() (first *fsm.Fault) {
	for _, r := range g.replicas {
		if r.Halted != nil && (first == nil || r.Halted.Index < first.Index) {
			first = r.Halted
		}
	}
	return first
}

// skipBlocker explains what prevents a skip and how to resolve it. It returns "" if the skip is allowed. An entry may be
// skipped only if no replica has applied it, since replicas would otherwise diverge. gone lists the names of the nodes that the operator
// has declared permanently lost.
func (s *survey) skipBlocker(g *groupSurvey, fault *fsm.Fault, gone []string) (why string) {
	if g.leader == "" {
		why = "wait until the shard has elected a leader"
	}

	for _, r := range g.replicas {
		node, _ := s.topology.Node(r.node)
		isMember := r.role == "voter" || r.role == "learner"
		switch {
		case !isMember || node.State == catalog.Removed:
		case !r.responded && slices.Contains(gone, node.Name):
		case !r.responded:
			why = fmt.Sprintf("%s does not respond and may have applied it: start that node or, if it is gone for good, %s", node.Name, g.lostNodeAdvice(node.Name))
		case r.Applied >= fault.Index:
			return node.Name + " has applied it, and halted replicas are being rebuilt from a replica that has"
		case r.Halted == nil:
			why = cmp.Or(why, "wait until "+node.Name+" has reached it")
		case r.Halted.LogPosition != fault.LogPosition:
			why = cmp.Or(why, "the replicas have halted at different commands: see holdfast cluster recover --help")
		}
	}

	return why
}

// lostNodeAdvice returns advice on how to proceed if a node cannot be brought back.
func (g *groupSurvey) lostNodeAdvice(node string) string {
	if g.id == serve.CatalogGroup { // a halted catalog cannot apply a node removal
		return "add --gone " + node + " to holdfast cluster skip"
	}
	return "use holdfast cluster remove " + node + " --force"
}

// halts returns advice about each group with replicas that have halted.
func (s *survey) halts() (list []string) {
	for i := range s.groups {
		g := &s.groups[i]
		fault := g.firstFault()
		if fault == nil {
			continue
		}

		var names []string
		for _, r := range g.replicas {
			if r.Halted != nil && r.Halted.Index == fault.Index {
				names = append(names, s.name(r.node))
			}
		}

		advice := cmp.Or(s.skipBlocker(g, fault, nil), fmt.Sprintf("to continue without it, run holdfast cluster skip %d %d", g.id, fault.Index))
		list = append(list, fmt.Sprintf("%s has halted at entry %d on %s, because %s failed (%s): %s",
			groupName(g.id), fault.Index, joinNames(names), fault.Command, fault.Reason, advice))
	}

	return list
}

func groupName(id uint32) string { return groupNames([]uint32{id}) }

package cluster

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxLag is how many log entries a voter may lag behind the leader and still count as live. The leader can send that many in a few
// messages, so the voter catches up quickly if another voter restarts.
const maxLag = 1000

// survey is a point-in-time view of the cluster, assembled from the status that each node reports.
type survey struct {
	topology     *catalog.Topology
	repairStatus nodestatus.Repair
	restore      fsm.Restore           // the restore state, according to this node's catalog
	statuses     map[string]NodeStatus // by node id
	deadInGossip map[string]bool       // nodes that gossip considers dead, by node id
	groups       []groupSurvey         // the catalog, then the shards
	// cutOff maps the id of a node that gossip considers alive to the names of the nodes that cannot reach it.
	cutOff map[string][]string
}

// groupSurvey is the state of a Raft group. Its members are those that the leader reports.
type groupSurvey struct {
	id         uint32
	wantVoters int    // intended number of voters
	leader     string // node id, or "" without a leader
	term       uint64
	replicas   []replicaSurvey
	halted     bool          // the leader has halted, so the group serves no requests
	voters     int           // number of voters in the Raft configuration
	live       int           // serving voters that every other node can reach; only these add fault tolerance
	serving    int           // voters that are up to date, can write, and are reachable from the leader
	starting   bool          // the leader does not serve yet, so ahead is unknown
	ahead      time.Duration // shard time minus the clock of the leader's node
	rewinding  bool
}

// replicaSurvey is the state of a replica. If its node did not respond, the embedded status is empty.
type replicaSurvey struct {
	ReplicaStatus
	id, node  string
	role      string
	responded bool
	live      bool   // counted in groupSurvey.live
	lag       uint64 // entries behind the leader's commit index; 0 without a leader
}

// takeSurvey collects the status of all nodes. n.Topology() must not be nil.
func takeSurvey(ctx context.Context, n Node) *survey {
	s := &survey{topology: n.Topology(), repairStatus: n.RepairStatus(), statuses: n.Statuses(ctx), deadInGossip: make(map[string]bool)}
	s.restore, _ = serve.ReadRestore(n) // on error, the survey is still useful without the restore state

	reports := make(map[uint32][]ReplicaStatus) // by group
	for i := range s.topology.Nodes {
		for _, r := range s.statuses[s.topology.Nodes[i].ID].Replicas {
			reports[r.Group] = append(reports[r.Group], r)
		}
		s.deadInGossip[s.topology.Nodes[i].ID] = !n.Alive(s.topology.Nodes[i].ID)
	}

	s.findCutOff()
	s.groups = append(s.groups, s.group(serve.CatalogGroup, s.repairStatus.CatalogVoters, nil, reports[serve.CatalogGroup]))
	for i := range s.topology.Shards {
		c := &s.topology.Shards[i]
		s.groups = append(s.groups, s.group(c.ID, s.topology.Cluster.Replicas, c.Replicas, reports[c.ID]))
	}
	return s
}

// cutOffAfter is how long a peer must be unresponsive before a network problem is reported. A single timeout can be caused by
// load.
const cutOffAfter = 2 * time.Second

// findCutOff fills in s.cutOff from the unresponsive peers that each node reports.
func (s *survey) findCutOff() {
	s.cutOff = make(map[string][]string)
	for i := range s.topology.Nodes {
		for id, silent := range s.statuses[s.topology.Nodes[i].ID].UnresponsivePeers {
			if n, _ := s.topology.Node(id); silent >= cutOffAfter && n.State == catalog.Active && !s.deadInGossip[id] {
				s.cutOff[id] = append(s.cutOff[id], s.topology.Nodes[i].Name)
			}
		}
	}
}

// group combines the status of a group's replicas with their placement in the catalog.
func (s *survey) group(id uint32, wantVoters int, placed []catalog.Replica, reports []ReplicaStatus) groupSurvey {
	g := groupSurvey{id: id, wantVoters: wantVoters}
	reported := make(map[string]ReplicaStatus) // by replica id
	var leaderStatus, mostCommitted ReplicaStatus
	for _, r := range reports {
		reported[r.ReplicaID] = r
		if r.State == "leader" && r.Term >= leaderStatus.Term { // an earlier leader may not know yet that it was replaced
			leaderStatus = r
		}
		if r.Commit >= mostCommitted.Commit {
			mostCommitted = r
		}
	}

	members := mostCommitted.Members
	if leaderStatus.ReplicaID != "" {
		g.leader = catalog.NodeOf(leaderStatus.ReplicaID)
		g.term = leaderStatus.Term
		members = leaderStatus.Members
		g.halted = leaderStatus.Halted != nil
		g.starting = leaderStatus.Starting
		g.ahead = leaderStatus.Ahead
		g.rewinding = leaderStatus.Rewinding
	}

	roles := make(map[string]string)
	for _, m := range members {
		roles[m.ReplicaID] = "learner"
		if m.Voter {
			roles[m.ReplicaID] = "voter"
		}

		r := g.add(m.ReplicaID, roles[m.ReplicaID], reported, leaderStatus)
		if !m.Voter {
			continue
		}

		g.voters++

		inCurrentTerm := g.leader != "" && r.Term == g.term && (r.State == "follower" || r.State == "leader")
		status := s.statuses[r.node]
		unreachableFrom := s.cutOff[r.node]
		canWrite := !status.DiskFull && !status.DiskLow && !status.DiskStalled && r.Halted == nil

		// A voter that gossip considers dead is not counted as serving, because a leader that shuts down will not transfer leadership to
		// it.
		serves := r.responded && inCurrentTerm && canWrite && r.lag <= maxLag && !s.deadInGossip[r.node] && !slices.Contains(unreachableFrom, s.name(g.leader))
		if serves {
			g.serving++
		}

		if r.live = serves && len(unreachableFrom) == 0; r.live {
			g.live++
		}
	}

	// Add the replicas that the catalog lists but the Raft configuration does not.
	for _, r := range placed {
		switch {
		case roles[r.ID()] != "":
		case len(members) == 0: // no replica responded, so the catalog is the only source
			g.add(r.ID(), string(r.Role), reported, leaderStatus)
			if r.Role == catalog.Voter {
				g.voters++
			}
		case r.Role == catalog.Leaving:
			g.add(r.ID(), "leaving", reported, leaderStatus)
		default:
			g.add(r.ID(), "joining", reported, leaderStatus)
		}
	}

	slices.SortFunc(g.replicas, func(a, b replicaSurvey) int { return cmp.Compare(s.name(a.node), s.name(b.node)) })
	return g
}

// add adds a replica, with its status if its node responded.
func (g *groupSurvey) add(replicaID, role string, reported map[string]ReplicaStatus, leaderStatus ReplicaStatus) *replicaSurvey {
	r := replicaSurvey{id: replicaID, node: catalog.NodeOf(replicaID), role: role}
	if r.ReplicaStatus, r.responded = reported[replicaID]; r.responded && leaderStatus.Commit > r.Applied {
		r.lag = leaderStatus.Commit - r.Applied
	}
	g.replicas = append(g.replicas, r)
	return &g.replicas[len(g.replicas)-1]
}

// spareVoters returns how many more voters can fail without losing the majority. It is negative if there is no majority now.
func (g *groupSurvey) spareVoters() int { return g.live - majority(g.voters) }

// healthy reports whether the group has a leader and the intended number of live voters, and tolerates as many failures
// as intended. The last condition matters while a replica is being replaced: if one of four voters is dead, one more failure loses the
// majority.
func (g *groupSurvey) healthy() bool {
	return g.leader != "" && g.live >= g.wantVoters && g.spareVoters() >= g.wantVoters-majority(g.wantVoters)
}

func majority(voters int) int { return voters/2 + 1 }

// groupsWhere returns the ids of the groups for which matches returns true.
func (s *survey) groupsWhere(matches func(*groupSurvey) bool) (ids []uint32) {
	for i := range s.groups {
		if g := &s.groups[i]; matches(g) {
			ids = append(ids, g.id)
		}
	}
	return ids
}

// up reports whether a node responded.
func (s *survey) up(node string) bool {
	_, ok := s.statuses[node]
	return ok
}

// name returns the name of a node.
func (s *survey) name(node string) string { return s.topology.NodeName(node) }

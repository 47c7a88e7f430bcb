package cluster

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxLag is the maximum number of entries that a live voter may be behind. The leader sends that many in a few
// messages, so the voter can soon replace another one that is restarted.
const maxLag = 1000

// survey is a point-in-time view of the cluster, assembled from the status that each node reports.
type survey struct {
	t        *catalog.Topology
	outlook  Outlook
	restore  fsm.Restore           // according to this node's catalog
	statuses map[string]NodeStatus // by node id
	unseen   map[string]bool       // nodes that gossip considers dead, by node id
	groups   []groupSurvey         // the catalog, then the shards
	// cutOff maps the id of a node that gossip considers alive to the names of the nodes that cannot reach it.
	cutOff map[string][]string
}

// groupSurvey is the state of a Raft group. Its members are those that the leader reports.
type groupSurvey struct {
	id        uint32
	want      int    // intended number of voters
	leader    string // node id, or "" without a leader
	term      uint64
	replicas  []replicaSurvey
	halted    bool          // the leader has halted, so the group serves no requests
	voters    int           // in the Raft configuration
	live      int           // voters that are up to date and can write, so that another one can fail
	serving   int           // like live, but it is enough that the leader reaches them
	ahead     time.Duration // shard time minus the clock of the leader's node
	rewinding bool
}

// replicaSurvey is the state of a replica. If its node did not respond, the embedded status is empty.
type replicaSurvey struct {
	ReplicaStatus
	id, node  string
	role      string
	responded bool
	live      bool   // see groupSurvey.live
	lag       uint64 // entries behind the leader's commit index; 0 without a leader
}

// takeSurvey collects the status of all nodes. The node must know the topology.
func takeSurvey(ctx context.Context, n Node) *survey {
	s := &survey{t: n.Topology(), outlook: n.Outlook(), statuses: n.Statuses(ctx), unseen: make(map[string]bool)}
	view := n.CatalogView()
	s.restore, _ = fsm.ReadRestore(view) // the rest of the survey is useful without it
	_ = view.Close()

	reports := make(map[uint32][]ReplicaStatus) // by group
	for i := range s.t.Nodes {
		for _, r := range s.statuses[s.t.Nodes[i].ID].Replicas {
			reports[r.Group] = append(reports[r.Group], r)
		}
		s.unseen[s.t.Nodes[i].ID] = !n.Alive(s.t.Nodes[i].ID)
	}

	s.findCutOff()
	s.groups = append(s.groups, s.group(serve.CatalogGroup, s.outlook.CatalogVoters, nil, reports[serve.CatalogGroup]))
	for i := range s.t.Shards {
		c := &s.t.Shards[i]
		s.groups = append(s.groups, s.group(c.ID, s.t.Cluster.Replicas, c.Replicas, reports[c.ID]))
	}
	return s
}

// cutOffAfter is how long a peer must be unresponsive before a network problem is reported. A single timeout can be caused by
// load.
const cutOffAfter = 2 * time.Second

func (s *survey) findCutOff() {
	s.cutOff = make(map[string][]string)
	for i := range s.t.Nodes {
		for id, silent := range s.statuses[s.t.Nodes[i].ID].Silent {
			if n, _ := s.t.Node(id); silent >= cutOffAfter && n.State == catalog.Active && !s.unseen[id] {
				s.cutOff[id] = append(s.cutOff[id], s.t.Nodes[i].Name)
			}
		}
	}
}

// group combines the status of a group's replicas with their placement in the catalog.
func (s *survey) group(id uint32, want int, placed []catalog.Replica, reports []ReplicaStatus) groupSurvey {
	g := groupSurvey{id: id, want: want}
	reported := make(map[string]ReplicaStatus) // by replica id
	var lead, newest ReplicaStatus
	for _, r := range reports {
		reported[r.ReplicaID] = r
		if r.State == "leader" && r.Term >= lead.Term { // an earlier leader may not know yet that it was replaced
			lead = r
		}
		if r.Commit >= newest.Commit {
			newest = r
		}
	}

	members := newest.Members
	if lead.ReplicaID != "" {
		g.leader = nodeOf(lead.ReplicaID)
		g.term = lead.Term
		members = lead.Members
		g.halted = lead.Halted != nil
		g.ahead = lead.Ahead
		g.rewinding = lead.Rewinding
	}

	roles := make(map[string]string)
	for _, m := range members {
		roles[m.ReplicaID] = "learner"
		if m.Voter {
			roles[m.ReplicaID] = "voter"
		}

		r := g.add(m.ReplicaID, roles[m.ReplicaID], reported, lead)
		if !m.Voter {
			continue
		}

		g.voters++

		// A node that shuts down does not hand leadership over to a node that gossip considers dead.
		follows := g.leader != "" && r.Term == g.term && (r.State == "follower" || r.State == "leader")
		status := s.statuses[r.node]
		cutFrom := s.cutOff[r.node]
		writes := !status.DiskFull && !status.DiskLow && !status.DiskHangs && r.Halted == nil

		serves := r.responded && follows && writes && r.lag <= maxLag && !s.unseen[r.node] && !slices.Contains(cutFrom, s.name(g.leader))
		if serves {
			g.serving++
		}

		if r.live = serves && len(cutFrom) == 0; r.live {
			g.live++
		}
	}

	for _, r := range placed {
		switch {
		case roles[r.ID()] != "":
		case len(members) == 0: // no replica responded, so the catalog is the only source
			g.add(r.ID(), string(r.Role), reported, lead)
			if r.Role == catalog.Voter {
				g.voters++
			}
		case r.Role == catalog.Leaving:
			g.add(r.ID(), "leaving", reported, lead)
		default:
			g.add(r.ID(), "joining", reported, lead)
		}
	}

	slices.SortFunc(g.replicas, func(a, b replicaSurvey) int { return cmp.Compare(s.name(a.node), s.name(b.node)) })
	return g
}

// add adds a replica, with its status if its node responded.
func (g *groupSurvey) add(replicaID, role string, reported map[string]ReplicaStatus, lead ReplicaStatus) *replicaSurvey {
	r := replicaSurvey{id: replicaID, node: nodeOf(replicaID), role: role}
	if r.ReplicaStatus, r.responded = reported[replicaID]; r.responded && lead.Commit > r.Applied {
		r.lag = lead.Commit - r.Applied
	}
	g.replicas = append(g.replicas, r)
	return &g.replicas[len(g.replicas)-1]
}

// spare returns how many more voters can fail without losing the majority. It is negative if there is no majority now.
func (g *groupSurvey) spare() int { return g.live - majority(g.voters) }

// healthy reports whether the group has a leader and the intended number of live voters, and tolerates as many failures
// as intended. The last condition matters while a replica is being replaced: a group of four voters with one dead
// cannot lose another.
func (g *groupSurvey) healthy() bool {
	return g.leader != "" && g.live >= g.want && g.spare() >= g.want-majority(g.want)
}

func majority(voters int) int { return voters/2 + 1 }

// up reports whether a node responded.
func (s *survey) up(node string) bool {
	_, ok := s.statuses[node]
	return ok
}

// name returns the name of a node.
func (s *survey) name(node string) string { return nodeName(s.t, node) }

func nodeName(t *catalog.Topology, id string) string {
	if n, ok := t.Node(id); ok && n.Name != "" {
		return n.Name
	}
	return id
}

func nodeOf(replicaID string) string {
	node, _, _ := strings.Cut(replicaID, "/")
	return node
}

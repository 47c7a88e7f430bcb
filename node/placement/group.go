package placement

import (
	"slices"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Action is a kind of change that the leader of a Raft group makes.
type Action string

// The actions.
const (
	AddLearner         Action = "add a learner"
	Promote            Action = "promote a learner"
	Demote             Action = "demote a voter"
	Remove             Action = "remove a replica"
	TransferLeadership Action = "hand leadership over" // before the leader itself can leave
	UpdateCatalog      Action = "record a replica"     // update the catalog to match the Raft group
)

// Change is the next change of a Raft group.
type Change struct {
	Action  Action
	Replica string       // replica id
	Node    string       // id of the replica's node
	Role    catalog.Role // for UpdateCatalog: the replica's new role in the catalog
}

// Group is a Raft group from its leader's point of view.
type Group struct {
	Self    string          // the leader's replica id
	Members map[string]bool // by replica id; true for voters
	// Alive reports whether a node is alive.
	Alive func(node string) bool
	// CaughtUp reports whether a replica has nearly the whole Raft log.
	CaughtUp func(replica string) bool
}

// NextChange returns the next change that a shard's leader must make to reconcile its Raft group with the catalog. It returns
// false if there is nothing to do.
func NextChange(s *catalog.Shard, g Group) (Change, bool) {
	for _, r := range s.Replicas {
		if c, ok := g.reconcileReplica(s, r); ok {
			return c, true
		}
	}
	return g.removeStray(s)
}

// reconcileReplica returns the next change that moves one replica toward its role in the catalog.
func (g Group) reconcileReplica(s *catalog.Shard, r catalog.Replica) (Change, bool) {
	isVoter, isMember := g.Members[r.ID()]
	switch {
	case r.Role == catalog.Leaving, !isMember && hasReplacement(s, r.Node):
		return g.nextRemovalStep(r)
	case !isMember:
		return Change{Action: AddLearner, Replica: r.ID(), Node: r.Node}, true
	case isVoter && r.Role == catalog.Learner:
		return Change{Action: UpdateCatalog, Replica: r.ID(), Node: r.Node, Role: catalog.Voter}, true
	case isVoter || !g.CaughtUp(r.ID()):
		return Change{}, false
	}

	// The learner has caught up. If it replaces a dead replica, remove that replica first; see catalog.Replica.Instead.
	if dead, ok := s.ReplicaOn(r.Instead); ok && !g.Alive(dead.Node) {
		return g.nextRemovalStep(dead)
	}
	return Change{Action: Promote, Replica: r.ID(), Node: r.Node}, true
}

// hasReplacement reports whether the shard has a learner that replaces the replica on the given node.
func hasReplacement(s *catalog.Shard, node string) bool {
	return slices.ContainsFunc(s.Replicas, func(r catalog.Replica) bool { return r.Instead == node })
}

// nextRemovalStep returns the next change for a leaving replica. The replica is demoted first, while it still receives the
// log and can learn of the demotion, and is then removed from the group.
func (g Group) nextRemovalStep(r catalog.Replica) (Change, bool) {
	c := Change{Replica: r.ID(), Node: r.Node}
	isVoter, isMember := g.Members[r.ID()]
	switch {
	case !isMember:
		c.Action = UpdateCatalog
		c.Role = catalog.Gone
	case isVoter && !g.keepsMajority(r.ID()):
		return Change{}, false
	case r.ID() == g.Self:
		c.Action = TransferLeadership
	case isVoter && g.Alive(r.Node):
		c.Action = Demote
	default:
		c.Action = Remove
	}

	return c, true
}

// keepsMajority reports whether the Raft group would have a live majority of voters after the given replica has left.
func (g Group) keepsMajority(without string) bool {
	voters := 0
	alive := 0
	for id, votes := range g.Members {
		if votes && id != without {
			voters++
			if g.Alive(catalog.NodeOf(id)) {
				alive++
			}
		}
	}
	return alive*2 > voters
}

// removeStray returns the next change to remove a stray: a group member that is no longer in the catalog. A leader with a
// stale catalog may have re-added it. A replica with a higher generation than this node's copy of the catalog knows of is
// not a stray: it was added after that copy was made.
func (g Group) removeStray(s *catalog.Shard) (Change, bool) {
	for id := range g.Members {
		known := id == g.Self || slices.ContainsFunc(s.Replicas, func(r catalog.Replica) bool { return r.ID() == id })
		if !known && generation(id) <= s.Gens {
			return g.nextRemovalStep(catalog.Replica{Node: catalog.NodeOf(id), Gen: generation(id)})
		}
	}
	return Change{}, false
}

func generation(replica string) uint32 {
	_, text, _ := strings.Cut(replica, "/")
	gen, _ := strconv.ParseUint(text, 10, 32) // catalog.ReplicaID wrote the number
	return uint32(gen)
}

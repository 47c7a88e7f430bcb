package placement

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// maxCatalogVoters limits the number of catalog voters, unless the replication factor is higher. Additional voters would
// only slow the catalog down.
const maxCatalogVoters = 5

// CatalogVoters returns the number of catalog voters for a cluster with the given number of nodes. The number is odd: with
// two voters, the loss of either node would stop the cluster, so the second node gets no vote until there is a third.
func CatalogVoters(nodes, replicas int) int {
	return (min(nodes, max(maxCatalogVoters, replicas))-1)/2*2 + 1
}

// VotersNeeded returns how many voters the catalog's Raft group should have now. Nodes that have been unreachable for too long
// are normally ignored, but never so many that fewer than three active nodes remain, because they may come back.
func VotersNeeded(t *catalog.Topology, v View) int {
	dispositionOf := dispositions(t, v)
	usable := 0
	active := 0
	zones := make(map[string]int)
	for _, n := range t.Nodes {
		if n.State != catalog.Active {
			continue
		}

		active++
		if dispositionOf[n.ID] == nodeStays {
			usable++
			zones[n.Zone]++
		}
	}

	maxVoters := CatalogVoters(max(usable, min(active, 3)), t.Cluster.Replicas)
	if t.Level() < fsm.HealthLevel {
		return maxVoters
	}

	// Prefer fewer voters if that is the only way to survive the loss of a zone, as long as they tolerate as many failures
	// as a shard does.
	for voters := maxVoters; faultTolerance(voters) >= max(faultTolerance(t.Cluster.Replicas), 1); voters -= 2 {
		if canSurviveZoneLoss(voters, zones) {
			return voters
		}
	}
	return maxVoters
}

// faultTolerance returns how many voters of a group may fail without a loss of quorum.
func faultTolerance(voters int) int { return (voters - 1) / 2 }

// canSurviveZoneLoss reports whether voters can be placed so that the loss of any zone leaves a majority. zones has the
// number of nodes in each zone.
func canSurviveZoneLoss(voters int, zones map[string]int) bool {
	capacity := 0
	for _, nodes := range zones {
		capacity += min(nodes, faultTolerance(voters))
	}
	return capacity >= voters
}

// ZoneFaultTolerant reports whether the cluster will place all groups so that any one zone may fail.
func ZoneFaultTolerant(t *catalog.Topology, v View) bool {
	zones := make(map[string]int)
	for _, n := range t.Nodes {
		if n.State == catalog.Active && v.alive(n.ID) && !v.DiskFull[n.ID] {
			zones[n.Zone]++
		}
	}
	return t.Level() >= fsm.HealthLevel && canSurviveZoneLoss(t.Cluster.Replicas, zones) && canSurviveZoneLoss(VotersNeeded(t, v), zones)
}

// NextCatalogChange returns the next change of the catalog's own group, in which every node is a member. It returns false if
// there is none. Members are keyed by replica id, as in Group.
func NextCatalogChange(t *catalog.Topology, v View, g Group) (Change, bool) {
	dispositionOf := dispositions(t, v)
	replica := func(node string) string { return catalog.ReplicaID(node, 1) }
	var voters, learners []string // nodes
	for _, n := range t.Nodes {
		isVoter, isMember := g.Members[replica(n.ID)]
		switch {
		case n.State == catalog.Removed && isMember:
			if c, ok := g.nextRemovalStep(catalog.Replica{Node: n.ID, Gen: 1}); ok {
				return c, true
			}
		case n.State == catalog.Removed:
		case !isMember:
			return Change{Action: AddLearner, Replica: replica(n.ID), Node: n.ID}, true
		case isVoter:
			voters = append(voters, n.ID)
		case n.State == catalog.Active && v.alive(n.ID):
			learners = append(learners, n.ID)
		}
	}

	want := VotersNeeded(t, v)
	nodes := nodesByID(t)
	inZone := make(map[string]int)
	for _, node := range voters {
		inZone[nodes[node].Zone]++
	}

	zoneVoters := func(node string) int { return inZone[nodes[node].Zone] }

	// Sort the voters for demotion: lost nodes first, then draining nodes, then those in crowded zones, and the leader
	// last.
	slices.SortFunc(voters, func(a, b string) int {
		return cmp.Or(cmp.Compare(dispositionOf[b], dispositionOf[a]), cmp.Compare(v.DownFor[b], v.DownFor[a]), cmp.Compare(zoneVoters(b), zoneVoters(a)),
			cmp.Compare(leaderLast(g, a), leaderLast(g, b)), cmp.Compare(b, a))
	})

	toDemote := ""
	if len(voters) > 0 {
		toDemote = voters[0]
	}
	if dispositionOf[toDemote] != nodeStays { // this voter is leaving, so its zone has room for a replacement
		inZone[nodes[toDemote].Zone]--
	}

	slices.SortStableFunc(learners, func(a, b string) int { return cmp.Compare(zoneVoters(a), zoneVoters(b)) })
	next := slices.IndexFunc(learners, func(node string) bool { return g.CaughtUp(replica(node)) })
	betterZone := next >= 0 && toDemote != "" && v.alive(toDemote) && zoneVoters(toDemote) > zoneVoters(learners[next])+1
	switch {
	case len(voters) > want, toDemote != "" && dispositionOf[toDemote] == nodeLost && next >= 0: // demote a dead voter before promoting its replacement
		return g.demote(replica(toDemote))
	case next >= 0 && (len(voters) < want || dispositionOf[toDemote] == nodeDraining || betterZone):
		return Change{Action: Promote, Replica: replica(learners[next]), Node: learners[next]}, true
	}

	return Change{}, false
}

// leaderLast is a sort key: 1 for the group's leader, and 0 for all other nodes.
func leaderLast(g Group, node string) int {
	if catalog.NodeOf(g.Self) == node {
		return 1
	}
	return 0
}

// demote returns the change that demotes a voter. The replica stays a member of the group.
func (g Group) demote(id string) (Change, bool) {
	c := Change{Action: Demote, Replica: id, Node: catalog.NodeOf(id)}
	switch {
	case !g.keepsMajority(id):
		return Change{}, false
	case id == g.Self:
		c.Action = TransferLeadership
	}
	return c, true
}

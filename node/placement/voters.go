package placement

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// maxCatalogVoters limits the number of catalog voters, unless shards have more. Additional voters would only slow it
// down.
const maxCatalogVoters = 5

// CatalogVoters returns the number of catalog voters for a cluster with the given number of nodes. The number is odd: with
// two voters, the loss of either node would stop the cluster, so the second node gets no vote until there is a third.
func CatalogVoters(nodes, replicas int) int {
	return (min(nodes, max(maxCatalogVoters, replicas))-1)/2*2 + 1
}

// VotersNeeded returns how many voters the catalog's group should have now. Up to three active nodes count even while
// they are away, because they may come back.
func VotersNeeded(t *catalog.Topology, v View) int {
	judged := fates(t, v)
	usable := 0

	active := 0
	zones := make(map[string]int)
	for _, n := range t.Nodes {
		if n.State != catalog.Active {
			continue
		}

		active++
		if judged[n.ID] == stays {
			usable++
			zones[n.Zone]++
		}
	}

	most := CatalogVoters(max(usable, min(active, 3)), t.Cluster.Replicas)
	if t.Level() < fsm.HealthLevel {
		return most
	}

	// Prefer fewer voters if that is the only way to survive the loss of a zone, as long as they tolerate as many failures
	// as a shard does.
	for voters := most; tolerated(voters) >= max(tolerated(t.Cluster.Replicas), 1); voters -= 2 {
		if surviveAZone(voters, zones) {
			return voters
		}
	}
	return most
}

// tolerated returns how many voters of a group may fail.
func tolerated(voters int) int { return (voters - 1) / 2 }

// surviveAZone reports whether voters can be placed so that the loss of any zone leaves a majority. zones has the number
// of nodes in each zone.
func surviveAZone(voters int, zones map[string]int) bool {
	places := 0
	for _, nodes := range zones {
		places += min(nodes, tolerated(voters))
	}
	return places >= voters
}

// ZonesSuffice reports whether the cluster will place all groups so that any one zone may fail.
func ZonesSuffice(t *catalog.Topology, v View) bool {
	zones := make(map[string]int)
	for _, n := range t.Nodes {
		if n.State == catalog.Active && v.alive(n.ID) && !v.Full[n.ID] {
			zones[n.Zone]++
		}
	}
	return t.Level() >= fsm.HealthLevel && surviveAZone(t.Cluster.Replicas, zones) && surviveAZone(VotersNeeded(t, v), zones)
}

// Catalog returns the next change of the catalog's own group, in which every node is a member. It returns false if
// there is none. Members are keyed by replica id, as in Group.
func Catalog(t *catalog.Topology, v View, g Group) (Change, bool) {
	judged := fates(t, v)
	replica := func(node string) string { return catalog.ReplicaID(node, 1) }
	var voters, learners []string // nodes
	for _, n := range t.Nodes {
		votes, member := g.Members[replica(n.ID)]
		switch {
		case n.State == catalog.Removed && member:
			if c, ok := g.nextRemovalStep(catalog.Replica{Node: n.ID, Gen: 1}); ok {
				return c, true
			}
		case n.State == catalog.Removed:
		case !member:
			return Change{Action: AddLearner, Replica: replica(n.ID), Node: n.ID}, true
		case votes:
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

	crowd := func(node string) int { return inZone[nodes[node].Zone] }

	// Sort the voters for demotion: lost nodes first, then draining nodes, then those in crowded zones, and the leader
	// last.
	slices.SortFunc(voters, func(a, b string) int {
		return cmp.Or(cmp.Compare(judged[b], judged[a]), cmp.Compare(v.Away[b], v.Away[a]), cmp.Compare(crowd(b), crowd(a)),
			cmp.Compare(leads(g, a), leads(g, b)), cmp.Compare(b, a))
	})

	spare := ""
	if len(voters) > 0 {
		spare = voters[0]
	}
	if judged[spare] != stays { // its successor may be in its zone
		inZone[nodes[spare].Zone]--
	}

	slices.SortStableFunc(learners, func(a, b string) int { return cmp.Compare(crowd(a), crowd(b)) })
	next := slices.IndexFunc(learners, func(node string) bool { return g.CaughtUp(replica(node)) })
	betterZone := next >= 0 && spare != "" && v.alive(spare) && crowd(spare) > crowd(learners[next])+1
	switch {
	case len(voters) > want, spare != "" && judged[spare] == lost && next >= 0: // demote a dead voter before promoting its replacement
		return g.demote(replica(spare))
	case next >= 0 && (len(voters) < want || judged[spare] == moves || betterZone):
		return Change{Action: Promote, Replica: replica(learners[next]), Node: learners[next]}, true
	}

	return Change{}, false
}

func leads(g Group, node string) int {
	if nodeOf(g.Self) == node {
		return 1
	}
	return 0
}

// demote returns the change that demotes a voter. The replica stays a member of the group.
func (g Group) demote(id string) (Change, bool) {
	c := Change{Action: Demote, Replica: id, Node: nodeOf(id)}
	switch {
	case !g.keepsMajority(id):
		return Change{}, false
	case id == g.Self:
		c.Action = HandOver
	}
	return c, true
}

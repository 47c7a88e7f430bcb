package placement_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

// world simulates what package placement sees of a cluster: a catalog, the configurations of Raft groups, and which nodes
// are alive.
type world struct {
	t        *rapid.T
	top      catalog.Topology
	old      catalog.Topology           // an earlier copy, which a leader may still have
	groups   map[uint32]map[string]bool // members by replica id; 0 is the catalog
	caughtUp map[string]bool            // replicas that have caught up, keyed by group id and replica id
	away     map[string]time.Duration
	logs     []string
}

func newWorld(t *rapid.T, nodes, shards, replicas int) *world {
	w := &world{t: t, groups: map[uint32]map[string]bool{0: {"a/1": true}}, caughtUp: make(map[string]bool), away: make(map[string]time.Duration)}
	w.top.Cluster.Replicas = replicas
	w.join()
	w.top.Nodes[0].State = catalog.Active

	for i := range uint32(shards) {
		w.top.Shards = append(w.top.Shards, catalog.Shard{ID: i + 1, Epoch: 1, Gens: 1, Replicas: []catalog.Replica{{Node: "a", Gen: 1, Role: catalog.Voter}}})
		w.groups[i+1] = map[string]bool{"a/1": true}
	}

	w.old = w.copy()
	for range nodes - 1 {
		w.join()
	}
	return w
}

func (w *world) copy() catalog.Topology {
	t := w.top
	t.Nodes, t.Shards = slices.Clone(t.Nodes), slices.Clone(t.Shards)
	for i := range t.Shards {
		t.Shards[i].Replicas = slices.Clone(t.Shards[i].Replicas)
	}
	return t
}

func (w *world) join() {
	id := string(rune('a' + len(w.top.Nodes)))
	w.top.Nodes = append(w.top.Nodes, catalog.Node{ID: id, Name: id, State: catalog.Joining})
}

func (w *world) alive(node string) bool { return w.away[node] == 0 }

func (w *world) view() placement.View {
	v := placement.View{DownFor: maps.Clone(w.away), Catalog: make(map[string]bool)}
	for id, votes := range w.groups[0] {
		v.Catalog[id[:1]] = votes
	}
	return v
}

// isInCatalog reports whether the catalog still has a replica, so that its node keeps the data.
func (w *world) isInCatalog(group uint32, id string) bool {
	return group == 0 || slices.ContainsFunc(w.top.Shards[group-1].Replicas, func(r catalog.Replica) bool { return r.ID() == id })
}

// hasQuorum reports whether a majority of a group's voters is alive.
func (w *world) hasQuorum(group uint32) bool {
	voters := 0
	alive := 0
	for id, votes := range w.groups[group] {
		if votes {
			voters++
			if w.alive(id[:1]) {
				alive++
			}
		}
	}
	return alive*2 > voters
}

// leader picks any live voter of a group that has a majority.
func (w *world) leader(group uint32) (string, bool) {
	var live []string
	for id, votes := range w.groups[group] {
		if votes && w.alive(id[:1]) {
			live = append(live, id)
		}
	}

	if !w.hasQuorum(group) {
		return "", false
	}

	slices.Sort(live)
	return rapid.SampledFrom(live).Draw(w.t, "leader"), true
}

// shardAt returns a shard if it is still at the given epoch. The catalog makes the same check.
func (w *world) shardAt(id uint32, epoch uint64) *catalog.Shard {
	if s := &w.top.Shards[id-1]; s.Epoch == epoch {
		return s
	}
	return nil
}

func (w *world) setRole(s *catalog.Shard, node string, role catalog.Role) {
	i := slices.IndexFunc(s.Replicas, func(r catalog.Replica) bool { return r.Node == node })
	if i < 0 {
		return
	}

	s.Epoch++
	if role == catalog.Gone {
		if len(s.Replicas) == 1 {
			w.t.Fatalf("the last replica of shard %d was deleted from the catalog", s.ID)
		}

		id := s.Replicas[i].ID()
		if w.groups[s.ID][id] {
			w.t.Fatalf("%s, a voter of group %d, was deleted from the catalog", id, s.ID)
		}

		delete(w.caughtUp, fmt.Sprint(s.ID, id)) // its node deletes the data
		s.Replicas = slices.Delete(s.Replicas, i, i+1)
		return
	}

	s.Replicas[i].Role = role
	s.Replicas[i].Instead = ""
}

// plan runs a round of the catalog's leader.
func (w *world) plan() (steps int) {
	leader, ok := w.leader(0)
	if !ok {
		return 0
	}

	v := w.view()
	if c, ok := placement.NextCatalogChange(&w.top, v, w.group(0, leader)); ok {
		steps++
		w.applyChange(0, nil, c)
	}

	for i := range w.top.Nodes {
		n := &w.top.Nodes[i]
		if _, member := w.groups[0][n.ID+"/1"]; n.State == catalog.Joining && member && w.alive(n.ID) {
			n.State = catalog.Active
			steps++
		}
	}

	for _, step := range placement.Plan(&w.top, v) {
		steps++
		w.logs = append(w.logs, fmt.Sprintf("%+v", step))
		s := w.shardAt(step.Shard, step.Epoch)
		if step.Remove {
			w.setRole(s, step.Node, catalog.Leaving)
			continue
		}

		s.Gens++
		s.Epoch++
		s.Replicas = append(s.Replicas, catalog.Replica{Node: step.Node, Gen: s.Gens, Role: catalog.Learner, Instead: step.Replaces})
	}

	return steps
}

func (w *world) group(id uint32, leader string) placement.Group {
	return placement.Group{
		Self: leader, Members: w.groups[id], Alive: w.alive,
		CaughtUp: func(replica string) bool { return w.alive(replica[:1]) && w.caughtUp[fmt.Sprint(id, replica)] },
	}
}

// runShardLeader runs a round of a shard's leader, with the newest copy of the catalog or an older one.
func (w *world) runShardLeader(s *catalog.Shard) (steps int) {
	leader, ok := w.leader(s.ID)
	if !ok {
		return 0
	}

	c, ok := placement.NextChange(s, w.group(s.ID, leader))
	if !ok {
		return 0
	}

	w.applyChange(s.ID, s, c)
	return 1
}

func (w *world) applyChange(group uint32, s *catalog.Shard, c placement.Change) {
	w.logs = append(w.logs, fmt.Sprintf("group %d: %+v", group, c))
	members := w.groups[group]

	switch c.Action {
	case placement.AddLearner:
		members[c.Replica] = false
	case placement.Promote:
		if !w.caughtUp[fmt.Sprint(group, c.Replica)] {
			w.t.Fatalf("%s of group %d was promoted before it caught up", c.Replica, group)
		}
		members[c.Replica] = true
	case placement.Demote:
		members[c.Replica] = false
	case placement.Remove:
		delete(members, c.Replica)
	case placement.UpdateCatalog:
		if now := w.shardAt(s.ID, s.Epoch); now != nil {
			w.setRole(now, c.Node, c.Role)
		}
	case placement.TransferLeadership: // any other voter leads next
	}

	if !w.hasQuorum(group) {
		w.t.Fatalf("group %d has no majority after %+v: %v, away %v", group, c, members, w.away)
	}
}

// round runs a round of all leaders and lets time pass.
func (w *world) round(stale bool) (steps int) {
	steps = w.plan()
	for i := range w.top.Shards {
		s := w.top.Shards[i]
		if stale && len(w.old.Shards) > i && rapid.IntRange(0, 3).Draw(w.t, "copy") == 0 {
			s = w.old.Shards[i]
		}
		steps += w.runShardLeader(&s)
	}

	for group := range w.groups {
		for id := range w.groups[group] {
			if w.alive(id[:1]) && w.hasQuorum(group) && w.isInCatalog(group, id) {
				w.caughtUp[fmt.Sprint(group, id)] = true
			}
		}
	}

	for node := range w.away {
		w.away[node] += 10 * time.Second
	}
	return steps
}

// randomEvent applies one random event: a node fails, recovers or joins, an operator drains or removes a node, or time passes.
func (w *world) randomEvent() {
	n := &w.top.Nodes[rapid.IntRange(0, len(w.top.Nodes)-1).Draw(w.t, "node")]
	switch rapid.SampledFrom([]string{"dies", "dies", "returns", "returns", "joins", "drains", "stays", "removed", "time"}).Draw(w.t, "trouble") {
	case "dies":
		w.away[n.ID] = 1
	case "returns":
		if n.State != catalog.Removed {
			delete(w.away, n.ID)
		}
	case "joins":
		if len(w.top.Nodes) < 12 {
			w.join()
		}
	case "drains":
		if n.State == catalog.Active && w.countActive() > 1 {
			n.State = catalog.Draining
		}
	case "stays":
		if n.State == catalog.Draining {
			n.State = catalog.Active
		}
	case "removed":
		force := rapid.Bool().Draw(w.t, "force")
		if _, ok := w.leader(0); ok && (n.State != catalog.Active || w.countActive() > 1) && placement.CheckRemove(&w.top, w.view(), n.ID, force) == nil {
			n.State = catalog.Removed
			w.away[n.ID] = max(w.away[n.ID], 1) // a node exits when it learns of its removal
		}
	case "time":
		for node := range w.away {
			w.away[node] += 3 * time.Minute
		}
	}
}

func (w *world) countActive() (count int) {
	for _, n := range w.top.Nodes {
		if n.State == catalog.Active {
			count++
		}
	}
	return count
}

// No failure and no operator request may lead to a change that makes a group lose its quorum. Once all nodes are back, the
// placement must converge: every shard has its replicas on active nodes, evenly spread, and nothing moves any more.
func TestPlansPreserveQuorumAndConverge(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t, rapid.IntRange(1, 6).Draw(t, "nodes"), rapid.IntRange(1, 6).Draw(t, "shards"), rapid.SampledFrom([]int{1, 3, 3, 3, 5}).Draw(t, "replicas"))
		for range rapid.IntRange(0, 60).Draw(t, "rounds") {
			if rapid.IntRange(0, 2).Draw(t, "calm") == 0 {
				w.randomEvent()
			}
			w.old = w.copy()
			w.round(true)
		}

		for _, n := range w.top.Nodes {
			if n.State != catalog.Removed {
				delete(w.away, n.ID)
			}
		}

		quiet := 0
		for round := 0; quiet < 3; round++ {
			if round > 400 {
				t.Fatalf("replicas still move after %d rounds: %s", round, w.logs[len(w.logs)-12:])
			}

			if w.round(false) == 0 {
				quiet++
			} else {
				quiet = 0
			}
		}

		w.checkConverged()
	})
}

func (w *world) checkConverged() {
	load := make(map[string]int)
	for _, s := range w.top.Shards {
		if !w.hasQuorum(s.ID) {
			continue // it lost its majority for good earlier
		}

		stay := 0
		for _, r := range s.Replicas {
			n, _ := w.top.Node(r.Node)
			if r.Role != catalog.Voter || n.State == catalog.Removed || !w.groups[s.ID][r.ID()] {
				w.t.Fatalf("shard %d ends with %+v on a node that is %s, its group is %v", s.ID, r, n.State, w.groups[s.ID])
			}
			if n.State == catalog.Active {
				stay++
			}
			load[r.Node]++
		}

		if want := min(w.top.Cluster.Replicas, w.countActive()); stay < want || len(s.Replicas) > w.top.Cluster.Replicas || len(w.groups[s.ID]) != len(s.Replicas) {
			w.t.Fatalf("shard %d ends with %+v and the group %v, want %d active voters", s.ID, s.Replicas, w.groups[s.ID], want)
		}
	}

	for _, a := range w.top.Nodes {
		for _, b := range w.top.Nodes {
			if a.State == catalog.Active && b.State == catalog.Active && w.countActive() > w.top.Cluster.Replicas && load[a.ID] > load[b.ID]+2 {
				w.t.Fatalf("uneven: %v, %+v, groups %v, away %v", load, w.top, w.groups, w.away)
			}
		}
	}

	votes := 0
	for id, vote := range w.groups[0] {
		n, _ := w.top.Node(id[:1])
		if n.State == catalog.Removed {
			w.t.Fatalf("%s, which was removed, is still in the catalog's group: %v", id, w.groups[0])
		}
		if vote && n.State == catalog.Active {
			votes++
		}
	}

	if want := placement.CatalogVoters(w.countActive(), w.top.Cluster.Replicas); w.hasQuorum(0) && votes != want {
		w.t.Fatalf("the catalog has %d voters on active nodes, want %d: %v", votes, want, w.groups[0])
	}
}

package catalog

import (
	"cmp"
	"maps"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// model is a simple implementation of the documented behavior, with plain maps. Each method first checks whether the
// command is accepted and then changes the state.
type model struct {
	topology    Topology
	policies    map[uint32]Policy
	assignments map[pair]Assignment
	history     map[uint32][]Audit // oldest first
	domains     map[string]string
	sessions    map[string]SessionPolicy
	changes     []Change // all changes so far
	events      []Event  // all events so far
}

type pair struct {
	policy uint32
	client string
}

func newModel() *model {
	return &model{
		policies: make(map[uint32]Policy), assignments: make(map[pair]Assignment), history: make(map[uint32][]Audit),
		domains: make(map[string]string), sessions: make(map[string]SessionPolicy),
	}
}

func (m *model) there() bool { return m.topology.Cluster.ID != "" }

func (m *model) changed(c Change) {
	m.topology.Cluster.Revision++
	c.Revision = m.topology.Cluster.Revision
	m.changes = append(m.changes, c)
}

func (m *model) audit(number uint32, a Audit) { m.history[number] = append(m.history[number], a) }

func (m *model) bootstrap(q Bootstrap, now fsm.Time) fsm.Code {
	if m.there() {
		if m.topology.Cluster.ID == q.ClusterID {
			return fsm.OK
		}
		return fsm.Conflict
	}

	m.topology.Cluster = Cluster{ID: q.ClusterID, Shards: q.Shards, Replicas: q.Replicas, Created: now, Epoch: 1}
	n := q.Node
	n.State = Active
	n.Joined = now
	m.topology.Nodes = []Node{n}

	for i := range q.Shards {
		first, last := SplitSlots(i, q.Shards)
		m.topology.Shards = append(m.topology.Shards, Shard{
			ID: i + 1, First: first, Last: last, Epoch: 1, Gens: 1, Replicas: []Replica{{Node: n.ID, Gen: 1, Role: Voter}},
		})
	}
	return fsm.OK
}

func (m *model) node(id string) (*Node, int) {
	i, found := slices.BinarySearchFunc(m.topology.Nodes, id, func(n Node, id string) int { return cmp.Compare(n.ID, id) })
	if !found {
		return nil, i
	}
	return &m.topology.Nodes[i], i
}

func (m *model) happened(e Event, now fsm.Time) {
	m.topology.Cluster.Events++
	e.Number = m.topology.Cluster.Events
	e.At = now
	m.events = append(m.events, e)
}

func (m *model) putNode(q Node, now fsm.Time) fsm.Code {
	if !m.there() {
		return fsm.NotFound
	}
	if q.Level < fsm.Level {
		return fsm.Conflict
	}

	old, i := m.node(q.ID)
	if old != nil && (old.State == Removed || old.Key != q.Key) {
		return fsm.Conflict
	}

	if old == nil || old.Name != q.Name {
		for _, n := range m.topology.Nodes {
			if n.ID != q.ID && n.Name == q.Name && n.State != Removed {
				return fsm.Conflict
			}
		}
	}

	switch {
	case old == nil:
		q.State = Joining
		q.Joined = now
		m.happened(Event{Node: q.ID, What: "node joins", Reason: "it asked to"}, now)
		m.topology.Nodes = slices.Insert(m.topology.Nodes, i, q)
	default:
		q.State = old.State
		q.Joined = old.Joined
		if q == *old {
			return fsm.OK
		}
		*old = q
	}

	m.topology.Cluster.Epoch++
	return fsm.OK
}

func (m *model) setNode(q SetNode, now fsm.Time) fsm.Code {
	if !m.there() {
		return fsm.NotFound
	}

	n, _ := m.node(q.Node)
	switch {
	case n == nil:
		return fsm.NotFound
	case n.State == q.State:
		return fsm.OK
	case n.State == Removed:
		return fsm.Conflict
	case q.State == Joining:
		return fsm.Invalid
	case n.State == Active && !slices.ContainsFunc(m.topology.Nodes, func(o Node) bool { return o.ID != n.ID && o.State == Active }):
		return fsm.Conflict
	}

	n.State = q.State
	m.happened(Event{Node: n.ID, What: "node " + string(q.State), Reason: q.Reason}, now)
	m.topology.Cluster.Epoch++
	return fsm.OK
}

func (m *model) setCluster(q SetCluster, now fsm.Time) fsm.Code {
	c := &m.topology.Cluster
	switch {
	case !m.there():
		return fsm.NotFound
	case q.Replicas < 0 || q.Replicas > 9:
		return fsm.Invalid
	}

	replicas := cmp.Or(q.Replicas, c.Replicas)
	after := cmp.Or(q.RepairAfter, c.RepairAfter)
	if replicas == c.Replicas && after == c.RepairAfter {
		return fsm.OK
	}

	c.Replicas = replicas
	c.RepairAfter = after
	m.happened(Event{What: "settings changed", Reason: q.Reason}, now)
	c.Epoch++
	return fsm.OK
}

func (m *model) shard(id uint32, epoch uint64) (*Shard, fsm.Code) {
	if id == 0 || int(id) > len(m.topology.Shards) {
		return nil, fsm.NotFound
	}
	if s := &m.topology.Shards[id-1]; s.Epoch == epoch {
		return s, fsm.OK
	}
	return nil, fsm.Conflict
}

func (m *model) addReplica(q AddReplica, now fsm.Time) fsm.Code {
	s, code := m.shard(q.Shard, q.Epoch)
	if code != fsm.OK {
		return code
	}

	if n, _ := m.node(q.Node); n == nil || n.State != Active {
		return fsm.Conflict
	}

	for _, r := range s.Replicas {
		if r.Node == q.Node {
			return fsm.Conflict
		}
	}

	s.Gens++
	s.Replicas = append(s.Replicas, Replica{Node: q.Node, Gen: s.Gens, Role: Learner, Instead: q.Instead})
	m.moved(s, Event{Node: q.Node, What: "replica added", Reason: q.Reason}, now)
	return fsm.OK
}

func (m *model) moved(s *Shard, e Event, now fsm.Time) {
	s.Epoch++
	m.topology.Cluster.Epoch++
	if e.Reason != "" {
		e.Shard = s.ID
		m.happened(e, now)
	}
}

func (m *model) setReplica(q SetReplica, now fsm.Time) fsm.Code {
	s, code := m.shard(q.Shard, q.Epoch)
	if code != fsm.OK {
		return code
	}

	for i := range s.Replicas {
		if s.Replicas[i].Node != q.Node {
			continue
		}

		if q.Role == Gone {
			if len(s.Replicas) == 1 {
				return fsm.Conflict
			}
			s.Replicas = slices.Delete(slices.Clone(s.Replicas), i, i+1)
		} else {
			s.Replicas[i].Role = q.Role
			s.Replicas[i].Instead = ""
		}

		m.moved(s, Event{Node: q.Node, What: "replica " + string(q.Role), Reason: q.Reason}, now)
		return fsm.OK
	}

	return fsm.NotFound
}

// find returns the number of the policy with the given id or name, or 0 if there is none.
func (m *model) find(idOrName string) uint32 {
	for n, p := range m.policies {
		if p.ID() == idOrName {
			return n
		}
	}

	for n, p := range m.policies {
		if p.Name == idOrName {
			return n
		}
	}
	return 0
}

func (m *model) create(q PolicyEdit, now fsm.Time) fsm.Code {
	if !m.there() {
		return fsm.NotFound
	}
	if m.find(q.Policy.Name) != 0 {
		return fsm.Conflict
	}

	m.topology.Cluster.Policies++
	p := q.Policy
	p.Number = m.topology.Cluster.Policies
	p.Revision = 1
	p.Created = now
	p.Updated = now
	m.policies[p.Number] = p
	m.changed(Change{Policy: p.Number})
	m.audit(p.Number, Audit{At: now, Actor: q.Actor, Action: "create", Revision: 1, Policy: &p})
	return fsm.OK
}

func (m *model) update(q PolicyEdit, now fsm.Time) fsm.Code {
	p := q.Policy
	old, found := m.policies[p.Number]
	if !found {
		return fsm.NotFound
	}

	if other := m.find(p.Name); (q.Expected != 0 && q.Expected != old.Revision) || (other != 0 && other != p.Number) {
		return fsm.Conflict
	}

	p.Revision = old.Revision + 1
	p.Created = old.Created
	p.Updated = now
	m.policies[p.Number] = p
	m.changed(Change{Policy: p.Number})
	m.audit(p.Number, Audit{At: now, Actor: q.Actor, Action: "update", Revision: p.Revision, Policy: &p})
	return fsm.OK
}

func (m *model) delete(q PolicyRef, now fsm.Time) fsm.Code {
	n := m.find(q.Policy)
	if n == 0 {
		return fsm.NotFound
	}

	for _, client := range m.clients(n) {
		delete(m.assignments, pair{n, client})
		m.changed(Change{Client: client})
	}

	p := m.policies[n]
	delete(m.policies, n)
	m.changed(Change{Policy: n})
	m.audit(n, Audit{At: now, Actor: q.Actor, Action: "delete", Revision: p.Revision + 1, Policy: &p})
	return fsm.OK
}

// clients returns the clients of a policy, sorted.
func (m *model) clients(number uint32) (list []string) {
	for p := range m.assignments {
		if p.policy == number {
			list = append(list, p.client)
		}
	}

	slices.Sort(list)
	return list
}

func (m *model) assign(q Assign, now fsm.Time, un bool) (fsm.Code, uint32) {
	n := m.find(q.Policy)
	if n == 0 {
		return fsm.NotFound, 0
	}

	var touched []string
	for i, client := range q.Clients {
		_, there := m.assignments[pair{n, client}]
		if slices.Contains(q.Clients[:i], client) || (un && !there) {
			continue
		}
		touched = append(touched, client)
	}

	for _, client := range touched {
		if un {
			delete(m.assignments, pair{n, client})
		} else {
			m.assignments[pair{n, client}] = Assignment{n, client, q.Rate, q.Priority, q.From, q.To, q.Burst, q.Blocked, q.Unlimited}
		}
		m.changed(Change{Client: client})
	}

	action := map[bool]string{false: "assign", true: "unassign"}[un]
	m.audit(n, Audit{At: now, Actor: q.Actor, Action: action, Revision: m.policies[n].Revision, Detail: summary(touched)})
	return fsm.OK, uint32(len(touched))
}

func (m *model) putDomain(q Domain, now fsm.Time) fsm.Code {
	if !m.there() {
		return fsm.NotFound
	}

	m.domains[q.Name] = q.YAML
	action := "import"
	if q.YAML == "" {
		action = "delete"
		delete(m.domains, q.Name)
	}

	m.changed(Change{Domain: q.Name})
	m.audit(domainNumber, Audit{At: now, Actor: q.Actor, Action: action, Detail: q.Name})
	return fsm.OK
}

func (m *model) putSessionPolicy(q SessionPolicy, now fsm.Time) fsm.Code {
	old := m.sessions[q.Type]
	if q.Revision != 0 && q.Revision != old.Revision {
		return fsm.Conflict
	}
	if !m.there() {
		return fsm.NotFound
	}

	q.Updated = now
	q.Revision = old.Revision + 1
	m.sessions[q.Type] = q
	m.changed(Change{Sessions: q.Type})
	m.audit(sessionPolicyNumber, Audit{At: now, Actor: q.Actor, Action: "update", Detail: q.Type})
	return fsm.OK
}

// picture is what readers of policies see, in a form that is easy to compare.
type picture struct {
	policies    map[uint32]Policy
	assignments map[string][]Assignment // by client, then ordered by policy
	domains     map[string]string
	sessions    map[string]SessionPolicy
}

func (m *model) picture() picture {
	p := picture{maps.Clone(m.policies), make(map[string][]Assignment), maps.Clone(m.domains), maps.Clone(m.sessions)}
	for _, n := range slices.Sorted(maps.Keys(m.history)) { // all policy numbers that were ever used
		for _, client := range m.clients(n) {
			p.assignments[client] = append(p.assignments[client], m.assignments[pair{n, client}])
		}
	}
	return p
}

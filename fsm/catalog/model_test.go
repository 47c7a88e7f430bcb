package catalog

import (
	"cmp"
	"maps"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// model is a reference implementation of the catalog's documented behavior, built on plain maps. Each method first checks whether the
// command is accepted and then changes the state.
type model struct {
	topology    Topology
	policies    map[uint32]Policy
	assignments map[policyClient]Assignment
	history     map[uint32][]AuditEntry // oldest first
	domains     map[string]string
	sessions    map[string]SessionPolicy
	changes     []Change // all changes so far
	events      []Event  // all events so far
}

type policyClient struct {
	policy uint32
	client string
}

func newModel() *model {
	return &model{
		policies: make(map[uint32]Policy), assignments: make(map[policyClient]Assignment), history: make(map[uint32][]AuditEntry),
		domains: make(map[string]string), sessions: make(map[string]SessionPolicy),
	}
}

func (m *model) bootstrapped() bool { return m.topology.Cluster.ID != "" }

func (m *model) appendChange(c Change) {
	m.topology.Cluster.Revision++
	c.Revision = m.topology.Cluster.Revision
	m.changes = append(m.changes, c)
}

func (m *model) audit(number uint32, a AuditEntry) { m.history[number] = append(m.history[number], a) }

func (m *model) bootstrap(req Bootstrap, now fsm.Time) fsm.Code {
	if m.bootstrapped() {
		if m.topology.Cluster.ID == req.ClusterID {
			return fsm.OK
		}
		return fsm.Conflict
	}

	m.topology.Cluster = Cluster{ID: req.ClusterID, Shards: req.Shards, Replicas: req.Replicas, Created: now, Epoch: 1}
	n := req.Node
	n.State = Active
	n.Joined = now
	m.topology.Nodes = []Node{n}

	for i := range req.Shards {
		first, last := SplitSlots(i, req.Shards)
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

func (m *model) recordEvent(e Event, now fsm.Time) {
	m.topology.Cluster.Events++
	e.Number = m.topology.Cluster.Events
	e.At = now
	m.events = append(m.events, e)
}

func (m *model) putNode(req Node, now fsm.Time) fsm.Code {
	if !m.bootstrapped() {
		return fsm.NotFound
	}
	if req.Level < fsm.Level {
		return fsm.Conflict
	}

	old, i := m.node(req.ID)
	if old != nil && (old.State == Removed || old.Key != req.Key) {
		return fsm.Conflict
	}

	if old == nil || old.Name != req.Name {
		for _, n := range m.topology.Nodes {
			if n.ID != req.ID && n.Name == req.Name && n.State != Removed {
				return fsm.Conflict
			}
		}
	}

	switch {
	case old == nil:
		req.State = Joining
		req.Joined = now
		m.recordEvent(Event{Node: req.ID, What: "node joins", Reason: "it asked to"}, now)
		m.topology.Nodes = slices.Insert(m.topology.Nodes, i, req)
	default:
		req.State = old.State
		req.Joined = old.Joined
		if req == *old {
			return fsm.OK
		}
		*old = req
	}

	m.topology.Cluster.Epoch++
	return fsm.OK
}

func (m *model) setNode(req SetNode, now fsm.Time) fsm.Code {
	if !m.bootstrapped() {
		return fsm.NotFound
	}

	n, _ := m.node(req.Node)
	switch {
	case n == nil:
		return fsm.NotFound
	case n.State == req.State:
		return fsm.OK
	case n.State == Removed:
		return fsm.Conflict
	case req.State == Joining:
		return fsm.Invalid
	case n.State == Active && !slices.ContainsFunc(m.topology.Nodes, func(o Node) bool { return o.ID != n.ID && o.State == Active }):
		return fsm.Conflict
	}

	n.State = req.State
	m.recordEvent(Event{Node: n.ID, What: "node " + string(req.State), Reason: req.Reason}, now)
	m.topology.Cluster.Epoch++
	return fsm.OK
}

func (m *model) setCluster(req SetCluster, now fsm.Time) fsm.Code {
	c := &m.topology.Cluster
	switch {
	case !m.bootstrapped():
		return fsm.NotFound
	case req.Replicas < 0 || req.Replicas > 9:
		return fsm.Invalid
	}

	replicas := cmp.Or(req.Replicas, c.Replicas)
	after := cmp.Or(req.RepairAfter, c.RepairAfter)
	if replicas == c.Replicas && after == c.RepairAfter {
		return fsm.OK
	}

	c.Replicas = replicas
	c.RepairAfter = after
	m.recordEvent(Event{What: "settings changed", Reason: req.Reason}, now)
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

func (m *model) addReplica(req AddReplica, now fsm.Time) fsm.Code {
	s, code := m.shard(req.Shard, req.Epoch)
	if code != fsm.OK {
		return code
	}

	if n, _ := m.node(req.Node); n == nil || n.State != Active {
		return fsm.Conflict
	}

	for _, r := range s.Replicas {
		if r.Node == req.Node {
			return fsm.Conflict
		}
	}

	s.Gens++
	s.Replicas = append(s.Replicas, Replica{Node: req.Node, Gen: s.Gens, Role: Learner, Instead: req.Instead})
	m.shardChanged(s, Event{Node: req.Node, What: "replica added", Reason: req.Reason}, now)
	return fsm.OK
}

func (m *model) shardChanged(s *Shard, e Event, now fsm.Time) {
	s.Epoch++
	m.topology.Cluster.Epoch++
	if e.Reason != "" {
		e.Shard = s.ID
		m.recordEvent(e, now)
	}
}

func (m *model) setReplica(req SetReplica, now fsm.Time) fsm.Code {
	s, code := m.shard(req.Shard, req.Epoch)
	if code != fsm.OK {
		return code
	}

	for i := range s.Replicas {
		if s.Replicas[i].Node != req.Node {
			continue
		}

		if req.Role == Gone {
			if len(s.Replicas) == 1 {
				return fsm.Conflict
			}
			s.Replicas = slices.Delete(slices.Clone(s.Replicas), i, i+1)
		} else {
			s.Replicas[i].Role = req.Role
			s.Replicas[i].Instead = ""
		}

		m.shardChanged(s, Event{Node: req.Node, What: "replica " + string(req.Role), Reason: req.Reason}, now)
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

func (m *model) create(req PolicyEdit, now fsm.Time) fsm.Code {
	if !m.bootstrapped() {
		return fsm.NotFound
	}
	if m.find(req.Policy.Name) != 0 {
		return fsm.Conflict
	}

	m.topology.Cluster.Policies++
	p := req.Policy
	p.Number = m.topology.Cluster.Policies
	p.Revision = 1
	p.Created = now
	p.Updated = now
	m.policies[p.Number] = p
	m.appendChange(Change{Policy: p.Number})
	m.audit(p.Number, AuditEntry{At: now, Actor: req.Actor, Action: "create", Revision: 1, Policy: &p})
	return fsm.OK
}

func (m *model) update(req PolicyEdit, now fsm.Time) fsm.Code {
	p := req.Policy
	old, found := m.policies[p.Number]
	if !found {
		return fsm.NotFound
	}

	if other := m.find(p.Name); (req.Expected != 0 && req.Expected != old.Revision) || (other != 0 && other != p.Number) {
		return fsm.Conflict
	}

	p.Revision = old.Revision + 1
	p.Created = old.Created
	p.Updated = now
	m.policies[p.Number] = p
	m.appendChange(Change{Policy: p.Number})
	m.audit(p.Number, AuditEntry{At: now, Actor: req.Actor, Action: "update", Revision: p.Revision, Policy: &p})
	return fsm.OK
}

func (m *model) delete(req PolicyRef, now fsm.Time) fsm.Code {
	n := m.find(req.Policy)
	if n == 0 {
		return fsm.NotFound
	}

	for _, client := range m.clients(n) {
		delete(m.assignments, policyClient{n, client})
		m.appendChange(Change{Client: client})
	}

	p := m.policies[n]
	delete(m.policies, n)
	m.appendChange(Change{Policy: n})
	m.audit(n, AuditEntry{At: now, Actor: req.Actor, Action: "delete", Revision: p.Revision + 1, Policy: &p})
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

func (m *model) assign(req Assign, now fsm.Time, isUnassign bool) (fsm.Code, uint32) {
	n := m.find(req.Policy)
	if n == 0 {
		return fsm.NotFound, 0
	}

	var touched []string
	for i, client := range req.Clients {
		_, assigned := m.assignments[policyClient{n, client}]
		if slices.Contains(req.Clients[:i], client) || (isUnassign && !assigned) {
			continue
		}
		touched = append(touched, client)
	}

	for _, client := range touched {
		if isUnassign {
			delete(m.assignments, policyClient{n, client})
		} else {
			m.assignments[policyClient{n, client}] = Assignment{n, client, req.Rate, req.Priority, req.From, req.To, req.Burst, req.Blocked, req.Unlimited, req.Field}
		}
		m.appendChange(Change{Client: client})
	}

	action := map[bool]string{false: "assign", true: "unassign"}[isUnassign]
	m.audit(n, AuditEntry{At: now, Actor: req.Actor, Action: action, Revision: m.policies[n].Revision, Detail: summary(touched)})
	return fsm.OK, uint32(len(touched))
}

func (m *model) putDomain(req Domain, now fsm.Time) fsm.Code {
	if !m.bootstrapped() {
		return fsm.NotFound
	}

	m.domains[req.Name] = req.YAML
	action := "import"
	if req.YAML == "" {
		action = "delete"
		delete(m.domains, req.Name)
	}

	m.appendChange(Change{Domain: req.Name})
	m.audit(domainHistoryNumber, AuditEntry{At: now, Actor: req.Actor, Action: action, Detail: req.Name})
	return fsm.OK
}

func (m *model) putSessionPolicy(req SessionPolicy, now fsm.Time) fsm.Code {
	old := m.sessions[req.Type]
	if req.Revision != 0 && req.Revision != old.Revision {
		return fsm.Conflict
	}
	if !m.bootstrapped() {
		return fsm.NotFound
	}

	req.Updated = now
	req.Revision = old.Revision + 1
	m.sessions[req.Type] = req
	m.appendChange(Change{Sessions: req.Type})
	m.audit(sessionHistoryNumber, AuditEntry{At: now, Actor: req.Actor, Action: "update", Detail: req.Type})
	return fsm.OK
}

// policySnapshot is what readers of policies see, in a form that is easy to compare.
type policySnapshot struct {
	policies    map[uint32]Policy
	assignments map[string][]Assignment // by client, then ordered by policy
	domains     map[string]string
	sessions    map[string]SessionPolicy
}

func (m *model) snapshot() policySnapshot {
	p := policySnapshot{maps.Clone(m.policies), make(map[string][]Assignment), maps.Clone(m.domains), maps.Clone(m.sessions)}
	for _, n := range slices.Sorted(maps.Keys(m.history)) { // all policy numbers that were ever used
		for _, client := range m.clients(n) {
			p.assignments[client] = append(p.assignments[client], m.assignments[policyClient{n, client}])
		}
	}
	return p
}

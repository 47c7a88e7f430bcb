package catalog

import (
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// follower keeps a copy of the policies up to date by reading the change feed, as nodes do. It is unrelated to Raft followers.
type follower struct {
	revision uint64
	seen     policySnapshot
}

func newFollower() *follower {
	return &follower{seen: policySnapshot{
		make(map[uint32]Policy), make(map[string][]Assignment), make(map[string]string), make(map[string]SessionPolicy),
	}}
}

// follow reads only the records that have changed.
func (f *follower) follow(r kv.Reader) error {
	list, revision, err := Changes(r, f.revision)
	if err != nil {
		return err
	}

	for _, c := range list {
		if c.Policy != 0 {
			p, found, err := get[Policy](r, numberedKey(prefixPolicy, c.Policy))
			if err != nil {
				return err
			}
			if f.seen.policies[c.Policy] = p; !found {
				delete(f.seen.policies, c.Policy)
			}
		}

		if c.Client != "" {
			list, err := AssignmentsOf(r, c.Client)
			if err != nil {
				return err
			}
			if f.seen.assignments[c.Client] = list; len(list) == 0 {
				delete(f.seen.assignments, c.Client)
			}
		}

		if c.Domain != "" {
			delete(f.seen.domains, c.Domain)
			all, err := allDomains(r)
			if err != nil {
				return err
			}

			for _, d := range all {
				if d.Name == c.Domain {
					f.seen.domains[d.Name] = d.YAML
				}
			}
		}

		if c.Sessions != "" {
			all, err := SessionPolicies(r)
			if err != nil {
				return err
			}

			for _, p := range all {
				if p.Type == c.Sessions {
					f.seen.sessions[p.Type] = p
				}
			}
		}
	}

	f.revision = revision
	return nil
}

// steps runs random commands on the catalog and on the model, and compares the results.
type steps struct {
	t         *rapid.T
	c         *testCatalog
	m         *model
	followers []*follower
	ids       map[string]string // for each shard and replica generation ever used: the node that had it
}

func draw[T any](s *steps, name string, from ...T) T { return rapid.SampledFrom(from).Draw(s.t, name) }

// checkResult compares the result of a command with the model's. It returns the response if the command was accepted.
func checkResult[A any](s *steps, r fsm.Result, want fsm.Code) (a A, ok bool) {
	a, code := decodeResult[A](s.c, r)
	if code != want {
		s.t.Fatalf("got %v %s, want %v", r.Code, r.Body, want)
	}
	return a, code == fsm.OK
}

func (s *steps) equal(what string, got, want any) {
	if !reflect.DeepEqual(got, want) {
		s.t.Fatalf("%s: got %+v, want %+v", what, got, want)
	}
}

func (s *steps) bootstrap(*rapid.T) {
	req := Bootstrap{ClusterID: draw(s, "cluster", "c1", "c2"), Shards: draw[uint32](s, "shards", 1, 3), Replicas: 3, Node: firstNode}
	r := s.c.Do(Call(OpBootstrap, req))
	if got, ok := checkResult[Cluster](s, r, s.m.bootstrap(req, s.c.Now)); ok {
		s.equal("cluster", got, s.m.topology.Cluster)
	}
}

func (s *steps) node() string { return draw(s, "node", "n1", "n2", "n3", "n") }

func (s *steps) putNode(*rapid.T) {
	req := Node{
		ID: s.node(), Name: draw(s, "name", "x", "y", "z"), Peer: draw(s, "peer", "a", "b"), Key: draw(s, "key", "", "k", "k"), Level: draw(s, "level", fsm.Level-1, fsm.Level, fsm.Level, fsm.Level+1),
	}
	r := s.c.Do(Call(OpPutNode, req))
	if got, ok := checkResult[Cluster](s, r, s.m.putNode(req, s.c.Now)); ok {
		s.equal("cluster", got, s.m.topology.Cluster)
	}
}

func (s *steps) setNode(*rapid.T) {
	req := SetNode{Node: s.node(), State: draw(s, "state", Active, Active, Draining, Removed, Joining), Reason: "why"}
	r := s.c.Do(Call(OpSetNode, req))
	if got, ok := checkResult[Node](s, r, s.m.setNode(req, s.c.Now)); ok {
		n, _ := s.m.node(req.Node)
		s.equal("node", got, *n)
	}
}

func (s *steps) setCluster(*rapid.T) {
	req := SetCluster{Replicas: draw(s, "replicas", -1, 0, 3, 5, 10), RepairAfter: draw[fsm.Millis](s, "repair after", -1, 0, 1000), Reason: "why"}
	r := s.c.Do(Call(OpSetCluster, req))
	if got, ok := checkResult[Cluster](s, r, s.m.setCluster(req, s.c.Now)); ok {
		s.equal("cluster", got, s.m.topology.Cluster)
	}
}

func (s *steps) drawShardAndEpoch() (shard uint32, epoch uint64) {
	shard = draw[uint32](s, "shard", 0, 1, 2, 3, 4)
	epoch = uint64(rapid.IntRange(0, 3).Draw(s.t, "epoch"))
	if shard > 0 && int(shard) <= len(s.m.topology.Shards) && rapid.Bool().Draw(s.t, "fresh") {
		epoch = s.m.topology.Shards[shard-1].Epoch
	}
	return shard, epoch
}

func (s *steps) addReplica(*rapid.T) {
	shard, epoch := s.drawShardAndEpoch()
	req := AddReplica{Shard: shard, Epoch: epoch, Node: s.node(), Instead: draw(s, "instead", "", "n1"), Reason: draw(s, "reason", "", "why")}
	r := s.c.Do(Call(OpAddReplica, req))
	if got, ok := checkResult[Shard](s, r, s.m.addReplica(req, s.c.Now)); ok {
		s.equal("shard", got, s.m.topology.Shards[shard-1])
	}
}

func (s *steps) setReplica(*rapid.T) {
	shard, epoch := s.drawShardAndEpoch()
	req := SetReplica{Shard: shard, Epoch: epoch, Node: s.node(), Role: draw(s, "role", Voter, Learner, Leaving, Gone), Reason: draw(s, "reason", "", "why")}
	r := s.c.Do(Call(OpSetReplica, req))
	if got, ok := checkResult[Shard](s, r, s.m.setReplica(req, s.c.Now)); ok {
		s.equal("shard", got, s.m.topology.Shards[shard-1])
	}
}

func (s *steps) edit() PolicyEdit {
	p := samplePolicy(draw(s, "name", "a", "b", "ab"))
	p.Rate = rapid.Uint32Range(1, 9).Draw(s.t, "rate")
	return PolicyEdit{Policy: p, Actor: draw(s, "actor", "", "me")}
}

func (s *steps) create(*rapid.T) {
	req := s.edit()
	r := s.c.Do(Call(OpCreatePolicy, req))
	if got, ok := checkResult[Policy](s, r, s.m.create(req, s.c.Now)); ok {
		s.equal("policy", got, s.m.policies[got.Number])
	}
}

func (s *steps) update(*rapid.T) {
	req := s.edit()
	req.Policy.Number, req.Expected = rapid.Uint32Range(0, 6).Draw(s.t, "number"), rapid.Uint32Range(0, 3).Draw(s.t, "expected")
	r := s.c.Do(Call(OpUpdatePolicy, req))
	if got, ok := checkResult[Policy](s, r, s.m.update(req, s.c.Now)); ok {
		s.equal("policy", got, s.m.policies[got.Number])
	}
}

func (s *steps) policy() string { return draw(s, "policy", "a", "b", "ab", "p1", "p2", "p3", "p4") }

func (s *steps) delete(*rapid.T) {
	req := PolicyRef{Policy: s.policy(), Actor: "me"}
	r := s.c.Do(Call(OpDeletePolicy, req))
	checkResult[Empty](s, r, s.m.delete(req, s.c.Now))
}

var fewClients = []string{"a", "a\x01", "ab", Everyone, "a\x00", "\xc3\xa9"}

func (s *steps) assign(*rapid.T) {
	req := Assign{
		Policy: s.policy(), Clients: rapid.SliceOfN(rapid.SampledFrom(fewClients), 0, 4).Draw(s.t, "clients"),
		Rate: rapid.Uint32Range(0, 2).Draw(s.t, "rate"), Priority: draw(s, "priority", nil, ptr[int32](0), ptr[int32](-7)),
		Burst: rapid.Uint32Range(0, 2).Draw(s.t, "burst"), Blocked: rapid.Bool().Draw(s.t, "blocked"), Unlimited: rapid.Bool().Draw(s.t, "unlimited"),
		From: draw[fsm.Time](s, "from", 0, s.c.Now), To: draw[fsm.Time](s, "to", 0, s.c.Now+1),
	}

	isUnassign := rapid.Bool().Draw(s.t, "un")
	r := s.c.Do(Call(map[bool]uint8{false: OpAssign, true: OpUnassign}[isUnassign], req))
	code, n := s.m.assign(req, s.c.Now, isUnassign)
	if got, ok := checkResult[uint32](s, r, code); ok {
		s.equal("number of clients", got, n)
	}
}

func (s *steps) putDomain(*rapid.T) {
	req := Domain{Name: draw(s, "domain", "d", "e", "dd"), YAML: draw(s, "yaml", "", "1", "2")}
	r := s.c.Do(Call(OpPutDomain, req))
	checkResult[Empty](s, r, s.m.putDomain(req, s.c.Now))
}

func (s *steps) putSessionPolicy(*rapid.T) {
	req := SessionPolicy{
		Type: draw(s, "type", "web", "mobile", "api"), Sessions: rapid.Uint32Range(0, 2).Draw(s.t, "sessions"),
		Actor: draw(s, "actor", "", "me"), Revision: rapid.Uint32Range(0, 3).Draw(s.t, "revision"),
	}

	r := s.c.Do(Call(OpPutSessionPolicy, req))
	if got, ok := checkResult[SessionPolicy](s, r, s.m.putSessionPolicy(req, s.c.Now)); ok {
		s.equal("session policy", got, s.m.sessions[req.Type])
	}
}

func (s *steps) advanceTime(*rapid.T) { s.c.Now += fsm.Time(rapid.IntRange(1, 5).Draw(s.t, "pass")) }

// follow updates one of the followers, which are at different revisions.
func (s *steps) follow(*rapid.T) {
	i := rapid.IntRange(0, len(s.followers)).Draw(s.t, "follower")
	if i == len(s.followers) {
		s.followers = append(s.followers, newFollower())
	}

	v := s.c.View()
	defer v.Close()

	if err := s.followers[i].follow(View(v)); err != nil {
		s.t.Fatalf("follow: %v", err)
	}

	s.equal("what a follower sees", s.followers[i].seen, s.m.snapshot())
}

// check compares everything that can be queried. It runs after each step.
func (s *steps) check(*rapid.T) {
	s.c.Check()
	s.equal("topology", s.c.topology(), s.m.topology)

	for _, shard := range s.m.topology.Shards {
		for _, r := range shard.Replicas {
			key := string(rune(shard.ID)) + ReplicaID("", r.Gen)
			if was, given := s.ids[key]; given && was != r.Node {
				s.t.Fatalf("generation %d of shard %d was reused: it belonged to %s and now belongs to %s", r.Gen, shard.ID, was, r.Node)
			}
			s.ids[key] = r.Node
		}
	}

	list, revision, err := s.c.changes(0)
	if err != nil || revision != s.m.topology.Cluster.Revision || !slices.Equal(list, s.m.changes) {
		s.t.Fatalf("changes up to %d: got %+v %v, want %+v", revision, list, err, s.m.changes)
	}

	gotEvents := query[[]Event](s.c, OpEvents, Page{Size: MaxPage})
	slices.Reverse(gotEvents)
	s.equal("events", gotEvents, append([]Event{}, s.m.events...))

	want := s.m.snapshot()
	got := newFollower().seen
	for _, p := range read(s.c, AllPolicies) {
		got.policies[p.Number] = p
	}

	for _, d := range read(s.c, allDomains) {
		got.domains[d.Name] = d.YAML
	}

	for _, p := range read(s.c, SessionPolicies) {
		got.sessions[p.Type] = p
	}

	for _, client := range fewClients {
		if list := s.c.assignments(client); len(list) > 0 {
			got.assignments[client] = list
		}
	}

	s.equal("policies, assignments, domains and session policies", got, want)
	for n, wantAudit := range s.m.history {
		name := PolicyID(n)
		switch n {
		case domainHistoryNumber:
			name = DomainHistory
		case sessionHistoryNumber:
			name = SessionPolicyHistory
		}

		audit := query[[]AuditEntry](s.c, OpHistory, PolicyRef{Policy: name})
		slices.Reverse(audit)
		s.equal("history", audit, wantAudit)

		r := s.c.Query(Call(OpListClients, Page{Policy: PolicyID(n), Size: MaxPage}))
		if _, exists := s.m.policies[n]; exists {
			s.equal("clients", clientIDs(must[Clients](s.c, r).List), s.m.clients(n))
		} else if r.Code != fsm.NotFound {
			s.t.Fatalf("clients of a deleted policy: %v", r.Code)
		}
	}

	for _, name := range []string{"a", "b", "ab", "p1", "p2"} {
		r := s.c.Query(Call(OpGetPolicy, PolicyRef{Policy: name}))
		if n := s.m.find(name); n != 0 {
			s.equal("policy "+name, must[Policy](s.c, r), s.m.policies[n])
		} else if r.Code != fsm.NotFound {
			s.t.Fatalf("policy %s does not exist: got %v, want NotFound", name, r.Code)
		}
	}
}

// The catalog and the model must agree after any sequence of commands, many of which conflict with each other.
// catalogtest.Shard also verifies that a rejected command writes nothing, and that a second machine, which is reopened for each
// log entry, reaches the same state.
func TestCatalogMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := &steps{t: t, c: newTestCatalog(t), m: newModel(), ids: make(map[string]string)}
		if rapid.IntRange(0, 9).Draw(t, "set up") > 0 { // otherwise most commands would be rejected
			s.bootstrap(t)
		}

		t.Repeat(map[string]func(*rapid.T){
			"": s.check, "bootstrap": s.bootstrap, "put node": s.putNode, "set node": s.setNode, "set cluster": s.setCluster, "add replica": s.addReplica, "set replica": s.setReplica,
			"create": s.create, "update": s.update, "delete": s.delete, "assign": s.assign, "assign more": s.assign,
			"put domain": s.putDomain, "put session policy": s.putSessionPolicy, "follow": s.follow, "pass": s.advanceTime,
		})
	})
}

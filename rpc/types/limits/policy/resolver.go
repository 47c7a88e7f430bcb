// Package policy finds the rate limits that apply to a request, in this node's copy of the catalog. This must be fast,
// because every check does it. So policies are compiled into an immutable index, which is replaced when the catalog
// changes. There may be millions of assignments, so they are only read when needed, and kept in a bounded cache.
package policy

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Source provides the catalog.
type Source interface {
	// CatalogView returns a consistent view of the catalog. The caller must close it.
	CatalogView() kv.View
	// WatchCatalog calls f after each change, until stop is called.
	WatchCatalog(f func()) (stop func())
}

// Match is a limit that applies to a request.
type Match struct {
	Policy *catalog.Policy
	// Limit has the counter's key and parameters. Rate and burst may be those of the client's assignment.
	Limit limits.Limit
	// Blocked is set if the policy denies all requests of the client.
	Blocked bool
	// Own is set if the policy is assigned to this client, and not to every client.
	Own bool
	// RoutingKey determines the shard of the counter.
	RoutingKey string
}

// Resolver finds the limits that apply to requests. Its methods are safe for concurrent use.
type Resolver struct {
	source Source
	stop   func()
	index  atomic.Pointer[index]

	refreshing sync.Mutex

	// assigned is true if any client has an assignment of its own. Otherwise, they need not be looked up.
	assigned atomic.Bool
	// valueFields has the fields of a request, other than the client, that assignments may name; see values.go.
	valueFields atomic.Int32
	networks    networks
	// restoring is true while limits are being restored. A missing policy then does not mean that no limit applies.
	restoring atomic.Bool

	mu       sync.RWMutex
	revision uint64
	clients  map[string][]catalog.Assignment

	workspaces sync.Pool
}

// clientsKept is the maximum number of clients whose assignments are cached.
const clientsKept = 100_000

// New returns a resolver. It follows changes of the catalog until Close is called.
func New(source Source) (*Resolver, error) {
	r := &Resolver{source: source, clients: make(map[string][]catalog.Assignment), workspaces: sync.Pool{New: newWorkspace}}
	r.index.Store(&index{})
	r.networks.names = make(map[netip.Prefix][]string)
	r.networks.scanned = make(map[uint32]bool)

	r.stop = source.WatchCatalog(func() {
		// If this fails, the last index stays in use. The node itself stops if its catalog is unreadable.
		_ = r.refresh()
	})

	if err := r.refresh(); err != nil { // after WatchCatalog, so that no change is missed
		r.stop()
		return nil, err
	}
	return r, nil
}

// Close stops following the catalog.
func (r *Resolver) Close() { r.stop() }

// refresh updates the index and the cache to the newest revision.
func (r *Resolver) refresh() error {
	r.refreshing.Lock()
	defer r.refreshing.Unlock()

	view := r.source.CatalogView()
	defer view.Close()

	restore, err := fsm.ReadRestore(view)
	if err != nil {
		return err
	}

	if restore.Fences(limits.TypeID) {
		r.restoring.Store(true)
	} else {
		defer r.restoring.Store(false) // when the index has the restored policies
	}

	reader := catalog.View(view)
	changes, revision, err := catalog.Changes(reader, r.revision)

	all := catalog.IsBehind(err)
	if err != nil && !all {
		return err
	}

	assigned, err := catalog.AnyAssigned(reader)
	if err != nil {
		return err
	}

	r.assigned.Store(assigned)
	rebuild := all

	r.mu.Lock()
	if all {
		clear(r.clients)
	}

	for _, c := range changes {
		rebuild = rebuild || c.Policy != 0 || c.Client == catalog.Everyone
		delete(r.clients, c.Client)
	}

	r.revision = revision
	r.mu.Unlock()

	if rebuild {
		if err := r.rebuild(reader); err != nil {
			return err
		}
	}

	if !all && len(changes) == 0 {
		return nil
	}
	return r.followValues(reader, changes, all)
}

// rebuild replaces the index.
func (r *Resolver) rebuild(reader kv.Reader) error {
	policies, err := catalog.AllPolicies(reader)
	if err != nil {
		return err
	}

	everyone, err := catalog.AssignmentsOf(reader, catalog.Everyone)
	if err != nil {
		return err
	}

	r.index.Store(compile(policies, everyone))
	return nil
}

// assignments returns the assignments of a client, from the cache or the catalog.
func (r *Resolver) assignments(client string) ([]catalog.Assignment, error) {
	r.mu.RLock()
	list, ok := r.clients[client]
	revision := r.revision
	r.mu.RUnlock()

	if ok {
		return list, nil
	}

	view := r.source.CatalogView()
	defer view.Close()

	list, err := catalog.AssignmentsOf(catalog.View(view), client)
	if err != nil {
		return nil, err
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.revision == revision { // otherwise, the result may be out of date
		if len(r.clients) >= clientsKept {
			clear(r.clients) // rare, and cheap to read again
		}
		r.clients[strings.Clone(client)] = list // a part of the request would keep all of it in memory
	}
	return list, nil
}

// candidate is a policy that matches a request, with the assignment that makes it apply.
type candidate struct {
	rule       *rule
	assignment *catalog.Assignment
	priority   int32
	own        bool // assigned to this client, not to every client
}

// offer adds c to the candidates and keeps only those that rank highest in their class: by priority, then by how specific
// the resource is.
func offer(list []candidate, c candidate) []candidate {
	for i := range list {
		other := &list[i]
		if other.rule.class != c.rule.class {
			continue
		}

		switch rank := cmp.Or(cmp.Compare(c.priority, other.priority), cmp.Compare(c.rule.specific, other.rule.specific)); {
		case rank < 0:
			return list
		case rank > 0:
			list = slices.DeleteFunc(list, func(o candidate) bool { return o.rule.class == c.rule.class })
			return append(list, c)
		}
	}

	return append(list, c)
}

// choose selects from the candidates of each class, which all have the same rank. If the client has policies that are not
// assigned to every client, only the client's own policies apply. Otherwise, all candidates apply. The result has the
// same order on every node, because shards are asked in that order.
func choose(list []candidate, at *moment) []candidate {
	if len(list) < 2 {
		return list
	}

	slices.SortFunc(list, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(a.rule.class, b.rule.class), cmp.Compare(a.rule.policy.Number, b.rule.policy.Number))
	})

	kept := list[:0]
	for rest := list; len(rest) > 0; {
		n := slices.IndexFunc(rest, func(c candidate) bool { return c.rule.class != rest[0].rule.class })
		if n < 0 {
			n = len(rest)
		}

		same := rest[:n]
		rest = rest[n:]

		replaced := slices.ContainsFunc(same, func(c candidate) bool { return c.own && !c.rule.forEveryone(at) })
		for _, c := range same {
			if c.own || !replaced {
				kept = append(kept, c)
			}
		}
	}

	return kept
}

// forEveryone reports whether the policy is assigned to every client now.
func (r *rule) forEveryone(at *moment) bool { return r.everyone != nil && effective(r.everyone, at) }

// compareBool orders false before true.
func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

// moment is the time at which a request is resolved. It is the same for all policies, and is only read if a policy or an
// assignment depends on it, because reading the clock takes time.
type moment struct {
	ask   func() fsm.Time
	asked bool
	time  fsm.Time
}

func (m *moment) now() fsm.Time {
	if !m.asked {
		m.asked, m.time = true, m.ask()
	}
	return m.time
}

// Resolve appends the limits that apply to a request now.
func (r *Resolver) Resolve(matches []Match, q *Request, now func() fsm.Time) ([]Match, error) {
	if r.restoring.Load() {
		return nil, fsm.Errorf(fsm.Restoring, "rate limits are being restored from a backup: try again when the restore has finished")
	}

	x := r.index.Load()
	at := &moment{ask: now}
	own, err := r.own(x, q, at)
	if err != nil {
		return nil, err
	}

	given := q.dims()
	w := r.workspaces.Get().(*workspace)
	defer r.workspaces.Put(w)

	if len(q.Policies) > 0 {
		return x.named(matches, q, w, own, given, at)
	}
	if len(own) == 0 && len(x.all) == 0 && len(x.exact) == 0 && len(x.prefixes) == 0 {
		return matches, nil
	}

	list := w.candidates[:0]
	for i := range own {
		a := &own[i]
		rule := x.byNumber[a.Policy]
		if rule != nil && rule.applies(q, given) && rule.ownOf(own, at) == a {
			list = offer(list, candidate{rule, a, a.EffectivePriority(rule.policy), true})
		}
	}

	list = offerFirst(list, x.all, q, own, given, at)
	if q.Resource != "" {
		list = offerFirst(list, x.exact[q.Resource], q, own, given, at)
		for _, n := range x.lengths {
			if n <= len(q.Resource) {
				list = offerFirst(list, x.prefixes[q.Resource[:n]], q, own, given, at)
			}
		}
	}

	w.candidates = list
	subject := q.subject()
	for _, c := range choose(list, at) {
		if !c.assignment.Unlimited {
			matches = append(matches, c.rule.match(q, w, subject, c.assignment, at))
		}
	}

	for i := range own { // a block is not ranked, or another policy of its scope would lift it
		a := &own[i]
		rule := x.byNumber[a.Policy]
		if !a.Blocked || rule == nil || !rule.applies(q, given) || rule.ownOf(own, at) != a {
			continue
		}
		if !slices.ContainsFunc(matches, func(m Match) bool { return m.Policy == rule.policy }) {
			matches = append(matches, rule.match(q, w, subject, a, at))
		}
	}

	clear(w.candidates) // they would keep an old index in memory
	return matches, nil
}

// AppendBlocks appends the blocks that apply to a request whatever policies it names: those for its own values.
func (r *Resolver) AppendBlocks(matches []Match, q Request, now func() fsm.Time) ([]Match, error) {
	if len(q.Policies) == 0 || !r.assigned.Load() {
		return matches, nil
	}

	q.Policies = nil
	others, err := r.Resolve(nil, &q, now)
	for _, m := range others {
		named := slices.ContainsFunc(matches, func(n Match) bool { return n.Policy.Number == m.Policy.Number })
		if m.Blocked && m.Own && !m.Limit.Shadow && !named {
			matches = append(matches, m)
		}
	}
	return matches, err
}

// offerFirst offers the first matching entry of each class, and the entries after it that have the same priority. It
// offers at most limits.MaxLimits+1 of them, the oldest ones, because no more can decide a check. It skips policies for
// which the client has an assignment of its own, because that one replaces the assignment to every client.
func offerFirst(found []candidate, list []entry, q *Request, own []catalog.Assignment, given int, at *moment) []candidate {
	class := -1
	priority := int32(0)
	n := 0
	for i := range list {
		e := &list[i]
		if (e.class == class && (e.priority < priority || n > limits.MaxLimits)) || !e.applies(q, given) || !effective(&e.assignment, at) ||
			e.ownOf(own, at) != nil {
			continue
		}

		if e.class != class {
			n = 0
		}

		class = e.class
		priority = e.priority
		n++
		found = offer(found, candidate{e.rule, &e.assignment, e.priority, false})
	}

	return found
}

// named appends the limits of the policies that the request names.
func (x *index) named(matches []Match, q *Request, w *workspace, own []catalog.Assignment, given int, at *moment) ([]Match, error) {
	if len(q.Policies) > limits.MaxLimits {
		return nil, fsm.Errorf(fsm.Invalid, "the request names more than %d policies", limits.MaxLimits)
	}

	seen := make(map[uint32]bool)
	for _, name := range q.Policies {
		rule := x.byName[name]
		if n, ok := catalog.ParsePolicyID(name); ok && x.byNumber[n] != nil {
			rule = x.byNumber[n]
		}
		if rule == nil {
			return nil, fsm.Errorf(fsm.NotFound, "no policy %q", name)
		}
		if rule.scope&^given != 0 {
			return nil, fsm.Errorf(fsm.Invalid, "policy %s counts by %s, which the request does not have", name, rule.policy.Scope)
		}
		if seen[rule.policy.Number] || !rule.policy.Active {
			continue
		}

		seen[rule.policy.Number] = true
		if a := rule.assignmentOf(own, at); a == nil || !a.Unlimited {
			matches = append(matches, rule.match(q, w, q.subject(), a, at))
		}
	}

	return matches, nil
}

// ownOf returns the client's own assignment to the policy, or nil. own has all assignments of the client.
func (r *rule) ownOf(own []catalog.Assignment, at *moment) *catalog.Assignment {
	for i := range own {
		if a := &own[i]; a.Policy == r.policy.Number && effective(a, at) {
			return a
		}
	}
	return nil
}

// assignmentOf returns the assignment by which the policy applies to a client, or nil. own has all assignments of the
// client.
func (r *rule) assignmentOf(own []catalog.Assignment, at *moment) *catalog.Assignment {
	if a := r.ownOf(own, at); a != nil {
		return a
	}
	if r.forEveryone(at) {
		return r.everyone
	}
	return nil
}

// effective reports whether an assignment is in its period of validity.
func effective(a *catalog.Assignment, at *moment) bool {
	if a.From == 0 && a.To == 0 {
		return true
	}
	return at.now() >= a.From && (a.To == 0 || at.now() < a.To)
}

// Policy returns the policy with the given number, or nil.
func (r *Resolver) Policy(number uint32) *catalog.Policy {
	if rule := r.index.Load().byNumber[number]; rule != nil {
		return rule.policy
	}
	return nil
}

// Named returns the policy with the given name, or nil.
func (r *Resolver) Named(name string) *catalog.Policy {
	if rule := r.index.Load().byName[name]; rule != nil {
		return rule.policy
	}
	return nil
}

// Package policy resolves the rate limits that apply to a request, using this node's copy of the catalog.
//
// Every check goes through Resolver.Resolve, so it must be fast. Policies and their assignments to "*" are compiled into
// an immutable index (index.go), which is swapped atomically when they change. Assignments to individual clients can
// number in the millions, so they are read on demand and kept in a bounded cache. values.go and field.go handle assignments
// to other values, such as networks; counter.go derives the keys of counters; zone.go computes calendar windows in time zones.
//
// The package starts no goroutines. The catalog's watcher calls refresh, which holds Resolver.refreshMu throughout and
// takes Resolver.mu inside it to invalidate the cache. Requests never take refreshMu.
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
	// Own is set if the policy applies through an assignment to this particular client, instead of the assignment to every client.
	Own bool
	// RoutingKey determines the shard of the counter.
	RoutingKey string
}

// Resolver finds the limits that apply to requests. Its methods are safe for concurrent use.
type Resolver struct {
	source Source
	stop   func()
	index  atomic.Pointer[index]

	refreshMu sync.Mutex // serializes refresh; taken before mu

	// hasAssignments is true if any individual client has an assignment. If none has, Resolve skips the lookup.
	hasAssignments atomic.Bool
	// lookups is never nil. It and networks find the assignments to fields other than the client; see values.go.
	lookups  atomic.Pointer[lookups]
	networks networks
	// hasHashOfUnknownField is true if catalog.AnyHashOfUnknownField may be. Only refresh uses it.
	hasHashOfUnknownField bool
	// level is the cluster's feature level. Only refresh uses it.
	level int
	// restoring is true while limits are being restored from a backup. Resolve then fails, because a missing policy would
	// otherwise look like no limit.
	restoring atomic.Bool

	// mu guards revision and clients. Only refresh writes revision, so refresh may read it without mu.
	mu       sync.RWMutex
	revision uint64                          // catalog revision that the cache reflects
	clients  map[string][]catalog.Assignment // cached assignments by client

	workspaces sync.Pool
}

// maxCachedClients is the maximum number of clients whose assignments are cached.
const maxCachedClients = 100_000

// New returns a resolver. It watches the catalog for changes until Close is called.
func New(source Source) (*Resolver, error) {
	r := &Resolver{source: source, clients: make(map[string][]catalog.Assignment), workspaces: sync.Pool{New: newWorkspace}}
	r.index.Store(&index{})
	r.lookups.Store(&lookups{})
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

// Close stops watching the catalog.
func (r *Resolver) Close() { r.stop() }

// refresh updates the index and the cache to the newest revision.
func (r *Resolver) refresh() error {
	r.refreshMu.Lock()
	defer r.refreshMu.Unlock()

	view := r.source.CatalogView()
	defer view.Close()

	restore, err := fsm.ReadRestore(view)
	if err != nil {
		return err
	}

	if restore.IsFenced(limits.TypeID) {
		r.restoring.Store(true)
	} else {
		defer r.restoring.Store(false) // deferred until the index has the restored policies
	}

	reader := catalog.View(view)
	changes, revision, err := catalog.Changes(reader, r.revision)

	// If the catalog no longer has all changes since our revision, everything must be reloaded.
	reloadAll := catalog.IsBehind(err)
	if err != nil && !reloadAll {
		return err
	}

	assigned, err := catalog.AnyAssigned(reader)
	if err != nil {
		return err
	}

	r.hasAssignments.Store(assigned)

	// Invalidate the cached assignments that changed. The index needs rebuilding only if a policy, an assignment to
	// every client or the feature level changed.
	rebuild := reloadAll
	if r.level < fsm.Level {
		t, found, err := catalog.ReadTopology(reader, nil)
		if err != nil {
			return err
		}
		if found && t.Level() > r.level {
			r.level = t.Level()
			rebuild = true
		}
	}

	r.mu.Lock()
	if reloadAll {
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

	if !reloadAll && len(changes) == 0 {
		return nil
	}
	return r.refreshValues(reader, changes, reloadAll)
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

	r.index.Store(compile(policies, everyone, r.level))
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

	// If a refresh ran in the meantime, the list may be stale and must not be cached.
	if r.revision == revision {
		if len(r.clients) >= maxCachedClients {
			clear(r.clients) // evict everything: this is rare, and entries are cheap to reload
		}
		r.clients[strings.Clone(client)] = list // cloned, so that the key does not pin the whole request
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

// offer adds c to the candidates and keeps only those that rank highest in their class (see rule.class): by priority, then by how
// specific the resource is.
func offer(list []candidate, c candidate) []candidate {
	for i := range list {
		other := &list[i]
		if other.rule.class != c.rule.class {
			continue
		}

		switch rank := cmp.Or(cmp.Compare(c.priority, other.priority), cmp.Compare(c.rule.specificity, other.rule.specificity)); {
		case rank < 0:
			return list
		case rank > 0:
			list = slices.DeleteFunc(list, func(o candidate) bool { return o.rule.class == c.rule.class })
			return append(list, c)
		}
	}

	return append(list, c)
}

// choose selects the policies to apply from the candidates, which within a class all have the same rank. If the client is
// assigned to a policy that is not also assigned to every client, only its own assignments apply in that class. Otherwise
// all candidates do. The order of the result is the same on every node, because it determines the order in which shards
// are contacted.
func choose(list []candidate, clock *lazyClock) []candidate {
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

		sameClass := rest[:n]
		rest = rest[n:]

		replaced := slices.ContainsFunc(sameClass, func(c candidate) bool { return c.own && !c.rule.forEveryone(clock) })
		for _, c := range sameClass {
			if c.own || !replaced {
				kept = append(kept, c)
			}
		}
	}

	return kept
}

// forEveryone reports whether the policy is assigned to every client now.
func (r *rule) forEveryone(c *lazyClock) bool { return r.everyone != nil && effective(r.everyone, c) }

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

// lazyClock is the time at which a request is resolved. It is read at most once, so that all policies see the same time. The clock
// is read lazily, because most policies and assignments do not depend on it.
type lazyClock struct {
	read  func() fsm.Time
	valid bool
	time  fsm.Time
}

func (c *lazyClock) now() fsm.Time {
	if !c.valid {
		c.time = c.read()
		c.valid = true
	}
	return c.time
}

// Resolve appends the limits that currently apply to req to matches, and returns the extended slice. It calls now at most
// once. It fails with fsm.Restoring during a restore, and with fsm.NotFound or fsm.Invalid if req.Policies includes a policy that does
// not exist or cannot apply.
func (r *Resolver) Resolve(matches []Match, req *Request, now func() fsm.Time) ([]Match, error) {
	if r.restoring.Load() {
		return nil, fsm.Errorf(fsm.Restoring, "rate limits are being restored from a backup: try again when the restore has finished")
	}

	idx := r.index.Load()
	clock := &lazyClock{read: now}
	own, err := r.ownAssignments(idx, req, clock)
	if err != nil {
		return nil, err
	}

	presentFields := req.dims()
	w := r.workspaces.Get().(*workspace)
	defer r.workspaces.Put(w)

	if len(req.Policies) > 0 {
		return idx.appendListedPolicies(matches, req, w, own, presentFields, clock)
	}
	if len(own) == 0 && len(idx.all) == 0 && len(idx.exact) == 0 && len(idx.prefixes) == 0 {
		return matches, nil
	}

	// Collect the highest-ranking candidates: first the client's own assignments, then the policies for every client.
	list := w.candidates[:0]
	for i := range own {
		a := &own[i]
		rule := idx.byNumber[a.Policy]
		if rule != nil && rule.applies(req, presentFields) && rule.ownAssignment(own, clock) == a {
			list = offer(list, candidate{rule, a, a.EffectivePriority(rule.policy), true})
		}
	}

	list = offerHighestPriority(list, idx.all, req, own, presentFields, clock)
	if req.Resource != "" {
		list = offerHighestPriority(list, idx.exact[req.Resource], req, own, presentFields, clock)
		for _, n := range idx.lengths {
			if n <= len(req.Resource) {
				list = offerHighestPriority(list, idx.prefixes[req.Resource[:n]], req, own, presentFields, clock)
			}
		}
	}

	w.candidates = list
	subject := req.subject()
	for _, c := range choose(list, clock) {
		if !c.assignment.Unlimited {
			matches = append(matches, c.rule.match(req, w, subject, c.assignment, clock))
		}
	}

	// An assignment that blocks this particular client applies regardless of rank. Otherwise a higher-ranking policy of the same
	// scope would unblock the client.
	for i := range own {
		a := &own[i]
		rule := idx.byNumber[a.Policy]
		if !a.Blocked || rule == nil || !rule.applies(req, presentFields) || rule.ownAssignment(own, clock) != a {
			continue
		}
		if !slices.ContainsFunc(matches, func(m Match) bool { return m.Policy == rule.policy }) {
			matches = append(matches, rule.match(req, w, subject, a, clock))
		}
	}

	clear(w.candidates) // so that the pooled workspace does not pin an old index
	return matches, nil
}

// AppendBlocks appends the policies that would block the request if it listed no policies, so that it cannot evade a block by listing
// others in req.Policies. It does nothing if req.Policies is empty, because Resolve then includes the blocks.
func (r *Resolver) AppendBlocks(matches []Match, req Request, now func() fsm.Time) ([]Match, error) {
	if len(req.Policies) == 0 {
		return matches, nil
	}
	if !r.hasAssignments.Load() && !r.index.Load().blocksEveryone {
		return matches, nil
	}

	req.Policies = nil
	others, err := r.Resolve(nil, &req, now)
	for _, m := range others {
		named := slices.ContainsFunc(matches, func(n Match) bool { return n.Policy.Number == m.Policy.Number })
		if m.Blocked && !m.Limit.Shadow && !named {
			matches = append(matches, m)
		}
	}
	return matches, err
}

// offerHighestPriority passes to offer the applicable entries of list that have the highest priority in their class. It offers only
// the oldest limits.MaxLimits+1 entries per class, because a check enforces at most MaxLimits. It skips policies to which the
// client has its own assignment, which replaces the assignment to every client.
func offerHighestPriority(found []candidate, list []everyoneRule, req *Request, own []catalog.Assignment, presentFields int, clock *lazyClock) []candidate {
	class := -1
	priority := int32(0)
	n := 0
	for i := range list {
		e := &list[i]
		classDone := e.class == class && (e.priority < priority || n > limits.MaxLimits)
		if classDone {
			continue
		}
		if !e.applies(req, presentFields) || !effective(&e.assignment, clock) || e.ownAssignment(own, clock) != nil {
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

// appendListedPolicies appends the limits of the policies listed in req.Policies.
func (idx *index) appendListedPolicies(matches []Match, req *Request, w *workspace, own []catalog.Assignment, presentFields int, clock *lazyClock) ([]Match, error) {
	if len(req.Policies) > limits.MaxLimits {
		return nil, fsm.Errorf(fsm.Invalid, "the request names more than %d policies", limits.MaxLimits)
	}

	seen := make(map[uint32]bool)
	for _, name := range req.Policies {
		rule := idx.byName[name]
		if n, ok := catalog.ParsePolicyID(name); ok && idx.byNumber[n] != nil {
			rule = idx.byNumber[n]
		}
		if rule == nil {
			return nil, fsm.Errorf(fsm.NotFound, "no policy %q", name)
		}
		if rule.scope&^presentFields != 0 {
			return nil, fsm.Errorf(fsm.Invalid, "policy %s counts by %s, which the request does not have", name, rule.policy.Scope)
		}
		if seen[rule.policy.Number] || !rule.policy.Active {
			continue
		}

		seen[rule.policy.Number] = true
		if a := rule.assignmentOf(own, clock); a == nil || !a.Unlimited {
			matches = append(matches, rule.match(req, w, req.subject(), a, clock))
		}
	}

	return matches, nil
}

// ownAssignment returns the client's own assignment to the policy, or nil. own has all assignments of the client.
func (r *rule) ownAssignment(own []catalog.Assignment, clock *lazyClock) *catalog.Assignment {
	for i := range own {
		if a := &own[i]; a.Policy == r.policy.Number && effective(a, clock) {
			return a
		}
	}
	return nil
}

// assignmentOf returns the assignment by which the policy applies to a client, or nil. own has all assignments of the
// client.
func (r *rule) assignmentOf(own []catalog.Assignment, clock *lazyClock) *catalog.Assignment {
	if a := r.ownAssignment(own, clock); a != nil {
		return a
	}
	if r.forEveryone(clock) {
		return r.everyone
	}
	return nil
}

// effective reports whether the current time is within the assignment's effective_from and effective_to.
func effective(a *catalog.Assignment, clock *lazyClock) bool {
	if a.From == 0 && a.To == 0 {
		return true
	}
	return clock.now() >= a.From && (a.To == 0 || clock.now() < a.To)
}

// Policy returns the policy with the given number, or nil.
func (r *Resolver) Policy(number uint32) *catalog.Policy {
	if rule := r.index.Load().byNumber[number]; rule != nil {
		return rule.policy
	}
	return nil
}

// PolicyByName returns the policy with the given name, or nil.
func (r *Resolver) PolicyByName(name string) *catalog.Policy {
	if rule := r.index.Load().byName[name]; rule != nil {
		return rule.policy
	}
	return nil
}

package limits

import (
	"cmp"
	"context"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// rival is a policy as it will be after a request. Its stored assignments count even if the request replaces them, because
// a request can fail partway.
type rival struct {
	catalog.Policy
	added      []catalog.Assignment
	allClients bool // the change also affects clients that the request does not name
}

// displaced returns the protected policies that a changed policy outranks for some client, or may crowd out.
func (d *description) displaced(ctx context.Context, protected func(string) bool) (names []string, _ error) {
	all, err := catalog.AllPolicies(d.view)
	s := assignmentSearch{view: d.view, err: err}
	for i := range all {
		p := &all[i]
		if !protected(p.Name) {
			continue
		}

		if d.crowds(&s, all, p) {
			names = append(names, p.Name)
			continue
		}

		for _, r := range d.rivals {
			if r.Number != p.Number && r.Active && policy.Compete(&r.Policy, p) && s.outranks(ctx, r, p) {
				names = append(names, p.Name)
				break
			}
		}
	}

	return names, s.err
}

// crowds reports whether, with the changed policy, so many policies apply to every client that p could be dropped from a
// check; see selectEnforced.
func (d *description) crowds(s *assignmentSearch, stored []catalog.Policy, p *catalog.Policy) bool {
	everyone, err := catalog.AssignmentsOf(d.view, catalog.Everyone)
	s.err = cmp.Or(s.err, err)

	forAll := make(map[uint32]bool)
	for _, a := range everyone {
		forAll[a.Policy] = true
	}

	beside := func(q *catalog.Policy) bool {
		return q.Number != p.Number && q.Active && !q.Shadow && policy.Overlap(q, p)
	}

	changed := 0
	unchanged := 0

	for _, r := range d.rivals {
		added := slices.ContainsFunc(r.added, func(a catalog.Assignment) bool { return a.Client == catalog.Everyone })
		if r.allClients && (added || forAll[r.Number]) && beside(&r.Policy) {
			changed++
		}
	}

	for i := range stored {
		q := &stored[i]
		if r := d.rivals[q.Name]; (r == nil || !r.allClients) && forAll[q.Number] && beside(q) {
			unchanged++
		}
	}
	return changed > 0 && changed+unchanged >= limits.MaxLimits
}

// assignmentSearch finds assignments, and keeps the first error.
type assignmentSearch struct {
	view kv.Reader
	err  error
}

func (s *assignmentSearch) outranks(ctx context.Context, r *rival, p *catalog.Policy) bool {
	everyone := s.of(p, catalog.Everyone)
	tried := make(map[int32]bool) // priorities that lose against all assignments of p
	wins := func(a catalog.Assignment) bool {
		loses := func(b catalog.Assignment) bool { return policy.Outranks(&r.Policy, &a, p, &b) }
		if a.Client == catalog.Everyone {
			return s.contains(ctx, p, loses)
		}

		if priority := a.EffectivePriority(&r.Policy); policy.NamesOverlap(p) && !tried[priority] {
			tried[priority] = true
			return s.contains(ctx, p, loses)
		}
		return slices.ContainsFunc(append(s.of(p, a.Client), everyone...), loses)
	}

	if r.allClients {
		return slices.ContainsFunc(r.added, wins) || s.contains(ctx, &r.Policy, wins)
	}

	// A client whose assignment ends falls back to the assignment to every client.
	return slices.ContainsFunc(append(s.of(&r.Policy, catalog.Everyone), r.added...), wins)
}

// of returns the assignment of a client to a policy, if there is one.
func (s *assignmentSearch) of(p *catalog.Policy, client string) []catalog.Assignment {
	list, err := catalog.AssignmentsOf(s.view, client)
	s.err = cmp.Or(s.err, err)
	return slices.DeleteFunc(list, func(a catalog.Assignment) bool { return a.Policy != p.Number })
}

// contains reports whether f is true for an assignment of a policy.
func (s *assignmentSearch) contains(ctx context.Context, p *catalog.Policy, f func(catalog.Assignment) bool) bool {
	for after := ""; ; {
		clients, more, err := catalog.ClientsOf(s.view, p.Number, after, catalog.MaxPage)
		for _, after = range clients {
			if slices.ContainsFunc(s.of(p, after), f) {
				return true
			}
		}

		if s.err = cmp.Or(s.err, err, ctx.Err()); s.err != nil || !more {
			return false
		}
	}
}

// checkCrowdingOfUpdate is like checkCrowding, for an update that activates or re-ranks a policy assigned to every client.
func (s *policies) checkCrowdingOfUpdate(old, p *catalog.Policy) error {
	if old.Active && old.Rank() == p.Rank() {
		return nil
	}

	view := s.node.CatalogView()
	defer view.Close()

	search := assignmentSearch{view: catalog.View(view)}
	for _, a := range search.of(p, catalog.Everyone) {
		changed := &catalog.Assign{Clients: []string{a.Client}, Priority: new(a.EffectivePriority(p)), Unlimited: a.Unlimited, Blocked: a.Blocked}
		if err := s.checkCrowding(p, changed); err != nil {
			return err
		}
	}
	return search.err
}

// checkCrowding rejects an assignment after which more than limits.MaxLimits limits would apply to a check. It is best
// effort, because it cannot try every client and resource; selectEnforced handles the cases that it misses.
func (s *policies) checkCrowding(p *catalog.Policy, a *catalog.Assign) error {
	if a.Unlimited || !p.Active {
		return nil
	}

	priority := *cmp.Or(a.Priority, &p.Priority)
	now := func() fsm.Time { return s.node.Now(serve.CatalogGroup) }
	for _, client := range a.Clients {
		// A check with all fields is the one to which most limits apply.
		q := policy.Request{Client: client, APIKey: "key", IP: "192.0.2.1", Region: "region", Resource: cmp.Or(p.Resource, "resource")}
		matches, err := s.resolver.Resolve(nil, &q, now)
		if err != nil {
			return err
		}

		replaces := func(m policy.Match) bool {
			otherRank := m.Policy.Priority != priority || m.Policy.Resource != p.Resource
			return m.Policy.Number == p.Number || (policy.Compete(m.Policy, p) && otherRank)
		}
		if len(matches) >= limits.MaxLimits && !slices.ContainsFunc(matches, replaces) && !a.Blocked {
			return fsm.Errorf(fsm.Conflict, "%d limits apply to checks of %.64q already, which is the maximum: unassign a policy, or give this one another priority",
				limits.MaxLimits, client)
		}
	}

	return nil
}

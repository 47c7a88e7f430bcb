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

// changedPolicy is a policy that a request changes, in its state after the request. It may displace a policy that is protected by
// an approval rule, that is, stop that policy from applying to some client. Its existing assignments are considered even if the
// request replaces them, because a request can fail partway.
type changedPolicy struct {
	catalog.Policy
	added      []catalog.Assignment // assignments that the request makes
	allClients bool                 // the change also affects clients that are not listed in the request
}

// displaced returns the names of the protected policies that might no longer apply after the change: either a changed policy
// outranks them for some client, or more limits would apply to a check than can be enforced.
func (d *planBuilder) displaced(ctx context.Context, protected func(string) bool) (names []string, _ error) {
	all, err := catalog.AllPolicies(d.view)
	s := assignmentSearch{view: d.view, err: err}
	for i := range all {
		p := &all[i]
		if !protected(p.Name) {
			continue
		}

		if d.crowdsOut(&s, all, p) {
			names = append(names, p.Name)
			continue
		}

		for _, r := range d.changed {
			if r.Number != p.Number && r.Active && policy.Compete(&r.Policy, p) && s.outranks(ctx, r, p) {
				names = append(names, p.Name)
				break
			}
		}
	}

	return names, s.err
}

// crowdsOut reports whether, after the change, so many policies apply to every client that p could be dropped from a check; see
// selectEnforced.
func (d *planBuilder) crowdsOut(s *assignmentSearch, stored []catalog.Policy, p *catalog.Policy) bool {
	everyone, err := catalog.AssignmentsOf(d.view, catalog.Everyone)
	s.err = cmp.Or(s.err, err)

	forAll := make(map[uint32]bool)
	for _, a := range everyone {
		forAll[a.Policy] = true
	}

	appliesAlongside := func(other *catalog.Policy) bool {
		return other.Number != p.Number && other.Active && !other.Shadow && policy.Overlap(other, p)
	}

	changed := 0
	unchanged := 0

	for _, r := range d.changed {
		added := slices.ContainsFunc(r.added, func(a catalog.Assignment) bool { return a.Client == catalog.Everyone })
		if r.allClients && (added || forAll[r.Number]) && appliesAlongside(&r.Policy) {
			changed++
		}
	}

	for i := range stored {
		other := &stored[i]
		if r := d.changed[other.Name]; (r == nil || !r.allClients) && forAll[other.Number] && appliesAlongside(other) {
			unchanged++
		}
	}
	return changed > 0 && changed+unchanged >= limits.MaxLimits
}

// assignmentSearch looks up assignments in a view of the catalog. Its methods record the first error in err instead of
// returning it.
type assignmentSearch struct {
	view kv.Reader
	err  error
}

// outranks reports whether r outranks p for any client that the change affects.
func (s *assignmentSearch) outranks(ctx context.Context, r *changedPolicy, p *catalog.Policy) bool {
	everyone := s.assignmentOf(p, catalog.Everyone)
	tried := make(map[int32]bool) // priorities that were already compared with all assignments of p
	outranksAny := func(a catalog.Assignment) bool {
		isOutranked := func(b catalog.Assignment) bool { return policy.Outranks(&r.Policy, &a, p, &b) }
		if a.Client == catalog.Everyone {
			return s.anyAssignment(ctx, p, isOutranked)
		}

		if priority := a.EffectivePriority(&r.Policy); policy.NamesOverlap(p) && !tried[priority] {
			tried[priority] = true
			return s.anyAssignment(ctx, p, isOutranked)
		}
		return slices.ContainsFunc(append(s.assignmentOf(p, a.Client), everyone...), isOutranked)
	}

	if r.allClients {
		return slices.ContainsFunc(r.added, outranksAny) || s.anyAssignment(ctx, &r.Policy, outranksAny)
	}

	// Also compare r's assignment to "*", because a client falls back to it when its own assignment is removed or expires.
	return slices.ContainsFunc(append(s.assignmentOf(&r.Policy, catalog.Everyone), r.added...), outranksAny)
}

// assignmentOf returns the assignment of a client to a policy, if there is one.
func (s *assignmentSearch) assignmentOf(p *catalog.Policy, client string) []catalog.Assignment {
	list, err := catalog.AssignmentsOf(s.view, client)
	s.err = cmp.Or(s.err, err)
	return slices.DeleteFunc(list, func(a catalog.Assignment) bool { return a.Policy != p.Number })
}

// anyAssignment reports whether f is true for any assignment of p.
func (s *assignmentSearch) anyAssignment(ctx context.Context, p *catalog.Policy, f func(catalog.Assignment) bool) bool {
	for after := ""; ; {
		clients, more, err := catalog.ClientsOf(s.view, p.Number, after, catalog.MaxPage)
		for _, after = range clients {
			if slices.ContainsFunc(s.assignmentOf(p, after), f) {
				return true
			}
		}

		if s.err = cmp.Or(s.err, err, ctx.Err()); s.err != nil || !more {
			return false
		}
	}
}

// checkCrowdingOfUpdate rejects an update after which more than limits.MaxLimits limits would apply to a check. It only
// considers updates that activate a policy assigned to every client ("*"), or change such a policy's rank (see catalog.Rank).
func (s *policies) checkCrowdingOfUpdate(old, p *catalog.Policy) error {
	if old.Active && old.Rank() == p.Rank() {
		return nil
	}

	view := s.node.CatalogView()
	defer view.Close()

	search := assignmentSearch{view: catalog.View(view)}
	for _, a := range search.assignmentOf(p, catalog.Everyone) {
		changed := &catalog.Assign{Clients: []string{a.Client}, Priority: new(a.EffectivePriority(p)), Unlimited: a.Unlimited, Blocked: a.Blocked}
		if err := s.checkCrowding(p, changed, changed.Clients); err != nil {
			return err
		}
	}
	return search.err
}

// checkCrowding rejects an assignment after which more than limits.MaxLimits limits would apply to a check. It is best
// effort, because it cannot try every client and resource; selectEnforced handles the cases that it misses. values has
// the value that a check sends for each of a.Clients, which for an API key is not the stored name.
func (s *policies) checkCrowding(p *catalog.Policy, a *catalog.Assign, values []string) error {
	if a.Unlimited || !p.Active {
		return nil
	}

	priority := *cmp.Or(a.Priority, &p.Priority)
	now := func() fsm.Time { return s.node.Now(serve.CatalogGroup) }
	for i, client := range a.Clients {
		// A check that sets every field matches the most limits.
		probe := policy.Request{Client: client, APIKey: "key", IP: "192.0.2.1", Region: "region", Resource: cmp.Or(p.Resource, "resource")}
		switch a.Field {
		case policy.FieldAPIKey:
			probe.APIKey = values[i]
		case "region":
			probe.Region = values[i]
		case "resource":
			probe.Resource = cmp.Or(p.Resource, values[i])
		}

		matches, err := s.resolver.Resolve(nil, &probe, now)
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

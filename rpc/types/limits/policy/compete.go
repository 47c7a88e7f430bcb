package policy

import (
	"cmp"
	"strings"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Compete reports whether one of two policies can override the other: they have the same class (scope and shadow mode) and a
// resource in common.
func Compete(p, q *catalog.Policy) bool {
	return p.Scope == q.Scope && p.Shadow == q.Shadow && Overlap(p, q)
}

// Overlap reports whether two policies have a resource in common.
func Overlap(p, q *catalog.Policy) bool {
	return includes(p.Resource, q.Resource) || includes(q.Resource, p.Resource)
}

// includes reports whether the resource pattern matches everything that other matches.
func includes(resource, other string) bool {
	prefix, wild := strings.CutSuffix(resource, "*")
	return resource == "" || resource == other || (wild && strings.HasPrefix(other, prefix))
}

// Outranks reports whether policy p under assignment a can, at some time, prevent the competing policy q from applying
// under assignment b. It must stay consistent with offer and choose.
func Outranks(p *catalog.Policy, a *catalog.Assignment, q *catalog.Policy, b *catalog.Assignment) bool {
	return cmp.Or(
		cmp.Compare(a.EffectivePriority(p), b.EffectivePriority(q)),
		cmp.Compare(specificity(p.Resource), specificity(q.Resource)),
		compareBool(a.Client != catalog.Everyone, b.Client != catalog.Everyone),
	) > 0
}

// NamesOverlap reports whether two assignments of p with different names, such as an IP address and a network that contains it, can
// apply to the same request.
func NamesOverlap(p *catalog.Policy) bool { return !CountsByClient(p) || CountsByIP(p) }

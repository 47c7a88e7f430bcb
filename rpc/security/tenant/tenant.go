// Package tenant helps data types serve tenants: clients whose grants cover only some of the resource names in an area, such as shop/*.
package tenant

import (
	"context"
	"slices"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Names is the set of names in an area for which a client has a given role. The zero value is the empty set.
type Names struct {
	caller *access.Principal
	role   access.Role
	area   access.Area
}

// Of returns the names in area for which p has role.
func Of(p *access.Principal, role access.Role, area access.Area) Names { return Names{p, role, area} }

// From returns the names in area for which the principal in ctx has role.
func From(ctx context.Context, role access.Role, area access.Area) Names {
	return Of(access.From(ctx), role, area)
}

// All reports whether n is the whole area.
func (n Names) All() bool { return n.Covers("") }

// Covers reports whether n contains all names that begin with prefix.
func (n Names) Covers(prefix string) bool { return n.caller.MayAll(n.role, n.area, prefix) }

// Has reports whether n contains name.
func (n Names) Has(name string) bool { return n.caller.May(n.role, n.area, name) }

// Owns reports whether data stored under name counts against the client's fair share of a Cap. This includes the names of the
// tenant that created the client's key. Otherwise a tenant could multiply its share by creating a key for each part of its
// namespace.
func (n Names) Owns(name string) bool {
	return n.Has(name) || (n.caller != nil && n.caller.FounderGrants.May(n.role, n.area, name))
}

// Allow returns a permission error unless n contains name. The name "*" is allowed only if n is the whole area.
func (n Names) Allow(name string) error {
	if n.Has(name) {
		return nil
	}
	return serve.Deny(n.caller, n.role, n.area, name)
}

// Patterns returns n as a list of patterns for package fsm/security/pattern. The list is nil only if n is the whole area.
func (n Names) Patterns() (patterns []string) {
	if n.All() {
		return nil
	}
	if !n.caller.MaySome(n.role, n.area) {
		return []string{"\x00"} // matches nothing, because names contain no NUL
	}

	for _, g := range n.caller.Grants {
		if g.Role.Includes(n.role) && (g.Area == n.area || g.Area == access.Everything) && !slices.Contains(patterns, g.Pattern) {
			patterns = append(patterns, g.Pattern)
		}
	}
	return patterns
}

// NonEmpty returns the non-empty names, so that serve.OnAll authorizes only the optional fields that a request sets.
func NonEmpty(names ...string) []string {
	return slices.DeleteFunc(names, func(name string) bool { return name == "" })
}

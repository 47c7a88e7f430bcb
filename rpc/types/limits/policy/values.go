package policy

import (
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file handles assignments to values other than clients. The name in an assignment is usually a client ID, but if the policy
// does not count by client, the name can also be a value that the policy counts by: an API key, a region or a resource. In a policy
// that counts by ip, a name that is an address or a network matches the request's IP address, never its client ID.

// CanonicalName returns the canonical name under which a policy stores an address or a network. Other names are unchanged.
func CanonicalName(p *catalog.Policy, name string) string {
	switch network, ok := check.ParseNetwork(name); {
	case !ok || !CountsByIP(p):
		return name
	case network.IsSingleIP():
		return network.Addr().String()
	default:
		return network.String()
	}
}

// CountsByIP reports whether the scope of a policy includes ip.
func CountsByIP(p *catalog.Policy) bool { return strings.Contains("+"+p.Scope+"+", "+ip+") }

// networks indexes the assignment names that are IP addresses or networks, for longest-prefix matching. It may contain names
// that are only assigned to policies that do not count by ip.
type networks struct {
	mu      sync.RWMutex
	names   map[netip.Prefix][]string // a network can be written in several ways
	lengths []int                     // distinct prefix lengths in names, ascending
	scanned map[uint32]bool           // policies whose existing assignments were loaded; only refresh uses it
}

// set adds name to the index if isAssigned returns true, and removes it otherwise. It ignores names that are not networks.
func (n *networks) set(name string, isAssigned func() bool) {
	network, ok := check.ParseNetwork(name)
	if !ok {
		return
	}

	add := isAssigned()
	n.mu.Lock()
	defer n.mu.Unlock()

	names := slices.DeleteFunc(n.names[network], func(other string) bool { return other == name })
	if add {
		names = append(names, name)
		slices.Sort(names)
	}

	if n.names[network] = names; len(names) == 0 {
		delete(n.names, network)
	}
	if i, found := slices.BinarySearch(n.lengths, network.Bits()); !found {
		n.lengths = slices.Insert(n.lengths, i, network.Bits())
	}
}

// scan loads the existing assignments of a policy into the index, once. Later assignments arrive as catalog changes.
func (n *networks) scan(r kv.Reader, policy uint32) error {
	for after := ""; !n.scanned[policy]; {
		names, more, err := catalog.ClientsOf(r, policy, after, catalog.MaxPage)
		if err != nil {
			return err
		}

		for _, after = range names {
			n.set(after, func() bool { return true })
		}
		n.scanned[policy] = !more
	}
	return nil
}

// containing returns the names of the networks that contain an address, the smallest network first.
func (n *networks) containing(ip string) (names []string) {
	a, _ := netip.ParseAddr(ip) // no network contains an invalid address
	n.mu.RLock()
	defer n.mu.RUnlock()

	for _, bits := range slices.Backward(n.lengths) {
		if network, err := a.Prefix(bits); err == nil {
			names = append(names, n.names[network]...)
		}
	}
	return names
}

// valueFields returns the bit set of the request fields, other than the client, that the names in the policy's assignments can match.
func (r *rule) valueFields() int {
	if r.scope&dimClient != 0 {
		return r.scope & dimIP
	}
	return r.scope
}

// refreshValues updates the lookup structures for assignments to values other than clients.
func (r *Resolver) refreshValues(reader kv.Reader, changes []catalog.Change, all bool) error {
	if all {
		clear(r.networks.scanned)
	}

	for _, c := range changes {
		r.networks.set(c.Client, func() bool {
			list, err := catalog.AssignmentsOf(reader, c.Client)
			return len(list) > 0 || err != nil
		})
	}

	fields := 0
	for _, rule := range r.index.Load().byValue {
		if rule.scope&dimIP != 0 {
			if err := r.networks.scan(reader, rule.policy.Number); err != nil {
				return err
			}
		}

		if rule.valueFields()&^fields == 0 {
			continue
		}

		// At most one name is catalog.Everyone, so two are enough to tell whether there is any other.
		names, _, err := catalog.ClientsOf(reader, rule.policy.Number, "", 2)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(names, func(name string) bool { return name != catalog.Everyone }) {
			fields |= rule.valueFields()
		}
	}

	r.valueFields.Store(int32(fields))
	return nil
}

// ownAssignments returns the assignments that match the request's client or one of its other fields, in order of precedence: blocks
// first, then in the order of the request's fields. For each policy, the first effective assignment wins.
func (r *Resolver) ownAssignments(idx *index, req *Request, clock *lazyClock) (own []catalog.Assignment, err error) {
	if !r.hasAssignments.Load() {
		return nil, nil
	}

	if req.Client != "" {
		if own, err = r.assignments(req.Client); err != nil {
			return nil, err
		}
	}

	fields := int(r.valueFields.Load())
	if fields == 0 {
		return own, nil
	}

	own = slices.DeleteFunc(slices.Clone(own), func(a catalog.Assignment) bool { return !idx.matchesField(&a, dimClient) })
	for i, value := range req.values() {
		if fields&(1<<i) == 0 || value == "" || value == catalog.Everyone {
			continue
		}

		names := []string{value}
		if 1<<i == dimIP {
			names = r.networks.containing(value)
		}

		found, err := r.firstOf(idx, names, 1<<i, clock)
		if err != nil {
			return nil, err
		}
		own = append(own, found...)
	}

	slices.SortStableFunc(own, func(a, b catalog.Assignment) int { return compareBool(b.Blocked, a.Blocked) })
	return own, nil
}

// firstOf looks up the assignments of each name in order, as values of the given request field, and returns the first
// effective assignment for each policy.
func (r *Resolver) firstOf(idx *index, names []string, field int, clock *lazyClock) (found []catalog.Assignment, _ error) {
	for _, name := range names {
		list, err := r.assignments(name)
		if err != nil {
			return nil, err
		}

		for i := range list {
			if a := &list[i]; idx.matchesField(a, field) && effective(a, clock) && idx.byNumber[a.Policy].ownAssignment(found, clock) == nil {
				found = append(found, *a)
			}
		}
	}
	return found, nil
}

// matchesField reports whether the name in assignment a may be matched against the given request field.
func (idx *index) matchesField(a *catalog.Assignment, field int) bool {
	rule := idx.byNumber[a.Policy]
	if rule == nil {
		return false
	}

	if rule.scope&dimIP != 0 {
		if _, isNetwork := check.ParseNetwork(a.Client); isNetwork {
			return field == dimIP
		}
	}
	return field == dimClient || rule.valueFields()&field != 0
}

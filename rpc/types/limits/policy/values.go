package policy

import (
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// An assignment names a client. If its policy counts by something else, it can also name such a value: an API key, a region
// or a resource. In a policy that counts by ip, an address or a network stands for the ip of a request, and never for its client.

// Network returns the addresses that the name in an assignment stands for, if it is an address or a network.
func Network(name string) (netip.Prefix, bool) {
	text, _, hasLength := strings.Cut(name, "/")
	a, err := netip.ParseAddr(text)
	if err != nil {
		return netip.Prefix{}, false
	}

	if !hasLength {
		a = a.Unmap().WithZone("")
		return netip.PrefixFrom(a, a.BitLen()), true
	}

	n, err := netip.ParsePrefix(name)
	const mappedBits = 96
	if a.Is4In6() && n.Bits() >= mappedBits {
		n = netip.PrefixFrom(a.Unmap(), n.Bits()-mappedBits)
	}
	return n.Masked(), err == nil
}

// Spelling returns the canonical name under which a policy stores an address or a network. Other names are unchanged.
func Spelling(p *catalog.Policy, name string) string {
	switch network, ok := Network(name); {
	case !ok || !CountsAddresses(p):
		return name
	case network.IsSingleIP():
		return network.Addr().String()
	default:
		return network.String()
	}
}

// CountsAddresses reports whether the scope of a policy has the ip.
func CountsAddresses(p *catalog.Policy) bool { return strings.Contains("+"+p.Scope+"+", "+ip+") }

// networks has the names of assignments that are addresses or networks. It may have some that no policy uses as such.
type networks struct {
	mu      sync.RWMutex
	names   map[netip.Prefix][]string // a network has several spellings
	lengths []int                     // of the keys of names, ascending
	scanned map[uint32]bool           // policies whose earlier assignments were read; only for refresh
}

// set adds or removes a name, if it is a network.
func (n *networks) set(name string, assigned func() bool) {
	network, ok := Network(name)
	if !ok {
		return
	}

	add := assigned()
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

// scan adds the names of a policy, unless it has done so before. Later ones come as changes of the catalog.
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

// valueFields returns the fields of a request, other than the client, by which assignments of the policy are found.
func (r *rule) valueFields() int {
	if r.scope&dimClient != 0 {
		return r.scope & dimIP
	}
	return r.scope
}

// followValues updates the lookup structures for assignments to values other than clients.
func (r *Resolver) followValues(reader kv.Reader, changes []catalog.Change, all bool) error {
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

// own returns the assignments that name a value of the request. For each policy, the first effective one wins: a block, or
// else the assignment for the request's first field.
func (r *Resolver) own(x *index, q *Request, at *lazyClock) (own []catalog.Assignment, err error) {
	if !r.assigned.Load() {
		return nil, nil
	}

	if q.Client != "" {
		if own, err = r.assignments(q.Client); err != nil {
			return nil, err
		}
	}

	fields := int(r.valueFields.Load())
	if fields == 0 {
		return own, nil
	}

	own = slices.DeleteFunc(slices.Clone(own), func(a catalog.Assignment) bool { return !x.names(&a, dimClient) })
	for i, value := range q.values() {
		if fields&(1<<i) == 0 || value == "" || value == catalog.Everyone {
			continue
		}

		names := []string{value}
		if 1<<i == dimIP {
			names = r.networks.containing(value)
		}

		found, err := r.firstOf(x, names, 1<<i, at)
		if err != nil {
			return nil, err
		}
		own = append(own, found...)
	}

	slices.SortStableFunc(own, func(a, b catalog.Assignment) int { return compareBool(b.Blocked, a.Blocked) })
	return own, nil
}

// firstOf returns for each policy the first effective assignment of one of the names for a field.
func (r *Resolver) firstOf(x *index, names []string, field int, at *lazyClock) (found []catalog.Assignment, _ error) {
	for _, name := range names {
		list, err := r.assignments(name)
		if err != nil {
			return nil, err
		}

		for i := range list {
			if a := &list[i]; x.names(a, field) && effective(a, at) && x.byNumber[a.Policy].ownOf(found, at) == nil {
				found = append(found, *a)
			}
		}
	}
	return found, nil
}

// names reports whether an assignment can stand for a field of a request.
func (x *index) names(a *catalog.Assignment, field int) bool {
	rule := x.byNumber[a.Policy]
	if rule == nil {
		return false
	}

	if rule.scope&dimIP != 0 {
		if _, isNetwork := Network(a.Client); isNetwork {
			return field == dimIP
		}
	}
	return field == dimClient || rule.valueFields()&field != 0
}

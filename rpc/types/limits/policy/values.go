package policy

import (
	"cmp"
	"math/bits"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file finds the assignments that match a request. Each assignment has a name and the request field that the name is compared
// with; see field.go.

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

	for _, length := range slices.Backward(n.lengths) {
		if network, err := a.Prefix(length); err == nil {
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

// lookups says under which names the assignments of a request must be looked up, apart from its client ID.
type lookups struct {
	plain  int // bit set of the request fields that are looked up by their value
	hashed int // bit set of the request fields that are looked up by the hash of their value
}

// refreshValues updates the lookup structures for assignments to values other than clients.
func (r *Resolver) refreshValues(reader kv.Reader, changes []catalog.Change, all bool) (err error) {
	if all {
		clear(r.networks.scanned)
		if r.hasHashOfUnknownField, err = catalog.AnyHashOfUnknownField(reader); err != nil {
			return err
		}
	}

	for _, c := range changes {
		r.networks.set(c.Client, func() bool {
			list, err := catalog.AssignmentsOf(reader, c.Client)
			return len(list) > 0 || err != nil
		})

		if catalog.IsKeyHash(c.Client) && !r.hasHashOfUnknownField {
			list, err := catalog.AssignmentsOf(reader, c.Client)
			if err != nil {
				return err
			}
			r.hasHashOfUnknownField = slices.ContainsFunc(list, func(a catalog.Assignment) bool { return a.Field == "" })
		}
	}

	var needed lookups
	if r.hasHashOfUnknownField {
		needed.hashed = dimClient
	}

	for _, rule := range r.index.Load().byValue {
		if rule.scope&dimIP != 0 {
			if err := r.networks.scan(reader, rule.policy.Number); err != nil {
				return err
			}
		}

		if err := needed.add(reader, rule, r.hasHashOfUnknownField); err != nil {
			return err
		}
	}

	r.lookups.Store(&needed)
	return nil
}

// add adds the lookups that the assignments of a rule need.
func (l *lookups) add(reader kv.Reader, rule *rule, hasHashOfUnknownField bool) error {
	fields := rule.valueFields()
	hashedFields := fields & dimAPIKey
	if hasHashOfUnknownField {
		hashedFields = fields &^ dimIP
	}
	if fields&^l.plain == 0 && hashedFields&^l.hashed == 0 {
		return nil
	}

	// Hashes are adjacent in the order of names, and at most one name is catalog.Everyone. So the first two names before, among and
	// after the hashes show which kinds there are.
	for _, after := range [...]string{"", catalog.KeyHashPrefix, catalog.AfterKeyHashes} {
		names, _, err := catalog.ClientsOf(reader, rule.policy.Number, after, 2)
		if err != nil {
			return err
		}

		for _, name := range names {
			switch {
			case catalog.IsKeyHash(name):
				l.hashed |= hashedFields
			case name != catalog.Everyone:
				l.plain |= fields
			}
		}
	}
	return nil
}

// ownAssignments returns the assignments that match the request's client or one of its other fields, in order of precedence: blocks
// first, then in the order of the request's fields. For each policy, the first effective assignment wins.
func (r *Resolver) ownAssignments(idx *index, req *Request, clock *lazyClock) (own []catalog.Assignment, err error) {
	if !r.hasAssignments.Load() {
		return nil, nil
	}

	needed := r.lookups.Load()
	if *needed == (lookups{}) {
		return r.clientAssignments(idx, req.Client)
	}

	for i, value := range req.values() {
		if value == "" || value == catalog.Everyone {
			continue
		}

		field := 1 << i
		if needed.hashed&field != 0 {
			list, err := r.assignmentsOfHash(value)
			if err != nil {
				return nil, err
			}
			own = idx.appendMatching(own, list, field, clock)
		}

		// A hash is no secret, so a request must not get a key's assignments by sending the key's hash.
		if (needed.plain|dimClient)&field == 0 || catalog.IsKeyHash(value) {
			continue
		}

		names := []string{value}
		if field == dimIP {
			names = r.networks.containing(value)
		}

		for _, name := range names {
			list, err := r.assignments(name)
			if err != nil {
				return nil, err
			}
			own = idx.appendMatching(own, list, field, clock)
		}
	}

	slices.SortStableFunc(own, func(a, b catalog.Assignment) int { return compareBool(b.Blocked, a.Blocked) })
	return own, nil
}

// clientAssignments returns the assignments that match a client ID. The caller must not modify the result.
func (r *Resolver) clientAssignments(idx *index, client string) ([]catalog.Assignment, error) {
	if client == "" || catalog.IsKeyHash(client) {
		return nil, nil
	}

	// Assignments to other fields remain if their policy's scope has changed.
	list, err := r.assignments(client)
	for i := range list {
		if !idx.matchesField(&list[i], dimClient) {
			return slices.DeleteFunc(slices.Clone(list), func(a catalog.Assignment) bool { return !idx.matchesField(&a, dimClient) }), nil
		}
	}
	return list, err
}

// assignmentsOfHash returns the assignments of the hash of value. It does not allocate if they are cached.
func (r *Resolver) assignmentsOfHash(value string) ([]catalog.Assignment, error) {
	var buf [catalog.KeyHashBytes]byte
	name := catalog.AppendKeyHash(buf[:0], value)

	r.mu.RLock()
	list, ok := r.clients[string(name)]
	r.mu.RUnlock()

	if ok {
		return list, nil
	}
	return r.assignments(string(name))
}

// appendMatching appends to own the assignments in list that are effective and may be compared with the given request field. It skips
// an assignment if own has one for the same policy and field, which is more specific.
func (idx *index) appendMatching(own, list []catalog.Assignment, field int, clock *lazyClock) []catalog.Assignment {
	name := dimNames[bits.TrailingZeros(uint(field))]
	for i := range list {
		a := &list[i]
		if !idx.matchesField(a, field) || !effective(a, clock) {
			continue
		}

		if !slices.ContainsFunc(own, func(b catalog.Assignment) bool { return b.Policy == a.Policy && b.Field == name }) {
			own = append(own, *a)
			own[len(own)-1].Field = name
		}
	}
	return own
}

// matchesField reports whether the name in assignment a may be compared with the given request field.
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

	if a.Field != "" && a.Field != dimNames[bits.TrailingZeros(uint(field))] {
		return false
	}

	// A name of unknown field may be that of a key, a region or a resource. A user who picks it as a client ID must gain nothing.
	isAmbiguous := a.Field == "" && rule.valueFields()&^dimIP != 0
	if field == dimClient && isAmbiguous && idx.hasFields {
		return !idx.relaxes(rule, a)
	}
	return field == dimClient || rule.valueFields()&field != 0
}

// relaxes reports whether assignment a to r can allow more than a check gets without it, from the assignment of r to every client or
// from that of a policy which r outranks.
func (idx *index) relaxes(r *rule, a *catalog.Assignment) bool {
	if a.Blocked || a.Unlimited {
		return a.Unlimited
	}

	own := r.paramsUnder(a)
	return slices.ContainsFunc(idx.byValue, func(other *rule) bool {
		if other.everyone == nil || other.everyone.Unlimited || !other.policy.Active {
			return false
		}

		isReplaced := other == r || (Compete(r.policy, other.policy) && Outranks(r.policy, a, other.policy, other.everyone))
		usual := other.paramsUnder(other.everyone)
		isFaster := float64(own.Rate)*float64(usual.Window) > float64(usual.Rate)*float64(own.Window)
		hasLargerBurst := cmp.Or(own.Burst, own.Rate) > cmp.Or(usual.Burst, usual.Rate)
		return isReplaced && (other.everyone.Blocked || isFaster || hasLargerBurst)
	})
}

package policy

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"hash"
	"math"
	"math/bits"
	"slices"
	"strings"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// rule is a compiled policy.
type rule struct {
	policy *catalog.Policy
	params limits.Params
	zone   *time.Location // of the policy's calendar, or nil for UTC
	scope  int
	// class is the same for policies that compete with each other: those with the same scope. Shadow policies only compete
	// with shadow policies, because they must not switch off others.
	class  int
	prefix bool // whether the policy's resource is a prefix
	// specific is greater for more specific resources.
	specific int
	// everyone is the assignment to every client, or nil.
	everyone *catalog.Assignment
}

// specificity orders resources: a policy for all resources is the least specific, then prefixes by length, then exact
// resources.
func specificity(resource string) int {
	switch {
	case resource == "":
		return 0
	case strings.HasSuffix(resource, "*"):
		return len(resource)
	}
	return math.MaxInt
}

// entry is a rule that is assigned to every client.
type entry struct {
	*rule
	assignment catalog.Assignment
	priority   int32
}

// index has the compiled policies of a catalog revision. It is immutable.
type index struct {
	byNumber map[uint32]*rule
	byName   map[string]*rule
	byValue  []*rule // with valueFields
	// Rules that are assigned to every client: by exact resource, by resource prefix, and for all resources. Each list
	// is sorted by class, and then by priority, highest first.
	exact    map[string][]entry
	prefixes map[string][]entry
	lengths  []int // of the keys of prefixes
	all      []entry
}

func compile(policies []catalog.Policy, everyone []catalog.Assignment) *index {
	x := &index{
		byNumber: make(map[uint32]*rule, len(policies)), byName: make(map[string]*rule, len(policies)),
		exact: make(map[string][]entry), prefixes: make(map[string][]entry),
	}

	for i := range policies {
		p := &policies[i]
		scope, err := scopeBits(p.Scope)
		params, paramsErr := Params(p)

		zone, zoneErr := Location(p)
		if err != nil || paramsErr != nil || zoneErr != nil {
			continue // created by a newer version, and unknown to this one
		}

		r := &rule{policy: p, params: params, zone: zone, scope: scope, prefix: strings.HasSuffix(p.Resource, "*"), specific: specificity(p.Resource)}
		if r.class = scope; p.Shadow {
			r.class |= 1 << len(dimNames)
		}

		x.byNumber[p.Number], x.byName[p.Name] = r, r
		if r.valueFields() != 0 {
			x.byValue = append(x.byValue, r)
		}
	}

	for _, a := range everyone {
		r := x.byNumber[a.Policy]
		if r == nil {
			continue
		}

		r.everyone = &a
		e := entry{rule: r, assignment: a, priority: a.EffectivePriority(r.policy)}

		switch {
		case r.policy.Resource == "":
			x.all = append(x.all, e)
		case r.prefix:
			key := strings.TrimSuffix(r.policy.Resource, "*")
			x.prefixes[key] = append(x.prefixes[key], e)
			if !slices.Contains(x.lengths, len(key)) {
				x.lengths = append(x.lengths, len(key))
			}
		default:
			x.exact[r.policy.Resource] = append(x.exact[r.policy.Resource], e)
		}
	}

	first := func(a, b entry) int {
		return cmp.Or(cmp.Compare(a.class, b.class), cmp.Compare(b.priority, a.priority), cmp.Compare(a.policy.Number, b.policy.Number))
	}

	slices.SortFunc(x.all, first)
	for _, list := range x.exact {
		slices.SortFunc(list, first)
	}

	for _, list := range x.prefixes {
		slices.SortFunc(list, first)
	}
	return x
}

// Params returns the parameters of a policy's limit. It returns an error if they are invalid.
func Params(p *catalog.Policy) (limits.Params, error) {
	algorithm, ok := limits.ParseAlgorithm(p.Algorithm)
	if !ok {
		return limits.Params{}, fmt.Errorf("algorithm %q: use one of %s", p.Algorithm, strings.Join(limits.Algorithms(), ", "))
	}

	calendar, ok := limits.ParseCalendar(p.Calendar)
	if !ok {
		return limits.Params{}, fmt.Errorf("calendar %q: use minute, hour, day, week, month or year", p.Calendar)
	}

	params := limits.Params{Algorithm: algorithm, Rate: p.Rate, Window: p.WindowMS, Burst: p.Burst, Calendar: calendar}
	if params.Burst == 0 {
		params.Burst = algorithm.DefaultBurst(p.Rate)
	}
	return params, params.Validate()
}

// DefaultBurst reports whether a policy has the default burst, which changes with the rate. An inherited policy
// (docs/operations/upgrade.md) may store the default explicitly.
func DefaultBurst(p *catalog.Policy) bool {
	return p.Algorithm == limits.TokenBucket.String() && (p.Burst == 0 || (!p.BurstGiven && p.Burst == p.Rate))
}

// applies reports whether the rule applies to a request. given has the fields of the request as bits of a scope.
func (r *rule) applies(q *Request, given int) bool {
	p := r.policy
	if !p.Active || r.scope&^given != 0 {
		return false
	}

	if p.Resource != "" && q.Resource != p.Resource &&
		(!r.prefix || !strings.HasPrefix(q.Resource, p.Resource[:len(p.Resource)-1])) {
		return false
	}
	return p.Rollout >= 100 || (p.Rollout > 0 && rolloutBucket(p.Number, q.first(r.scope)) < p.Rollout)
}

// rolloutBucket returns the bucket of a client, or of another limited value: 0 to 99. It is different for each policy.
func rolloutBucket(policy uint32, limited string) uint32 {
	return uint32(xxh3.HashStringSeed(limited, uint64(policy)) % 100)
}

// paramsUnder returns the parameters of the policy's limit, with the overrides of an assignment, which may be nil.
func (r *rule) paramsUnder(a *catalog.Assignment) limits.Params {
	if a == nil || (a.Rate == 0 && a.Burst == 0) {
		return r.params
	}

	p := r.params
	if a.Rate != 0 {
		p.Rate = a.Rate
		if DefaultBurst(r.policy) {
			p.Burst = a.Rate
		}
	}

	if a.Burst != 0 && p.Algorithm.Bursts() {
		p.Burst = a.Burst
	}
	if p.Validate() != nil {
		return r.params // the policy was changed later, and the overrides are not valid for it any more
	}
	return p
}

// match returns the limit with the overrides of an assignment, which may be nil.
//
// The first field of the scope determines the shard of the counter. So all counters of a client are in one shard, and a
// counter is in the same shard whatever other fields a request has.
func (r *rule) match(q *Request, w *workspace, subject int, a *catalog.Assignment, at *lazyClock) Match {
	m := Match{Policy: r.policy, Blocked: a != nil && a.Blocked, Limit: limits.Limit{
		Policy: r.policy.Number, Shadow: r.policy.Shadow, Params: r.paramsUnder(a), Key: r.key(q, w),
	}}
	m.Own = a != nil && a.Client != catalog.Everyone
	if r.scope&dimClient != 0 && r.scope != dimClient {
		m.Limit.Owner = Owner(q.Client)
	}
	if r.zone != nil {
		m.Limit.Params = inZone(m.Limit.Params, r.zone, at.now())
	}

	first := r.scope & -r.scope // the lowest bit
	if first == 1<<subject {
		m.RoutingKey = q.SubjectKey()
	} else {
		m.RoutingKey = dimNames[bits.TrailingZeros(uint(first))] + ":" + q.first(first)
	}
	return m
}

// workspace has the memory for resolving a request. It is reused, because hashing would otherwise allocate memory each
// time.
type workspace struct {
	hash.Hash
	room       [128]byte
	sum        [sha256.Size]byte
	candidates []candidate
}

func newWorkspace() any { return &workspace{Hash: sha256.New()} }

// key returns the key of the counter. See limits.Key.
func (r *rule) key(q *Request, w *workspace) (k limits.Key) {
	b := q.appendCounter(w.room[:0], r.policy.Number, r.scope)
	w.Reset()
	w.Write(b)
	copy(k[:], w.Sum(w.sum[:0]))
	return k
}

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

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// rule is a compiled policy.
type rule struct {
	policy *catalog.Policy
	params limits.Params
	zone   *time.Location // of the policy's calendar, or nil for UTC
	scope  int            // bit set of the request fields that the policy counts by
	// class groups the policies that compete: within a class, only those with the highest rank apply. Policies with the same
	// scope have the same class, except that shadow policies have separate classes, because they must not override enforced
	// policies.
	class  int
	prefix bool // whether the policy's resource is a prefix
	// specificity ranks how narrowly the policy's resource matches. See the function specificity.
	specificity int
	// everyone is the assignment to every client, or nil.
	everyone *catalog.Assignment
	// hasExactWindow is set if the policy is a sliding window, and the cluster has exactWindowsLevel.
	hasExactWindow bool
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

// everyoneRule is a rule that is assigned to every client ("*"), together with that assignment.
type everyoneRule struct {
	*rule
	assignment catalog.Assignment
	priority   int32
}

// index holds the compiled policies as of one catalog revision. It is immutable.
type index struct {
	byNumber map[uint32]*rule
	byName   map[string]*rule
	byValue  []*rule // rules whose assignments can name a value other than a client; see values.go
	// Rules that are assigned to every client: by exact resource, by resource prefix, and for all resources. Each list
	// is sorted by class, and then by priority, highest first.
	exact    map[string][]everyoneRule
	prefixes map[string][]everyoneRule
	lengths  []int // distinct lengths of the keys in prefixes
	all      []everyoneRule
	// blocksEveryone is set if one of these assignments is a block.
	blocksEveryone bool
	// hasFields is set if the cluster has catalog.FieldsLevel, so that an assignment can name the client as its field.
	hasFields bool
}

// compile builds the index of policies. everyone lists the assignments to every client, and level is the cluster's feature level.
func compile(policies []catalog.Policy, everyone []catalog.Assignment, level int) *index {
	idx := &index{
		byNumber: make(map[uint32]*rule, len(policies)), byName: make(map[string]*rule, len(policies)),
		exact: make(map[string][]everyoneRule), prefixes: make(map[string][]everyoneRule),
		hasFields: level >= catalog.FieldsLevel,
	}

	for i := range policies {
		p := &policies[i]
		scope, err := scopeBits(p.Scope)
		params, paramsErr := Params(p)

		zone, zoneErr := Location(p)
		if err != nil || paramsErr != nil || zoneErr != nil {
			continue // the policy was created by a newer version, with settings that this one does not support
		}

		r := &rule{policy: p, params: params, zone: zone, scope: scope, prefix: strings.HasSuffix(p.Resource, "*"), specificity: specificity(p.Resource)}
		r.hasExactWindow = level >= exactWindowsLevel && params.Algorithm == limits.SlidingWindow
		if r.class = scope; p.Shadow {
			r.class |= 1 << len(dimNames)
		}

		idx.byNumber[p.Number], idx.byName[p.Name] = r, r
		if r.valueFields() != 0 {
			idx.byValue = append(idx.byValue, r)
		}
	}

	for _, a := range everyone {
		r := idx.byNumber[a.Policy]
		if r == nil {
			continue
		}

		r.everyone = &a
		idx.blocksEveryone = idx.blocksEveryone || a.Blocked
		e := everyoneRule{rule: r, assignment: a, priority: a.EffectivePriority(r.policy)}

		switch {
		case r.policy.Resource == "":
			idx.all = append(idx.all, e)
		case r.prefix:
			key := strings.TrimSuffix(r.policy.Resource, "*")
			idx.prefixes[key] = append(idx.prefixes[key], e)
			if !slices.Contains(idx.lengths, len(key)) {
				idx.lengths = append(idx.lengths, len(key))
			}
		default:
			idx.exact[r.policy.Resource] = append(idx.exact[r.policy.Resource], e)
		}
	}

	byClassAndPriority := func(a, b everyoneRule) int {
		return cmp.Or(cmp.Compare(a.class, b.class), cmp.Compare(b.priority, a.priority), cmp.Compare(a.policy.Number, b.policy.Number))
	}

	slices.SortFunc(idx.all, byClassAndPriority)
	for _, list := range idx.exact {
		slices.SortFunc(list, byClassAndPriority)
	}

	for _, list := range idx.prefixes {
		slices.SortFunc(list, byClassAndPriority)
	}
	return idx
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

// UsesDefaultBurst reports whether a policy has the default burst, which equals the rate and changes with it. A policy written by
// an older version (see docs/operations/upgrade.md) may store the default explicitly.
func UsesDefaultBurst(p *catalog.Policy) bool {
	return p.Algorithm == limits.TokenBucket.String() && (p.Burst == 0 || (!p.BurstGiven && p.Burst == p.Rate))
}

// firstField returns the index in dimNames of the first field in the scope, which is never empty.
func (r *rule) firstField() int { return bits.TrailingZeros(uint(r.scope)) }

// applies reports whether the rule applies to a request. presentFields is the bit set of the request's non-empty fields.
func (r *rule) applies(req *Request, presentFields int) bool {
	p := r.policy
	if !p.Active || r.scope&^presentFields != 0 {
		return false
	}

	if p.Resource != "" && req.Resource != p.Resource &&
		(!r.prefix || !strings.HasPrefix(req.Resource, p.Resource[:len(p.Resource)-1])) {
		return false
	}
	return p.Rollout >= 100 || (p.Rollout > 0 && rolloutBucket(p.Number, req.values()[r.firstField()]) < p.Rollout)
}

// rolloutBucket hashes a client, or another value that a policy counts by, to a bucket from 0 to 99 for gradual rollouts.
// The hash is seeded by the policy, so that each policy rolls out to different clients first.
func rolloutBucket(policy uint32, value string) uint32 {
	return uint32(xxh3.HashStringSeed(value, uint64(policy)) % 100)
}

// paramsUnder returns the parameters of the policy's limit, with the overrides of an assignment, which may be nil.
func (r *rule) paramsUnder(a *catalog.Assignment) limits.Params {
	if a == nil || (a.Rate == 0 && a.Burst == 0) {
		return r.params
	}

	p := r.params
	if a.Rate != 0 {
		p.Rate = a.Rate
		if UsesDefaultBurst(r.policy) {
			p.Burst = a.Rate
		}
	}

	if a.Burst != 0 && p.Algorithm.HasBurst() {
		p.Burst = a.Burst
	}
	if p.Validate() != nil {
		return r.params // the policy was changed later, and the overrides are not valid for it any more
	}
	return p
}

// MaxExactRate is the highest rate at which a sliding window is counted with a sliding log. The window's estimate can be wrong by a
// token in either direction, which matters at low rates, and a log of so few entries is small.
const MaxExactRate = 10

// exactWindowsLevel is the feature level from which MaxExactRate applies. All nodes must agree on a counter's algorithm.
const exactWindowsLevel = fsm.MessagesLevel

// isExact reports whether a sliding window with the given rate, which comes from assignment a or from the policy, uses a sliding log.
func (r *rule) isExact(rate uint32, a *catalog.Assignment) bool {
	// Clients with different rates can share a counter. Its algorithm must not alternate, because each change caps the usage at the
	// new rate.
	isShared := r.scope&dimClient == 0 && a != nil && a.Field == FieldClient
	if isShared && rate <= limits.MaxListLength {
		rate = r.paramsUnder(r.everyone).Rate
	}
	return rate <= MaxExactRate
}

// match returns the rule's limit for req, with the overrides of assignment a, which may be nil. subject is the result of req.subject.
//
// The first field of the scope determines the shard of the counter. So all counters of a client are in one shard, and a counter's
// shard does not depend on request fields outside the scope.
func (r *rule) match(req *Request, w *workspace, subject int, a *catalog.Assignment, clock *lazyClock) Match {
	m := Match{Policy: r.policy, Blocked: a != nil && a.Blocked, Limit: limits.Limit{
		Policy: r.policy.Number, Shadow: r.policy.Shadow, Params: r.paramsUnder(a), Key: r.key(req, w),
	}}
	if r.hasExactWindow && r.isExact(m.Limit.Rate, a) {
		m.Limit.Algorithm = limits.SlidingLog
	}

	m.Own = a != nil && a.Client != catalog.Everyone
	if r.scope&dimClient != 0 && r.scope != dimClient {
		m.Limit.Owner = Owner(req.Client)
	}
	if r.zone != nil {
		m.Limit.Params = inZone(m.Limit.Params, r.zone, clock.now())
	}

	if first := r.firstField(); first == subject {
		m.RoutingKey = req.SubjectKey()
	} else {
		m.RoutingKey = dimNames[first] + ":" + req.values()[first]
	}
	return m
}

// workspace is scratch memory for resolving a request. It is pooled, because hashing would otherwise allocate on every
// check.
type workspace struct {
	hash.Hash
	nameBuf    [128]byte
	sum        [sha256.Size]byte
	candidates []candidate
}

func newWorkspace() any { return &workspace{Hash: sha256.New()} }

// key returns the key of the counter. See limits.Key.
func (r *rule) key(req *Request, w *workspace) (k limits.Key) {
	b := req.appendCounter(w.nameBuf[:0], r.policy.Number, r.scope)
	w.Reset()
	w.Write(b)
	copy(k[:], w.Sum(w.sum[:0]))
	return k
}

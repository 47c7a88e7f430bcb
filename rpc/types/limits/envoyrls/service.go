package envoyrls

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	ratelimit "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Counters gives access to the cluster's counters. Take and Credit return one result per limit, in the same order.
type Counters interface {
	// Take takes weights[i] tokens from limit i. If any limit denies the request, the tokens are charged only to the limits that
	// denied it.
	Take(ctx context.Context, weights []uint32, all []policy.Match) ([]limits.LimitResult, error)
	// Credit gives weights[i] tokens back to limit i.
	Credit(ctx context.Context, weights []uint32, all []policy.Match) ([]limits.LimitResult, error)
	// Decided counts the decision of a rule for the node's statistics.
	Decided(Decision)
}

// Service implements envoy.service.ratelimit.v3.RateLimitService.
type Service struct {
	rls.UnimplementedRateLimitServiceServer
	counters Counters
	source   policy.Source
	now      func() time.Time
	stop     func()
	log      *slog.Logger

	domains  atomic.Pointer[map[string]*Domain]
	mu       sync.Mutex // serializes refresh and guards revision
	revision uint64     // catalog revision that domains reflects
}

// New returns a service. It watches the catalog for changes to domains until Close is called.
func New(source policy.Source, counters Counters, now func() time.Time, log *slog.Logger) (*Service, error) {
	s := &Service{counters: counters, source: source, log: log, now: now}
	s.domains.Store(&map[string]*Domain{})
	s.stop = source.WatchCatalog(func() { _ = s.refresh() }) // the node itself stops if its catalog is unreadable
	if err := s.refresh(); err != nil {                      // after WatchCatalog, so that no change is missed
		s.stop()
		return nil, err
	}
	return s, nil
}

// Close stops watching the catalog.
func (s *Service) Close() { s.stop() }

func (s *Service) refresh() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	view := s.source.CatalogView()
	defer view.Close()

	reader := catalog.View(view)
	changes, revision, err := catalog.Changes(reader, s.revision)
	if err != nil && !catalog.IsBehind(err) {
		return err
	}

	if err != nil {
		err = s.loadAll(reader)
	} else {
		err = s.loadChanged(reader, changes)
	}

	if err == nil {
		s.revision = revision
	}
	return err
}

func (s *Service) loadAll(reader kv.Reader) error {
	domains := make(map[string]*Domain)
	err := catalog.DomainsAfter(reader, "", func(d catalog.Domain) bool {
		s.load(domains, d)
		return true
	})
	if err == nil {
		s.domains.Store(&domains)
	}
	return err
}

func (s *Service) loadChanged(reader kv.Reader, changes []catalog.Change) error {
	changed := make(map[string]bool)
	for _, c := range changes {
		if c.Domain != "" {
			changed[c.Domain] = true
		}
	}

	if len(changed) == 0 {
		return nil
	}

	domains := maps.Clone(s.Domains())
	for name := range changed {
		d, found, err := catalog.FindDomain(reader, name)
		if err != nil {
			return err
		}

		delete(domains, name)
		if found {
			s.load(domains, d)
		}
	}

	s.domains.Store(&domains)
	return nil
}

// load compiles a stored domain. Compiling can fail if the domain was accepted by an earlier version.
func (s *Service) load(domains map[string]*Domain, d catalog.Domain) {
	parsed, err := Parse(d.YAML)
	if err != nil {
		s.log.Error("a domain for Envoy is too large, so its limits do not apply: import a smaller file", "domain", d.Name)
		return
	}
	domains[d.Name] = parsed
}

// Domains returns the domains that apply on this node, by name. The caller must not change the map.
func (s *Service) Domains() map[string]*Domain { return *s.domains.Load() }

// matchedRule is the rule that matches one descriptor of a request. rule is nil if none matches.
type matchedRule struct {
	rule   *rule
	name   []string // name of the counter: the key and value of each entry
	match  policy.Match
	weight uint32
	credit bool // give weight tokens back instead of taking them
}

// maxDescriptors is the maximum number of descriptors in a request. A larger request gets OVER_LIMIT instead of an error, because
// Envoy fails open on errors.
const maxDescriptors = 256

// ShouldRateLimit implements the service.
func (s *Service) ShouldRateLimit(ctx context.Context, req *rls.RateLimitRequest) (*rls.RateLimitResponse, error) {
	switch {
	case req.Domain == "":
		return nil, status.Error(codes.InvalidArgument, "rate limit domain must not be empty")
	case len(req.Descriptors) == 0:
		return nil, status.Error(codes.InvalidArgument, "rate limit descriptor list must not be empty")
	case len(req.Descriptors) > maxDescriptors:
		return &rls.RateLimitResponse{OverallCode: rls.RateLimitResponse_OVER_LIMIT}, nil
	}

	rules := s.match(req)
	results, err := s.updateCounters(ctx, rules)
	if err != nil {
		return nil, err
	}

	resp := s.response(rules, results)
	for i := range rules {
		if f := &rules[i]; f.rule != nil && !f.credit {
			shadow := f.rule.shadow || (f.rule.quota && resp.OverallCode == rls.RateLimitResponse_OK)
			s.counters.Decided(f.decision(req.Domain, f.isOverLimit(&results[i]), shadow))
		}
	}
	return resp, nil
}

// match returns the rules for all descriptors, without those that another rule replaces.
func (s *Service) match(req *rls.RateLimitRequest) []matchedRule {
	rules := make([]matchedRule, len(req.Descriptors))
	domain := (*s.domains.Load())[req.Domain]
	if domain == nil {
		return rules
	}

	var replaced []string
	for i, d := range req.Descriptors {
		f := &rules[i]
		f.credit = d.IsNegativeHits
		f.weight = min(max(req.HitsAddend, 1), limits.MaxRate)
		if d.HitsAddend != nil {
			f.weight = uint32(min(d.HitsAddend.Value, limits.MaxRate))
		}

		entries := make([]entry, len(d.Entries))
		for j, e := range d.Entries {
			entries[j] = entry{e.Key, e.Value}
		}

		var name []string
		if d.Limit == nil || d.Limit.Unit == typev3.RateLimitUnit_UNKNOWN {
			f.rule, name = domain.find(entries)
		}
		if d.Limit != nil && f.rule == nil {
			f.rule, name = override(d.Limit, entries)
		}
		if f.rule == nil {
			continue
		}

		replaced = append(replaced, f.rule.replaces...)
		f.name, f.match = name, limitOf(req.Domain, f.rule, name)
	}

	for i := range rules {
		if r := rules[i].rule; r != nil && r.name != "" && slices.Contains(replaced, r.name) {
			rules[i].rule = nil
		}
	}
	return rules
}

// override returns the rule for a limit that is part of the request. Values that are too large are reduced to the
// maximum, and the default unit is a day.
func override(l *ratelimit.RateLimitDescriptor_RateLimitOverride, entries []entry) (*rule, []string) {
	r := &rule{perUnit: min(l.RequestsPerUnit, limits.MaxRate), unit: strings.ToLower(l.Unit.String()), unitMultiplier: l.UnitMultiplier.GetValue()}
	r.label.path = overridePath
	if _, known := unitMillis[r.unit]; !known {
		r.unit = "day"
	}

	var name []string
	for _, e := range entries {
		name = append(name, e.key, e.value)
	}
	return r, name
}

// limitOf returns the limit of a rule. A rule in quota mode becomes a shadow limit, which counts hits but never denies, because the
// decision depends on all quota rules of the request (see Service.response).
func limitOf(domain string, r *rule, name []string) policy.Match {
	b := []byte("envoy")
	unit := r.unit
	if r.unitMultiplier > 1 {
		unit = fmt.Sprint(r.unitMultiplier, r.unit)
	}

	for _, part := range append([]string{domain, unit}, name...) {
		b = append(binary.AppendUvarint(b, uint64(len(part))), part...)
	}

	sum := sha256.Sum256(b)
	m := policy.Match{
		RoutingKey: string(b),
		Limit:      limits.Limit{Shadow: r.shadow || r.quota, CountDenied: true, Params: r.params()},
	}

	copy(m.Limit.Key[:], sum[:])
	return m
}

// needsCounter reports whether a rule needs a counter. Rules that always allow or always deny need none.
func (f *matchedRule) needsCounter() bool {
	return f.rule != nil && !f.rule.unlimited && f.rule.perUnit > 0
}

// isOverLimit reports whether the rule's limit is exceeded. r is the result of its counter.
func (f *matchedRule) isOverLimit(r *limits.LimitResult) bool {
	return (f.needsCounter() && r.Denied) || (!f.rule.unlimited && f.rule.perUnit == 0)
}

// batch collects the limits for one call of Counters.Take or Counters.Credit.
type batch struct {
	limits      []policy.Match
	weights     []uint32
	indexByRule []int // index in limits for each rule, or -1 if the rule is not in the batch
}

// collect returns a batch of the rules that need a counter and for which include is true. If several descriptors have the
// same counter, their weights are added, as in the reference implementation.
func collect(rules []matchedRule, include func(*matchedRule) bool) *batch {
	b := &batch{indexByRule: make([]int, len(rules))}
	for i := range rules {
		f := &rules[i]
		b.indexByRule[i] = -1
		if !f.needsCounter() || !include(f) {
			continue
		}

		at := slices.IndexFunc(b.limits, func(m policy.Match) bool { return m.Limit.Key == f.match.Limit.Key })
		if at < 0 {
			at = len(b.limits)
			b.limits, b.weights = append(b.limits, f.match), append(b.weights, 0)
		}
		b.indexByRule[i], b.weights[at] = at, min(b.weights[at]+f.weight, limits.MaxRate)
	}

	return b
}

// execute passes the batch to do, and stores the result of rule i in results[i].
func (b *batch) execute(ctx context.Context, results []limits.LimitResult,
	do func(context.Context, []uint32, []policy.Match) ([]limits.LimitResult, error)) error {
	if len(b.limits) == 0 {
		return nil
	}

	got, err := do(ctx, b.weights, b.limits)
	if err != nil {
		return err
	}

	for i, at := range b.indexByRule {
		if at >= 0 {
			results[i] = got[at]
		}
	}
	return nil
}

// updateCounters updates the counters: first for the rules that take tokens, then for those that credit tokens. If an enforced rule
// with a limit of 0 denies the request, no tokens are taken.
func (s *Service) updateCounters(ctx context.Context, rules []matchedRule) ([]limits.LimitResult, error) {
	alwaysDenied := slices.ContainsFunc(rules, func(f matchedRule) bool {
		return f.rule != nil && !f.rule.unlimited && f.rule.perUnit == 0 && !f.rule.shadow && !f.rule.quota && !f.credit
	})

	takes := collect(rules, func(f *matchedRule) bool { return !f.credit })
	if alwaysDenied {
		clear(takes.weights)
	}

	results := make([]limits.LimitResult, len(rules))
	if err := takes.execute(ctx, results, s.counters.Take); err != nil {
		return nil, err
	}
	return results, collect(rules, func(f *matchedRule) bool { return f.credit }).execute(ctx, results, s.counters.Credit)
}

var units = map[string]rls.RateLimitResponse_RateLimit_Unit{
	"second": rls.RateLimitResponse_RateLimit_SECOND, "minute": rls.RateLimitResponse_RateLimit_MINUTE,
	"hour": rls.RateLimitResponse_RateLimit_HOUR, "day": rls.RateLimitResponse_RateLimit_DAY,
	"week": rls.RateLimitResponse_RateLimit_WEEK, "month": rls.RateLimitResponse_RateLimit_MONTH,
	"year": rls.RateLimitResponse_RateLimit_YEAR,
}

// unlimited is the remaining quota that is reported for an unlimited rule.
const unlimited = 1<<32 - 1

// response builds the response from the result of each rule. The request is over the limit if any normal rule is, or if all
// rules in quota mode are.
func (s *Service) response(rules []matchedRule, results []limits.LimitResult) *rls.RateLimitResponse {
	resp := &rls.RateLimitResponse{OverallCode: rls.RateLimitResponse_OK}
	quotas := 0
	quotasOver := 0
	for i := range rules {
		st := s.status(&rules[i], &results[i])
		resp.Statuses = append(resp.Statuses, st)
		over := st.Code == rls.RateLimitResponse_OVER_LIMIT

		if rules[i].rule != nil && rules[i].rule.quota {
			quotas++
			if over {
				quotasOver++
			}
		} else if over {
			resp.OverallCode = rls.RateLimitResponse_OVER_LIMIT
		}
	}

	if quotas > 0 && quotas == quotasOver {
		resp.OverallCode = rls.RateLimitResponse_OVER_LIMIT
	}
	return resp
}

func (s *Service) status(f *matchedRule, r *limits.LimitResult) *rls.RateLimitResponse_DescriptorStatus {
	st := &rls.RateLimitResponse_DescriptorStatus{Code: rls.RateLimitResponse_OK}
	switch {
	case f.rule == nil:
		return st
	case f.rule.unlimited:
		st.LimitRemaining = unlimited
		return st
	}

	st.CurrentLimit = &rls.RateLimitResponse_RateLimit{RequestsPerUnit: f.rule.perUnit, Unit: units[f.rule.unit], Name: f.rule.name}
	if f.rule.unitMultiplier > 1 {
		st.CurrentLimit.UnitMultiplier = wrapperspb.UInt32(f.rule.unitMultiplier)
	}

	window := f.rule.window()
	until := window - s.now().UnixMilli()%window

	over := f.isOverLimit(r)
	if f.needsCounter() && !over {
		st.LimitRemaining = r.Remaining
	}

	st.DurationUntilReset = durationpb.New(time.Duration(until) * time.Millisecond)
	if over && !f.rule.shadow && !f.credit { // returning tokens is always allowed
		st.Code = rls.RateLimitResponse_OVER_LIMIT
	}
	return st
}

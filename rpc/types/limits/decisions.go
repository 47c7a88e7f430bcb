package limits

import (
	"maps"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
	"github.com/holdfastdb/holdfast/rpc/types/limits/envoyrls"
	"github.com/holdfastdb/holdfast/rpc/types/limits/top"
)

// decisions counts the allowed and denied rate-limit checks of each policy, for the node's metrics.
type decisions struct {
	total *prometheus.CounterVec
	known atomic.Pointer[map[string]*outcomes] // by policy name; copy-on-write, so that readers need no lock
	mu    sync.Mutex                           // serializes writers of known
}

// outcomes holds one Prometheus counter for each possible decision.
type outcomes struct{ allowed, denied, shadowDenied prometheus.Counter }

const (
	// maxPolicyLabels caps the cardinality of the policy label, because every label value costs memory here and in Prometheus.
	// Any further policies are counted together under overflowLabel.
	maxPolicyLabels = 1000
	// overflowLabel is the label for policies beyond maxPolicyLabels. It cannot collide with a policy, because it is not a valid policy
	// name.
	overflowLabel = "(others)"
)

func newDecisions() *decisions {
	d := &decisions{total: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_limit_decisions_total", Help: "Decisions on rate limit checks that this node has made, by policy.",
	}, []string{"policy", "decision"})}
	d.known.Store(&map[string]*outcomes{})
	return d
}

// count counts the decision of a policy.
func (d *decisions) count(policy string, denied, shadow bool) {
	known := *d.known.Load()
	c := known[policy]
	if c == nil {
		c = known[overflowLabel] // only exists once the cardinality limit is reached
	}
	if c == nil {
		c = d.add(policy)
	}

	c.count(denied, shadow)
}

// newOutcomes returns the Prometheus counters for the given label values. total must have one more label, "decision", which comes last.
func newOutcomes(total *prometheus.CounterVec, labels ...string) *outcomes {
	counter := func(decision string) prometheus.Counter { return total.WithLabelValues(append(labels, decision)...) }
	return &outcomes{counter("allowed"), counter("denied"), counter("shadow_denied")}
}

func (c *outcomes) count(denied, shadow bool) {
	switch {
	case !denied:
		c.allowed.Inc()
	case shadow:
		c.shadowDenied.Inc()
	default:
		c.denied.Inc()
	}
}

// add creates and returns the counters of a policy. Beyond the cardinality limit, it returns the shared overflow counters.
func (d *decisions) add(policy string) *outcomes {
	d.mu.Lock()
	defer d.mu.Unlock()

	known := *d.known.Load()
	if len(known) >= maxPolicyLabels {
		policy = overflowLabel
	}

	if c := known[policy]; c != nil {
		return c
	}

	c := newOutcomes(d.total, subject.Normalize(policy)) // names in Envoy's files can be long or invalid
	known = maps.Clone(known)
	known[policy] = c
	d.known.Store(&known)
	return c
}

// countResponse counts the decision of each policy that applied to a check.
func (l *service) countResponse(p *plan, resp *pb.CheckResponse) {
	for _, s := range resp.Limits {
		if s.PolicyName != "" { // otherwise, the policy was deleted in the meantime
			l.count(p, s.PolicyName, s.Scope, s.Denied, s.Shadow)
		}
	}
}

// count records the decision of a policy in the metrics. It also records a denial in the statistics that Top reports.
func (l *service) count(p *plan, policy, scope string, denied, shadow bool) {
	l.decisions.count(policy, denied, shadow)
	if denied {
		l.denials.Add(l.minute(), top.Limit{Policy: policy}, subject.Normalize(p.request.Describe(scope)), shadow)
	}
}

// Decided implements envoyrls.Counters.
func (l envoyCounters) Decided(d envoyrls.Decision) {
	name := "envoy:" + d.Domain
	if d.Name != "" {
		name += "/" + d.Name
	}

	l.decisions.count(name, d.Denied, d.Shadow)
	l.rules.outcomesFor(d.Domain, d.Path, d.Detail).count(d.Denied, d.Shadow)
	if d.Denied {
		l.denials.Add(l.minute(), top.Limit{Policy: subject.Normalize(name), Domain: d.Domain}, subject.Normalize(d.Client), d.Shadow)
	}
}

package limits

import (
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

// Cardinality limits for detail labels, which contain values from requests. Clients choose those values, so detail labels are
// limited separately, and cannot use up the labels available to Envoy rules.
const (
	maxDetailsPerRule = 500
	maxDetails        = 5000
)

// ruleDecisions counts the decisions of each Envoy rule, for the node's metrics.
type ruleDecisions struct {
	total *prometheus.CounterVec

	mu      sync.Mutex
	rules   map[ruleKey]*ruleOutcomes
	details int // number of detail labels across all rules
}

type ruleKey struct{ domain, path string }

// ruleOutcomes holds the Prometheus counters of one Envoy rule: plain is labeled with the rule's path, and details with
// envoyrls.Decision.Detail.
type ruleOutcomes struct {
	plain   *outcomes
	details map[string]*outcomes
}

func newRuleDecisions() *ruleDecisions {
	return &ruleDecisions{rules: make(map[ruleKey]*ruleOutcomes), total: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_envoy_decisions_total", Help: "Decisions on descriptors of Envoy that this node has made, by rule.",
	}, []string{"domain", "rule", "decision"})}
}

// outcomesFor returns the counters labeled with detail. If detail is empty or the cardinality limit is reached, it returns those
// labeled with path.
func (d *ruleDecisions) outcomesFor(domain, path, detail string) *outcomes {
	key := ruleKey{subject.Normalize(domain), subject.Normalize(path)}
	detail = subject.Normalize(detail)

	d.mu.Lock()
	defer d.mu.Unlock()

	if len(d.rules) >= maxPolicyLabels && d.rules[key] == nil {
		key = ruleKey{overflowLabel, overflowLabel}
		detail = ""
	}

	r := d.rules[key]
	if r == nil {
		key.domain = strings.Clone(key.domain) // so that the key does not pin the whole request in memory
		r = &ruleOutcomes{newOutcomes(d.total, key.domain, key.path), make(map[string]*outcomes)}
		d.rules[key] = r
	}

	if c := r.details[detail]; c != nil {
		return c
	}
	if detail == "" || len(r.details) >= maxDetailsPerRule || d.details >= maxDetails {
		return r.plain
	}

	c := newOutcomes(d.total, strings.Clone(key.domain), detail)
	r.details[detail] = c
	d.details++
	return c
}

package envoyrls

import (
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

// Decision records whether a rule allowed or denied one descriptor of a request.
type Decision struct {
	Domain string
	// Name is the name of the rule. It may be empty.
	Name string
	// Path is the position of the rule in the descriptor tree, such as "plan_free.user".
	Path string
	// Detail is Path with values from the request, such as "plan_free.user_ann". It is empty unless the configuration enables
	// detailed_metric or value_to_metric.
	Detail string
	// Client identifies the counter, such as "plan=free user=ann". It is set only if Denied is true.
	Client         string
	Denied, Shadow bool
}

// overridePath is the Path of limits that a request supplies itself, overriding the configuration.
const overridePath = "(override)"

// label describes how a rule appears in metrics. The slices have one element per nesting level.
type label struct {
	path    string
	values  []string // descriptor values from the configuration
	dynamic []bool   // whether the label shows the request's value instead of the configured one
}

// labelOf returns the label for the rule of the last descriptor in a chain of nested descriptors. As in the reference
// implementation, detailed_metric is only read from that last descriptor and affects all levels, while value_to_metric
// affects only its own level.
func labelOf(chain []*yamlDescriptor) label {
	var l label
	var pairs []string
	for _, y := range chain {
		pairs = append(pairs, y.Key, y.Value)
		l.values = append(l.values, y.Value)
		l.dynamic = append(l.dynamic, y.ValueToMetric || chain[len(chain)-1].DetailedMetric)
	}

	l.path = subject.Normalize(joinPairs(pairs, '_', '.'))
	return l
}

// detail returns Decision.Detail for a counter whose name is given as alternating keys and values. With share_threshold, the
// name already contains the wildcard pattern instead of the request's value.
func (l *label) detail(name []string) string {
	if !slices.Contains(l.dynamic, true) {
		return ""
	}

	pairs := slices.Clone(name)
	for i, dynamic := range l.dynamic {
		if !dynamic {
			pairs[2*i+1] = l.values[i]
		}
	}
	return joinPairs(pairs, '_', '.')
}

// joinPairs joins alternating keys and values. It omits empty values.
func joinPairs(pairs []string, within, between byte) string {
	var b strings.Builder
	for i, s := range pairs {
		switch {
		case i%2 == 0 && i > 0:
			b.WriteByte(between)
		case i%2 == 1 && s != "":
			b.WriteByte(within)
		}
		b.WriteString(s)
	}
	return b.String()
}

func (f *matchedRule) decision(domain string, denied, shadow bool) Decision {
	d := Decision{Domain: domain, Name: f.rule.name, Path: f.rule.label.path, Detail: f.rule.label.detail(f.name), Denied: denied, Shadow: shadow}
	if denied {
		d.Client = joinPairs(f.name, '=', ' ')
	}
	return d
}

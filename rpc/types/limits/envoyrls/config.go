// Package envoyrls implements Envoy's rate limit service, envoy.service.ratelimit.v3.RateLimitService. Its limits have
// the YAML format of the reference implementation, github.com/envoyproxy/ratelimit.
//
// There is one intended difference: if one descriptor denies a request, no tokens are taken from the other descriptors' limits. In
// all other respects, the service behaves like the reference, including the windows and the order of matching.
package envoyrls

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// Domain is the compiled configuration of one domain.
type Domain struct {
	Name string
	root *level
	// Rules is the number of rate limits.
	Rules int
	// Memory is the estimated size in bytes of the YAML text plus its compiled form.
	Memory int64
}

// level holds sibling descriptors: the children of one descriptor, or the top-level descriptors of the domain.
type level struct {
	exact     map[string]*descriptor // by "key_value", or "key" for any value
	wildcards []*descriptor          // in the order of the file
}

// descriptor is a node of the configuration tree. It matches one entry of a request's descriptor.
type descriptor struct {
	key, value string
	rule       *rule  // nil if the descriptor has no rate limit
	children   *level // nested descriptors, or nil
	shared     bool   // all values that a wildcard matches share one counter
}

// rule is a rate limit.
type rule struct {
	name           string
	perUnit        uint32
	unit           string
	unitMultiplier uint32 // length of the window in units; 0 means 1
	unlimited      bool
	shadow         bool
	quota          bool     // quota_mode: denies only if all quota rules of the request are exceeded
	replaces       []string // names of rules that are ignored if this one matches
	label          label
}

// The YAML format.
type (
	yamlDomain struct {
		Domain      string           `yaml:"domain"`
		Descriptors []yamlDescriptor `yaml:"descriptors"`
	}
	yamlDescriptor struct {
		Key            string           `yaml:"key"`
		Value          string           `yaml:"value"`
		RateLimit      *yamlLimit       `yaml:"rate_limit"`
		Descriptors    []yamlDescriptor `yaml:"descriptors"`
		Shadow         bool             `yaml:"shadow_mode"`
		Quota          bool             `yaml:"quota_mode"`
		DetailedMetric bool             `yaml:"detailed_metric"`
		ValueToMetric  bool             `yaml:"value_to_metric"`
		ShareThreshold bool             `yaml:"share_threshold"`
		Metadata       map[string]any   `yaml:"metadata"`
	}
	yamlLimit struct {
		Name            string     `yaml:"name"`
		Unit            string     `yaml:"unit"`
		RequestsPerUnit uint32     `yaml:"requests_per_unit"`
		Unlimited       bool       `yaml:"unlimited"`
		Replaces        []yamlName `yaml:"replaces"`
	}
	yamlName struct {
		Name string `yaml:"name"`
	}
)

// unitMillis maps each unit to its length in milliseconds. The lengths are those of the reference implementation.
var unitMillis = map[string]fsm.Millis{
	"second": 1000, "minute": 60_000, "hour": 3_600_000, "day": 86_400_000, "week": 7 * 86_400_000,
	"month": 30 * 86_400_000, "year": 365 * 86_400_000,
}

// Parse compiles a YAML file.
func Parse(text string) (*Domain, error) {
	if err := checkSize(text); err != nil {
		return nil, err
	}

	d := yaml.NewDecoder(bytes.NewReader([]byte(text)))
	d.KnownFields(true)

	var file yamlDomain
	if err := d.Decode(&file); err != nil {
		return nil, fmt.Errorf("invalid configuration: %.1000s", err.Error()) // truncated, because it lists every error
	}

	if err := d.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) {
		return nil, errors.New("a file must have only one domain")
	}
	if file.Domain == "" {
		return nil, errors.New("domain is missing")
	}

	domain := &Domain{Name: file.Domain, Memory: int64(len(text))}
	var err error
	domain.root, err = domain.compile(file.Descriptors, file.Domain, nil)
	return domain, err
}

// compile compiles a list of sibling descriptors. parents are their ancestors, outermost first, and path identifies them in errors.
func (d *Domain) compile(list []yamlDescriptor, path string, parents []*yamlDescriptor) (*level, error) {
	if len(parents) >= maxDepth {
		return nil, fmt.Errorf("%s: nested more than %d levels deep", path, maxDepth)
	}

	l := &level{exact: make(map[string]*descriptor)}
	for i := range list {
		y := &list[i]
		if y.Key == "" {
			return nil, fmt.Errorf("%s: a descriptor has no key", path)
		}

		name := y.Key
		if y.Value != "" {
			name += "_" + y.Value
		}

		where := path + "." + name
		d.Memory += descriptorMemory + 2*int64(len(where))
		if d.Memory > maxDomainMemory {
			return nil, fmt.Errorf("the descriptors need more than %d MiB of memory: split the domain", maxDomainMemory>>20)
		}
		if l.exact[name] != nil {
			return nil, fmt.Errorf("%s: duplicate descriptor", where)
		}

		desc := &descriptor{key: y.Key, value: y.Value, shared: y.ShareThreshold}
		wildcard := strings.Contains(y.Value, "*")
		if y.ShareThreshold && !wildcard {
			return nil, fmt.Errorf("%s: share_threshold needs a value with a *", where)
		}

		var err error
		if desc.rule, err = compileRule(y, where); err != nil {
			return nil, err
		}

		chain := append(slices.Clip(parents), y)
		if desc.rule != nil {
			desc.rule.label = labelOf(chain)
			d.Rules++
		}

		if len(y.Descriptors) > 0 {
			if desc.children, err = d.compile(y.Descriptors, where, chain); err != nil {
				return nil, err
			}
		}

		if wildcard {
			l.wildcards = append(l.wildcards, desc)
		}
		l.exact[name] = desc
	}

	return l, nil
}

func compileRule(y *yamlDescriptor, where string) (*rule, error) {
	if y.RateLimit == nil {
		return nil, nil
	}

	r := &rule{
		name: y.RateLimit.Name, perUnit: y.RateLimit.RequestsPerUnit, unit: strings.ToLower(y.RateLimit.Unit),
		unlimited: y.RateLimit.Unlimited, shadow: y.Shadow, quota: y.Quota,
	}

	_, known := unitMillis[r.unit]
	switch {
	case r.unlimited && r.unit != "":
		return nil, fmt.Errorf("%s: unlimited cannot have a unit", where)
	case !r.unlimited && !known:
		return nil, fmt.Errorf("%s: unit %q: use second, minute, hour, day, week, month or year", where, y.RateLimit.Unit)
	case !r.unlimited:
		params := r.params()
		if err := params.Validate(); err != nil {
			return nil, fmt.Errorf("%s: requests_per_unit %d in a %s: %w", where, r.perUnit, r.unit, err)
		}
	}

	for _, other := range y.RateLimit.Replaces {
		if other.Name == "" || other.Name == r.name {
			return nil, fmt.Errorf("%s: replaces needs the name of another rule", where)
		}
		r.replaces = append(r.replaces, other.Name)
	}
	return r, nil
}

// params returns the parameters of the limit. As in the reference, windows are fixed and start at multiples of their
// length since 1970.
func (r *rule) params() limits.Params {
	return limits.Params{Algorithm: limits.FixedWindow, Rate: max(r.perUnit, 1), Window: r.window()}
}

func (r *rule) window() fsm.Millis {
	units := min(max(r.unitMultiplier, 1), limits.MaxWindow/1000) // so that the product below cannot overflow
	return min(unitMillis[r.unit]*fsm.Millis(units), limits.MaxWindow)
}

// entry is one key-value pair of a descriptor in an Envoy request.
type entry struct{ key, value string }

// find returns the rule for a descriptor, and the parts of its counter's name. The rule is nil if none matches. As in
// the reference, exact values come before wildcards, and wildcards before descriptors without a value. A rule matches only if its
// nesting depth equals the number of entries.
func (d *Domain) find(entries []entry) (*rule, []string) {
	l := d.root
	var name []string
	for i, e := range entries {
		if l == nil {
			return nil, nil
		}

		desc := l.match(e)
		if desc == nil {
			return nil, nil
		}

		value := e.value
		if desc.shared {
			value = desc.value
		}

		name = append(name, e.key, value)
		if i == len(entries)-1 {
			return desc.rule, name
		}
		l = desc.children
	}

	return nil, nil
}

func (l *level) match(e entry) *descriptor {
	if e.value != "" && !strings.Contains(e.value, "*") {
		if desc := l.exact[e.key+"_"+e.value]; desc != nil && desc.key == e.key {
			return desc
		}
	}

	for _, desc := range l.wildcards {
		if desc.key == e.key && matchWildcard(desc.value, e.value) {
			return desc
		}
	}

	if desc := l.exact[e.key]; desc != nil && desc.value == "" {
		return desc
	}
	return nil
}

// matchWildcard reports whether a value matches a pattern with at least one *. Each * stands for any text, including
// slashes and the empty text.
func matchWildcard(pattern, value string) bool {
	prefix, pattern, _ := strings.Cut(pattern, "*")
	value, ok := strings.CutPrefix(value, prefix)
	for ok {
		part, rest, more := strings.Cut(pattern, "*")
		if !more {
			return strings.HasSuffix(value, part)
		}
		_, value, ok = strings.Cut(value, part)
		pattern = rest
	}
	return false
}

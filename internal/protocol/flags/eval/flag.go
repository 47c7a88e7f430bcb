package eval

import (
	"cmp"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

const maxVariants, maxPrerequisites = 1000, 100

// flag is the compiled definition of a flag.
type flag struct {
	key                        any // the flag's key, always a string; see logic.Machine.Run
	enabled                    bool
	variants                   []variant // sorted by name
	defaultVariant, offVariant string    // each may be empty
	prerequisites              []prerequisite
	targeting                  *logic.Rule
	rollout                    *rollout

	// Caches, filled on first use.
	cachedMetadata atomic.Pointer[mergedMetadata]
	cachedFlagd    atomic.Pointer[string]
}

type variant struct {
	name, json string
	value      any
}

// onOff is the variant list of a plain boolean flag. All such flags share it to save memory.
var onOff = []variant{{"off", "false", false}, {"on", "true", true}}

type prerequisite struct{ flag, variant string }

// variant returns the variant with the given name, or nil.
func (f *flag) variant(name string) *variant {
	if i, ok := slices.BinarySearchFunc(f.variants, name, func(v variant, name string) int { return strings.Compare(v.name, name) }); ok {
		return &f.variants[i]
	}
	return nil
}

var flagFields = []string{"state", "variants", "defaultVariant", "targeting", "metadata", "description", "owners", "offVariant", "prerequisites", "rollout"}

// IsFlagField reports whether the definition of a flag may have a field of that name.
func IsFlagField(name string) bool { return slices.Contains(flagFields, cmp.Or(camelCase[name], name)) }

func (p *parser) flag(root field) {
	o := p.object(root, flagFields...)
	f := &flag{key: p.item.Key, enabled: p.either(o.get("state"), "ENABLED", "DISABLED")}
	p.item.flag = f
	if o.values["state"] == nil {
		p.failf("/state", `is missing; use "ENABLED" or "DISABLED"`)
	}

	p.annotations(o)
	f.variants = p.variants(o.get("variants"))
	f.defaultVariant = p.variantName(o.get("defaultVariant"))
	if f.offVariant = p.variantName(o.get("offVariant")); f.offVariant == "" {
		f.offVariant = f.impliedOffVariant()
	}

	f.prerequisites = p.prerequisites(o.get("prerequisites"))
	if len(f.prerequisites) > 0 && f.offVariant == "" {
		p.failf("/prerequisites", "set offVariant to the variant to serve when a prerequisite is not met")
	}

	if targeting := o.get("targeting"); len(optional[map[string]any](p, targeting)) > 0 {
		f.targeting = p.rule(targeting)
		if _, _, ok := logic.Operation(targeting.value); !ok {
			p.failf(targeting.pointer, "must be a rule: an object with one operator")
		}
		p.checkOutcomes(targeting)
	} else {
		delete(o.values, "targeting")
	}

	if rollout := o.get("rollout"); rollout.value != nil {
		f.rollout = p.rollout(rollout)
	}
}

// impliedOffVariant returns the off variant of a flag that does not set one: the variant named "off", or else one whose value is false.
func (f *flag) impliedOffVariant() string {
	if f.variant("off") != nil {
		return "off"
	}

	for _, v := range f.variants {
		if v.json == "false" {
			return v.name
		}
	}
	return ""
}

func (p *parser) variants(f field) []variant {
	values := optional[map[string]any](p, f)
	if len(values) == 0 || len(values) > maxVariants {
		p.failf(f.pointer, "a flag needs 1 to %d variants", maxVariants)
		return nil
	}

	if len(values) == len(onOff) && values["off"] == onOff[0].value && values["on"] == onOff[1].value {
		return onOff
	}

	variants := make([]variant, len(values))
	for i, name := range sortedKeys(values) {
		v, pointer := values[name], jsonvalue.Member(f.pointer, name)
		variants[i] = variant{name, jsonvalue.Format(v), v}
		p.checkKey(pointer, name)
		p.item.memoryBytes += elementMemory + len(variants[i].json) + valueMemory(v)

		if _, isList := v.([]any); isList || v == nil {
			p.failf(pointer, "must be a boolean, a string, a number or an object, not %s", logic.TypeOf(v))
		}
		if got, want := logic.TypeOf(v), logic.TypeOf(variants[0].value); got != want {
			p.failf(pointer, "is %s, but %q is %s; all variants must have the same type", got, variants[0].name, want)
		}
	}

	return variants
}

// variantName returns the name of one of the flag's variants, or "" if the field is absent.
func (p *parser) variantName(f field) string {
	name := optional[string](p, f)
	if p.err == nil && name != "" && p.item.flag.variant(name) == nil {
		p.failf(f.pointer, "unknown variant %.64q; the variants are %.256s", name, strings.Join(p.item.Variants(), ", "))
	}
	return name
}

// checkOutcomes reports unknown variant names among the results of the operators "if" and "fractional".
func (p *parser) checkOutcomes(rule field) {
	// An invalid rule may have arbitrarily long operator names, which would be copied into every JSON pointer below.
	if p.err != nil {
		return
	}
	if _, ok := rule.value.(string); ok {
		p.variantName(rule)
	}

	op, argument, _ := logic.Operation(rule.value)
	args, _ := argument.([]any)
	for i, arg := range args {
		pointer := jsonvalue.Element(jsonvalue.Member(rule.pointer, op), i)
		if share, _ := arg.([]any); op == "fractional" && len(share) > 0 {
			p.checkOutcomes(field{share[0], pointer + "/0"})
		} else if (op == "if" || op == "?:") && (i%2 == 1 || i == len(args)-1) {
			p.checkOutcomes(field{arg, pointer})
		}
	}
}

func (p *parser) prerequisites(f field) (list []prerequisite) {
	for _, element := range p.list(f, maxPrerequisites) {
		o := p.object(element, "flag", "variant")
		name := Name{Flag, p.requiredString(o.get("flag"))}
		if p.used[name] {
			p.failf(element.pointer, "%s is already a prerequisite", name)
		}
		p.addReference(name, o.get("flag").pointer)
		list = append(list, prerequisite{name.Key, p.requiredString(o.get("variant"))})
	}
	return list
}

package eval

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// Limits in bytes on the segments and prerequisites that are inlined into one flag, and into all flags of a document.
const maxInlinedPerFlag, maxInlinedPerDocument = 2 << 20, 16 << 20

// Inlined operations and list elements are charged these sizes, which exceed their real sizes because they are slow to build.
const operationBytes, elementBytes = 32, 4

// Flagd returns the set as a document without extensions, from which flagd computes the same results. Segments,
// prerequisites, rollouts and kill switches are rewritten in flagd's own terms. Flags for which that is not possible are left out.
func (s *Set) Flagd() (document []byte, leftOut []string) {
	var top, flags members
	budget := maxInlinedPerDocument
	segments := map[*Item]any{}
	for item := range s.All(Flag, "") {
		t := translator{set: s, segments: segments, root: item, maxBytes: min(budget, maxInlinedPerFlag)}
		if text := t.translateCached(); t.failed {
			leftOut = append(leftOut, item.Key)
		} else {
			flags.add(item.Key, text)
		}
		budget -= t.inlinedBytes
	}

	top.add("$schema", jsonvalue.Format(schemaURL))
	if metadata := s.Metadata(); metadata != nil {
		top.add("metadata", jsonvalue.Format(metadata))
	}

	top.add("flags", flags.object())
	return []byte(top.object()), leftOut
}

// OmittedByFlagd returns those of the given flags that Flagd omits. It ignores how much of the inlining budget other flags use.
func (s *Set) OmittedByFlagd(keys []string) (leftOut []string) {
	budget := maxInlinedPerDocument
	segments := map[*Item]any{}
	for _, key := range keys {
		if item := s.Get(Name{Flag, key}); item != nil {
			t := translator{set: s, segments: segments, root: item, maxBytes: min(budget, maxInlinedPerFlag)}
			if t.translateCached(); t.failed {
				leftOut = append(leftOut, key)
			}
			budget -= t.inlinedBytes
		}
	}
	return leftOut
}

// translator converts one flag to flagd's format.
type translator struct {
	set                    *Set
	segments               map[*Item]any // caches segments converted to rules; shared by the flags of a document
	root                   *Item         // the flag that is being translated
	inlinedBytes, maxBytes int           // size of the inlined rules so far, and its limit
	depth                  int           // nesting of inlined items
	failed                 bool          // flagd's format cannot express the flag
}

func call(operator string, args ...any) any { return map[string]any{operator: args} }
func variable(path string) any              { return map[string]any{"var": path} }

func nameOrNull(name string) any {
	if name == "" {
		return nil
	}
	return name
}

// translateCached returns the translation of the flag. Every change of the set regenerates the whole document, so the
// translation of a flag without dependencies is cached.
func (t *translator) translateCached() string {
	item := t.root
	if len(item.refs) > 0 || item.Killed != "" || t.set.oldSplit() {
		return t.translate()
	}

	if text := item.flag.cachedFlagd.Load(); text != nil {
		return *text
	}

	text := t.translate()
	if text == item.JSON {
		text = item.JSON // share the memory
	}
	if !t.failed {
		item.flag.cachedFlagd.Store(&text)
	}
	return text
}

func (t *translator) translate() string {
	item, fields := t.root, t.root.definition()
	t.checkNumbers(fields["variants"])
	plain := map[string]any{
		"state": fields["state"], "variants": fields["variants"], "defaultVariant": nameOrNull(cmp.Or(item.Killed, item.flag.defaultVariant)),
	}
	if item.Killed != "" {
		plain["state"] = "ENABLED"
		t.failIf(item.flag.variant(item.Killed) == nil) // flagd would reject the whole document
	}

	if item.metadata != nil {
		plain["metadata"] = item.metadata
	}

	if _, fixed := item.staticDecision(nil); !fixed {
		// flagd looks up a variant by the JSON text of the rule's result, so it cannot find names that need escaping in JSON.
		t.failIf(strings.ContainsAny(strings.Join(item.Variants(), ""), "\"\\<>&\u2028\u2029"))
		rule := t.withPrerequisites(item, t.targetingRule(item, fields), item.flag.offVariant)
		if _, _, ok := logic.Operation(rule); !ok {
			rule = call("if", true, rule) // targeting must be an operation
		}
		plain["targeting"] = rule
	}

	if t.failed {
		return ""
	}
	return jsonvalue.Format(plain)
}

func (t *translator) failIf(condition bool) { t.failed = t.failed || condition }

// checkNumbers fails the translation on integers that flagd would round, because it represents numbers as floats.
func (t *translator) checkNumbers(v any) {
	switch v := v.(type) {
	case int64:
		t.failIf(v >= 1<<53 || v <= -1<<53)
	case uint64:
		t.failed = true
	case []any:
		for _, element := range v {
			t.checkNumbers(element)
		}
	case map[string]any:
		for _, member := range v {
			t.checkNumbers(member)
		}
	}
}

// inline converts a referenced item to a rule with convert, or fails the translation if that would exceed the limits.
func (t *translator) inline(name Name, convert func(*Item) any) any {
	item := t.set.Get(name)
	if t.failIf(item == nil || t.depth == maxChainLength || t.inlinedBytes+len(item.JSON) > t.maxBytes); t.failed {
		return nil
	}
	if name.Kind == Flag { // a flag, unlike a segment, is parsed again for each use
		t.inlinedBytes += len(item.JSON)
	}

	t.depth++
	defer func() { t.depth-- }()
	return convert(item)
}

// spend charges a part of an inlined rule to the budget. A translation can be many times as large as its definition.
func (t *translator) spend(part any) {
	if t.depth == 0 || t.failed {
		return
	}

	switch part := part.(type) {
	case []any:
		t.inlinedBytes += elementBytes * len(part)
	case json.RawMessage:
		t.inlinedBytes += len(part)
	default:
		if _, _, ok := logic.Operation(part); ok {
			t.inlinedBytes += operationBytes
		} else {
			t.inlinedBytes += len(jsonvalue.Format(part))
		}
	}

	t.failIf(t.inlinedBytes > t.maxBytes)
}

// withPrerequisites returns a rule that evaluates to met if the prerequisites of a flag are met, and to unmet otherwise.
func (t *translator) withPrerequisites(item *Item, met, unmet any) any {
	var conditions []any
	for _, p := range item.flag.prerequisites {
		conditions = append(conditions, t.inline(Name{Flag, p.flag}, func(needed *Item) any { return t.servesRule(needed, p.variant) }))
	}

	if conditions == nil {
		return met
	}
	return call("if", call("and", conditions...), met, unmet)
}

// servesRule returns a rule that reports whether a flag serves a variant.
func (t *translator) servesRule(item *Item, variant string) any {
	if d, ok := item.staticDecision(nil); ok {
		return d.variant == variant
	}

	results := []any{variant}
	if v, err := jsonvalue.Parse([]byte(variant), 0); err == nil {
		if name, _ := logic.VariantName(v); name == variant {
			results = append(results, v) // true selects the variant "true"
		}
	}

	if variant == item.flag.defaultVariant {
		results = append(results, nil)
	}

	fields := item.definition()
	for i, result := range results {
		results[i] = call("===", t.targetingRule(item, fields), result)
	}
	return t.withPrerequisites(item, call("or", results...), variant == item.flag.offVariant)
}

// targetingRule returns the targeting and the rollout of a flag as one rule.
func (t *translator) targetingRule(item *Item, fields map[string]any) any {
	targeting := t.rule(item, fields["targeting"])
	r := item.flag.rollout
	if r == nil {
		return targeting
	}

	buckets := r.bucketsRule()
	args := []any{[]any{r.variant, buckets}, []any{nameOrNull(item.flag.defaultVariant), call("-", rolloutBuckets, buckets)}}

	written, _ := fields["rollout"].(map[string]any)
	if by := bucketingRule(written["bucketBy"]); by != nil {
		args = slices.Insert(args, 0, by)
	}

	rollout := call("if", call(">=", buckets, rolloutBuckets), r.variant, t.rule(item, call("fractional", args...)))
	if targeting == nil {
		return rollout
	}

	// JsonLogic has no variables, so the targeting appears twice, and counts twice towards the limits.
	return call("if", call("===", targeting, nil), rollout, t.rule(item, fields["targeting"]))
}

// rule returns a copy of a rule with its segments inlined. owner is the flag that the rule belongs to.
func (t *translator) rule(owner *Item, rule any) any {
	if t.spend(rule); t.failed {
		return nil
	}

	if list, ok := rule.([]any); ok {
		copied := make([]any, len(list))
		for i, element := range list {
			copied[i] = t.rule(owner, element)
		}
		return copied
	}

	op, argument, ok := logic.Operation(rule)
	isPrerequisite := owner != t.root // in an inlined prerequisite, flagd would use the key of t.root
	switch {
	case !ok:
		t.checkNumbers(rule)
		return rule
	case op == "$ref":
		name, _ := argument.(string)
		return t.inline(Name{Segment, name}, func(segment *Item) any {
			if t.segments[segment] == nil {
				t.segments[segment] = segmentRule(segment.definition())
			}
			return t.rule(owner, t.segments[segment])
		})
	case op == "var" && isPrerequisite && argument == logic.FlagKey:
		t.spend(owner.Key)
		return owner.Key
	}

	argument = t.rule(owner, argument)
	switch op {
	case "var":
		t.failIf(isPrerequisite && argument != logic.Timestamp && logic.ReadsBuiltins(argument))
	case "all", "some", "none", "filter", "map", "reduce":
		// flagd does not evaluate the elements of a list literal that is passed to a loop, unless it is wrapped in "merge".
		if args, _ := argument.([]any); len(args) > 0 {
			if list, ok := args[0].([]any); ok {
				args[0] = call("merge", list)
			}
		}
	case "fractional":
		if settings := t.set.Get(Name{Kind: Settings}); t.set.oldSplit() {
			t.failIf(!settings.providersUseOldSplit || isPrerequisite) // by default, the old algorithm hashes the flag's key too
		}
		t.failIf(isPrerequisite && !hasBucketingValue(argument))
	case "==", "!=", "<", "<=", ">", ">=":
		// flagd cannot compare its timestamp with the text of a time.
		if args, _ := argument.([]any); slices.ContainsFunc(args, isTimestamp) {
			for i := range args {
				if at, ok := logic.ParseTime(args[i]); ok {
					args[i] = logic.UnixSeconds(at)
				}
			}
		}
	}

	return map[string]any{op: argument}
}

// hasBucketingValue reports whether the arguments of "fractional" begin with an explicit value to hash. Without one, flagd hashes
// the list [flag key, targeting key], which cannot be written as an explicit value.
func hasBucketingValue(argument any) bool {
	args, _ := argument.([]any)
	if len(args) == 0 {
		return false
	}
	_, isShare := args[0].([]any)
	return !isShare
}

// segmentRule converts the definition of a segment to a plain JsonLogic rule.
func segmentRule(fields map[string]any) any {
	if fields["keys"] == nil {
		return fields["rule"]
	}

	attribute, _ := fields["attribute"].(string)
	v := variable(cmp.Or(attribute, logic.TargetingKey))

	// "cat" converts a number to a string key, but fails on booleans, lists and objects, so those are excluded first. Lists and
	// objects are the values for which v === v is false.
	listed := call("and", call("!==", v, nil), call("!==", v, true), call("!==", v, false), call("===", v, v),
		call("in", call("cat", v), json.RawMessage(jsonvalue.Format(fields["keys"]))))
	if fields["rule"] == nil {
		return listed
	}
	return call("or", listed, fields["rule"])
}

package eval

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// The bytes that may be inlined into one flag, and into all flags of a document.
const maxInlinedPerFlag, maxInlined = 2 << 20, 16 << 20

// Inlined operations and list elements are charged these sizes, which exceed their real sizes because they are slow to build.
const operationBytes, elementBytes = 32, 4

// Flagd returns the set as a document without extensions, from which flagd computes the same results. Segments,
// prerequisites, rollouts and kills become plain targeting. Flags for which that is not possible are left out.
func (s *Set) Flagd() (document []byte, leftOut []string) {
	var top, flags members
	budget := maxInlined
	segments := map[*Item]any{}
	for item := range s.All(Flag, "") {
		t := translator{set: s, segments: segments, root: item, limit: min(budget, maxInlinedPerFlag)}
		if text := t.cached(); t.failed {
			leftOut = append(leftOut, item.Key)
		} else {
			flags.add(item.Key, text)
		}
		budget -= t.inlined
	}

	top.add("$schema", jsonvalue.Format(schemaURL))
	if metadata := s.Metadata(); metadata != nil {
		top.add("metadata", jsonvalue.Format(metadata))
	}

	top.add("flags", flags.object())
	return []byte(top.object()), leftOut
}

// LeftOut returns those of the given flags that Flagd omits. It ignores how much of the inlining budget other flags use.
func (s *Set) LeftOut(keys []string) (leftOut []string) {
	budget := maxInlined
	segments := map[*Item]any{}
	for _, key := range keys {
		if item := s.Get(Name{Flag, key}); item != nil {
			t := translator{set: s, segments: segments, root: item, limit: min(budget, maxInlinedPerFlag)}
			if t.cached(); t.failed {
				leftOut = append(leftOut, key)
			}
			budget -= t.inlined
		}
	}
	return leftOut
}

// translator converts one flag to flagd's format.
type translator struct {
	set            *Set
	segments       map[*Item]any // as rules; shared by the flags of a document
	root           *Item
	inlined, limit int // bytes
	depth          int
	failed         bool
}

func call(operator string, args ...any) any { return map[string]any{operator: args} }
func variable(path string) any              { return map[string]any{"var": path} }

func nameOrNull(name string) any {
	if name == "" {
		return nil
	}
	return name
}

// cached returns the translation of the flag. Every change needs a whole new document, so the translation of a flag without
// dependencies is cached.
func (t *translator) cached() string {
	item := t.root
	if len(item.uses) > 0 || item.Killed != "" || t.set.oldSplit() {
		return t.translate()
	}

	if text := item.flag.flagd.Load(); text != nil {
		return *text
	}

	text := t.translate()
	if text == item.JSON {
		text = item.JSON // share the memory
	}
	if !t.failed {
		item.flag.flagd.Store(&text)
	}
	return text
}

func (t *translator) translate() string {
	item, fields := t.root, t.root.definition()
	t.checkNumbers(fields["variants"])
	plain := map[string]any{
		"state": fields["state"], "variants": fields["variants"], "defaultVariant": nameOrNull(cmp.Or(item.Killed, item.flag.fallback)),
	}
	if item.Killed != "" {
		plain["state"] = "ENABLED"
		t.failIf(item.flag.variant(item.Killed) == nil) // flagd would reject the whole document
	}

	if item.metadata != nil {
		plain["metadata"] = item.metadata
	}

	if _, fixed := item.fixed(nil); !fixed {
		// flagd looks a result up by its JSON text, so it does not find names that JSON escapes.
		t.failIf(strings.ContainsAny(strings.Join(item.Variants(), ""), "\"\\<>&\u2028\u2029"))
		rule := t.guard(item, t.choice(item, fields), item.flag.off)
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
	if t.failIf(item == nil || t.depth == maxChain || t.inlined+len(item.JSON) > t.limit); t.failed {
		return nil
	}
	if name.Kind == Flag { // unlike a segment, it is parsed for each use
		t.inlined += len(item.JSON)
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
		t.inlined += elementBytes * len(part)
	case json.RawMessage:
		t.inlined += len(part)
	default:
		if _, _, ok := logic.Operation(part); ok {
			t.inlined += operationBytes
		} else {
			t.inlined += len(jsonvalue.Format(part))
		}
	}

	t.failIf(t.inlined > t.limit)
}

// guard returns a rule that evaluates to met if the prerequisites of a flag are met, and to unmet otherwise.
func (t *translator) guard(item *Item, met, unmet any) any {
	var conditions []any
	for _, p := range item.flag.prerequisites {
		conditions = append(conditions, t.inline(Name{Flag, p.flag}, func(needed *Item) any { return t.serves(needed, p.variant) }))
	}

	if conditions == nil {
		return met
	}
	return call("if", call("and", conditions...), met, unmet)
}

// serves returns a rule that reports whether a flag serves a variant.
func (t *translator) serves(item *Item, variant string) any {
	if d, ok := item.fixed(nil); ok {
		return d.variant == variant
	}

	results := []any{variant}
	if v, err := jsonvalue.Parse([]byte(variant), 0); err == nil {
		if name, _ := logic.Name(v); name == variant {
			results = append(results, v) // true selects the variant "true"
		}
	}

	if variant == item.flag.fallback {
		results = append(results, nil)
	}

	fields := item.definition()
	for i, result := range results {
		results[i] = call("===", t.choice(item, fields), result)
	}
	return t.guard(item, call("or", results...), variant == item.flag.off)
}

// choice returns the targeting and the rollout of a flag as one rule.
func (t *translator) choice(item *Item, fields map[string]any) any {
	targeting := t.rule(item, fields["targeting"])
	r := item.flag.rollout
	if r == nil {
		return targeting
	}

	buckets := r.bucketsRule()
	args := []any{[]any{r.variant, buckets}, []any{nameOrNull(item.flag.fallback), call("-", rolloutBuckets, buckets)}}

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

// rule returns a copy of a rule of the flag owner, with segments inlined.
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
	foreign := owner != t.root // flagd knows only the key of the root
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
	case op == "var" && foreign && argument == logic.FlagKey:
		t.spend(owner.Key)
		return owner.Key
	}

	argument = t.rule(owner, argument)
	switch op {
	case "var":
		t.failIf(foreign && argument != logic.Timestamp && logic.ReadsBuiltins(argument))
	case "all", "some", "none", "filter", "map", "reduce":
		// flagd does not evaluate the elements of a list that is written in a loop, but it does in a merge.
		if args, _ := argument.([]any); len(args) > 0 {
			if list, ok := args[0].([]any); ok {
				args[0] = call("merge", list)
			}
		}
	case "fractional":
		if settings := t.set.Get(Name{Kind: Settings}); t.set.oldSplit() {
			t.failIf(!settings.oldProviders || foreign) // without a value, the old split also hashes the flag's key
		}
		t.failIf(foreign && !hasBucketingValue(argument))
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

// hasBucketingValue reports whether a fractional with this argument hashes a value of its own. Otherwise it hashes the
// list of the flag key and the targeting key, which no bucketing value can imitate.
func hasBucketingValue(argument any) bool {
	args, _ := argument.([]any)
	if len(args) == 0 {
		return false
	}
	_, isShare := args[0].([]any)
	return !isShare
}

func segmentRule(fields map[string]any) any {
	if fields["keys"] == nil {
		return fields["rule"]
	}

	attribute, _ := fields["attribute"].(string)
	v := variable(cmp.Or(attribute, logic.TargetingKey))

	// cat turns a number into a key, but fails on booleans, and on lists and objects, which differ from themselves.
	listed := call("and", call("!==", v, nil), call("!==", v, true), call("!==", v, false), call("===", v, v),
		call("in", call("cat", v), json.RawMessage(jsonvalue.Format(fields["keys"]))))
	if fields["rule"] == nil {
		return listed
	}
	return call("or", listed, fields["rule"])
}

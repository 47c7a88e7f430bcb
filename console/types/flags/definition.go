package flags

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// maxRules is the maximum number of targeting rules that are shown as sentences.
const maxRules = 100

// object is a decoded JSON object.
type object = map[string]any

// as returns v as a T, or the zero value if it is something else.
func as[T any](v any) T {
	t, _ := v.(T)
	return t
}

// parse decodes a flag or segment definition that has already been validated. It returns nil for an empty string.
func parse(definition string) object {
	v, _ := jsonvalue.Parse([]byte(definition), len(definition))
	return as[object](v)
}

// item is a flag or segment with the fields of its definition.
type item struct {
	*pb.Item
	Def object
}

func decode(it *pb.Item) *item { return &item{it, parse(it.Definition)} }

// JSON returns the definition, formatted for display.
func (it *item) JSON() string { return pretty(it.Definition) }

// Compiled returns the item in the parsed form that nodes use for evaluation.
func (it *item) Compiled() (*eval.Item, error) {
	return eval.Parse(eval.Name{Kind: eval.Kind(it.Kind), Key: it.Key}, []byte(it.Definition))
}

// Default returns the default variant, if any.
func (it *item) Default() string { return as[string](it.Def["defaultVariant"]) }

// Disabled reports whether the flag's state is DISABLED. Clients then use their own default, unless the flag is killed.
func (it *item) Disabled() bool { return it.Def["state"] == "DISABLED" }

// Variants returns the JSON value of each variant, by variant name.
func (it *item) Variants() map[string]string {
	values := map[string]string{}
	for name, v := range as[object](it.Def["variants"]) {
		values[name] = jsonvalue.Format(v)
	}
	return values
}

// Type returns the JSON type of the flag's variants, which all have the same type.
func (it *item) Type() (name string) {
	for _, v := range as[object](it.Def["variants"]) {
		_, name, _ = strings.Cut(logic.TypeOf(v), " ") // strip the leading "a" or "an"
	}
	return name
}

// Summary says in a few words what a flag serves, or what a segment contains.
func (it *item) Summary() string {
	var parts []string
	count := func(n int, noun string) {
		if n == 1 {
			parts = append(parts, "1 "+noun)
		} else if n > 1 {
			parts = append(parts, fmt.Sprint(n, " ", noun, "s"))
		}
	}

	switch {
	case it.Kind == string(eval.Segment):
		if count(len(as[[]any](it.Def["keys"])), "key"); it.Def["rule"] != nil {
			parts = append(parts, describeCondition(it.Def["rule"]))
		}
		return cmp.Or(strings.Join(parts, ", or "), "no keys")
	case it.KilledVariant != "":
		return it.KilledVariant
	case it.Disabled():
		return clientDefault
	}

	count(len(as[[]any](it.Def["prerequisites"])), "prerequisite")
	if count((len(branches(it.Def))+1)/2, "rule"); it.Def["rollout"] != nil {
		parts = append(parts, "a rollout")
	}
	if len(parts) == 0 {
		return cmp.Or(it.Default(), clientDefault)
	}
	return "by " + strings.Join(parts, ", ")
}

// branches returns a flag's targeting as the arguments of a JsonLogic "if": pairs of condition and result, optionally followed by
// an else result.
func branches(flag object) []any {
	op, argument, ok := logic.Operation(flag["targeting"])
	if args, isList := argument.([]any); isList && (op == "if" || op == "?:") {
		if len(args)%2 == 1 && args[len(args)-1] == nil {
			return args[:len(args)-1]
		}
		return args
	} else if ok {
		return []any{flag["targeting"]}
	}
	return nil
}

// setBranches is the inverse of branches.
func setBranches(flag object, args []any) {
	switch {
	case len(args) == 0:
		delete(flag, "targeting")
	case len(args) > 1:
		flag["targeting"] = object{"if": args}
	case len(as[object](args[0])) > 0:
		flag["targeting"] = args[0]
	default: // targeting cannot be a constant
		flag["targeting"] = object{"if": []any{true, args[0]}}
	}
}

// rule is one step in the evaluation of a flag, as shown to the user. Kind and Position correspond to DecidedBy and Position in
// pb.ExplainResponse.
type rule struct {
	Kind     string
	Position int
	When     string
	Serve    string
	Up, Down int // the target positions of the move buttons, or 0 if the rule cannot move that way
}

// Rules returns the flag's evaluation steps in order: prerequisites, targeting rules, rollout and default.
func (it *item) Rules() (rules []rule) {
	for i, p := range as[[]any](it.Def["prerequisites"]) {
		when := fmt.Sprintf("Unless flag %s serves %s", as[object](p)["flag"], as[object](p)["variant"])
		rules = append(rules, rule{Kind: "prerequisite", Position: i + 1, When: when, Serve: "the off variant"})
	}

	fallbackLabel := func() string {
		if len(rules) == 0 {
			return "For all clients"
		}
		return "Otherwise"
	}

	args := branches(it.Def)
	position := 0
	for pair := range slices.Chunk(args, 2) {
		if position++; position > maxRules {
			rules = append(rules, rule{Kind: "more", When: "If a later rule applies", Serve: "its variant: see the JSON"})
			break
		}

		r := rule{Kind: "rule", Position: position, When: fallbackLabel(), Serve: describeResult(pair[len(pair)-1])}
		if len(pair) == 2 {
			r.When = "If " + describeCondition(pair[0])
			r.Up = position - 1
		}

		if position < len(args)/2 {
			r.Down = position + 1
		}
		rules = append(rules, r)
	}

	if rollout := as[object](it.Def["rollout"]); rollout != nil {
		rules = append(rules, rule{Kind: "rollout", When: describeRollout(rollout), Serve: as[string](rollout["variant"]) + ", else the default"})
	}
	return append(rules, rule{Kind: "default", When: fallbackLabel(), Serve: cmp.Or(it.Default(), clientDefault)})
}

// pretty indents a definition, but keeps short values on one line, so that a short targeting rule is a single line in the editor
// and in diffs.
func pretty(definition string) string {
	if definition == "" {
		return ""
	}
	return indent(parse(definition), "\n")
}

// indent formats v as indented JSON. newline is a line break followed by the current indentation.
func indent(v any, newline string) string {
	const maxInlineBytes, maxIndent = 52, 16
	flat := jsonvalue.Format(v)
	inner := newline + "  "
	if (len(flat) <= maxInlineBytes && newline != "\n") || len(newline) > maxIndent {
		return flat
	}

	var parts []string
	for _, key := range slices.Sorted(maps.Keys(as[object](v))) {
		parts = append(parts, jsonvalue.Format(key)+": "+indent(as[object](v)[key], inner))
	}

	for _, element := range as[[]any](v) {
		parts = append(parts, indent(element, inner))
	}

	if parts == nil {
		return flat
	}
	return flat[:1] + inner + strings.Join(parts, ","+inner) + newline + flat[len(flat)-1:]
}

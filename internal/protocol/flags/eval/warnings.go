package eval

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// Warnings returns warnings about the parts of a definition that are valid but probably mistakes.
func (it *Item) Warnings() (warnings []string) {
	if !slices.ContainsFunc([]string{`"targeting":`, `"rule":`, `"rollout":`}, func(name string) bool { return strings.Contains(it.JSON, name) }) {
		return nil
	}

	fields := it.definition()
	if it.Kind == Segment {
		return ruleWarnings(fields["rule"], true)
	}
	if it.flag == nil {
		return nil
	}

	warnings = ruleWarnings(fields["targeting"], false)
	results := outcomes(fields["targeting"])
	if slices.ContainsFunc(results, isBooleanRule) && it.flag.variant("true") == nil && it.flag.variant("false") == nil {
		warnings = append(warnings, `the targeting gives true or false, which are not names of variants; write {"if": [CONDITION, "VARIANT"]}`)
	}

	if rollout, has := fields["rollout"].(map[string]any); has {
		if rollout["variant"] == fields["defaultVariant"] {
			warnings = append(warnings, "the rollout changes nothing, because its variant is the default variant")
		}
		if !slices.ContainsFunc(results, func(rule any) bool { _, isName := logic.VariantName(rule); return !isName || rule == "" }) {
			warnings = append(warnings, "the rollout reaches no client, because the targeting decides for all; remove its last branch")
		}
	}
	return warnings
}

// operationOf returns a rule's operator and arguments. op is "" if the rule is not an operation.
func operationOf(rule any) (op string, args []any) {
	op, argument, _ := logic.Operation(rule)
	if list, isList := argument.([]any); isList {
		return op, list
	}
	return op, []any{argument}
}

// outcomes returns the possible results of a rule, flattening nested ifs. nil stands for a missing else branch.
func outcomes(rule any) (branches []any) {
	op, args := operationOf(rule)
	if op != "if" && op != "?:" {
		return []any{rule}
	}

	for i := 1; i < len(args); i += 2 {
		branches = append(branches, outcomes(args[i])...)
	}

	if len(args)%2 == 0 {
		return append(branches, nil)
	}
	return append(branches, outcomes(args[len(args)-1])...)
}

// isBooleanRule reports whether a rule always evaluates to true or false.
func isBooleanRule(rule any) bool {
	op, args := operationOf(rule)
	if op == "and" || op == "or" {
		return len(args) > 0 && !slices.ContainsFunc(args, func(arg any) bool { return !isBooleanRule(arg) })
	}
	return op == "$ref" || logic.IsPredicate(op)
}

// ruleWarnings returns the warnings for a rule. isCondition is true if the rule's result is used as a boolean.
func ruleWarnings(rule any, isCondition bool) (warnings []string) {
	op, args := operationOf(rule)
	switch {
	case op == "":
		return nil
	case op == "fractional":
		warnings = splitWarnings(args, isCondition)
	case op == "var" && len(args) > 0:
		if path, _ := args[0].(string); strings.HasPrefix(path, "$flagd.") && path != logic.Timestamp && path != "$flagd.flagKey" {
			warnings = append(warnings, fmt.Sprintf("%.64s does not exist: use %s or $flagd.flagKey", path, logic.Timestamp))
		}
	case slices.Contains(orderings, op) && slices.ContainsFunc(args, isTimestamp) && slices.ContainsFunc(args, isMilliseconds):
		warnings = append(warnings, logic.Timestamp+" is in seconds, but is compared with milliseconds")
	}

	for i, arg := range args {
		argIsCondition := op == "!" || op == "!!" || (isCondition && (op == "and" || op == "or"))
		if op == "if" || op == "?:" {
			argIsCondition = isCondition || (i%2 == 0 && i < len(args)-1)
		}
		warnings = append(warnings, ruleWarnings(arg, argIsCondition)...)
	}
	return warnings
}

// isMilliseconds reports whether v is a number too large to be a plausible Unix time in seconds.
func isMilliseconds(v any) bool {
	const secondsUntilYear5000 = 1e11
	if logic.TypeOf(v) != "a number" {
		return false
	}
	n, _ := strconv.ParseFloat(jsonvalue.Format(v), 64) // it is a number
	return n > secondsUntilYear5000
}

// splitWarnings returns the warnings for the arguments of a "fractional".
func splitWarnings(args []any, isCondition bool) (warnings []string) {
	alwaysTrue := true
	noWeight := true
	for i, arg := range args {
		share, isShare := arg.([]any)
		if text, isText := arg.(string); isText && i == 0 {
			warnings = append(warnings, fmt.Sprintf(`fractional hashes the constant %.64q, so all clients get one variant; write {"var": NAME}`, text))
		}

		if isShare && len(share) > 0 {
			name, _ := share[0].(string)
			alwaysTrue = alwaysTrue && name != ""
			noWeight = noWeight && len(share) > 1 && jsonvalue.Format(share[1]) == "0"
		}
	}

	if isCondition && alwaysTrue {
		warnings = append(warnings, `fractional gives a name, which as a condition is true for all clients; compare it with "=="`)
	}
	if noWeight {
		warnings = append(warnings, "all weights of a fractional are 0")
	}
	return warnings
}

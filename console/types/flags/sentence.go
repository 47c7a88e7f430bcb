package flags

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// The functions in this file render JsonLogic as English. Anything that they cannot express exactly is shown as JSON.

const clientDefault = "the client's default"

type comparison struct{ Op, Words string }

var comparisons = []comparison{
	{"in", "is one of"}, {"==", "is"}, {"!=", "is not"}, {"starts_with", "starts with"}, {"ends_with", "ends with"},
	{"<", "is less than"}, {"<=", "is at most"}, {">", "is greater than"}, {">=", "is at least"},
	{"===", "is exactly"}, {"!==", "is not exactly"},
}

// comparisonPhrase returns the English phrase for a comparison operator, or "" if op is not a comparison.
func comparisonPhrase(op string) string {
	if i := slices.IndexFunc(comparisons, func(c comparison) bool { return c.Op == op }); i >= 0 {
		return comparisons[i].Words
	}
	return ""
}

// abridge truncates text to 500 characters.
func abridge(text string) string {
	if short := fmt.Sprintf("%.500s", text); short != text {
		return short + "…"
	}
	return text
}

// operation splits a JsonLogic expression into its operator and arguments. op is empty for a constant.
func operation(v any) (op string, args []any) {
	op, argument, ok := logic.Operation(v)
	if !ok {
		return "", nil
	}

	if args, ok = argument.([]any); !ok {
		args = []any{argument}
	}
	return op, args
}

// join describes each value with describe and joins the results. Long lists are abbreviated.
func join(values []any, separator string, describe func(any) string) string {
	const maxListed = 12
	var parts []string
	for _, v := range values[:min(len(values), maxListed)] {
		parts = append(parts, describe(v))
	}

	if len(values) > maxListed {
		parts = append(parts, fmt.Sprint(len(values)-maxListed, " more"))
	}
	return abridge(strings.Join(parts, separator))
}

// describeOperand returns the name of a plain variable, and JSON for any other expression.
func describeOperand(v any) string {
	if op, args := operation(v); op == "var" && len(args) == 1 && as[string](args[0]) != "" {
		return abridge(as[string](args[0]))
	}
	return abridge(jsonvalue.Format(v))
}

// describeCondition renders a JsonLogic condition as an English clause.
func describeCondition(v any) string {
	switch op, args := operation(v); {
	case len(args) == 0:
	case op == "and" || op == "or":
		return join(args, " "+op+" ", func(part any) string {
			if inner, _ := operation(part); inner == "and" || inner == "or" {
				return "(" + describeCondition(part) + ")"
			}
			return describeCondition(part)
		})
	case op == "!":
		return "not (" + describeCondition(args[0]) + ")"
	case op == "$ref":
		return "the client is in segment " + as[string](args[0])
	case op == "var":
		return describeOperand(v) + " counts as true"
	case op == "sem_ver" && len(args) == 3:
		return fmt.Sprintf("version %s %s %s", describeOperand(args[0]), strings.Trim(describeOperand(args[1]), `"`), describeOperand(args[2]))
	case len(args) != 2:
	case op == "in" && len(as[[]any](args[1])) > 0:
		return describeOperand(args[0]) + " is one of " + join(as[[]any](args[1]), ", ", describeOperand)
	case op == "in":
		return describeOperand(args[1]) + " contains " + describeOperand(args[0])
	case comparisonPhrase(op) != "":
		return describeOperand(args[0]) + " " + comparisonPhrase(op) + " " + describeOperand(args[1])
	}

	return describeOperand(v)
}

// describeResult renders the result of a targeting rule: a variant, a percentage split or a nested condition.
func describeResult(v any) string {
	if name, ok := logic.VariantName(v); ok {
		return name
	}

	switch op, args := operation(v); {
	case v == nil:
		return "what the rollout or the default says"
	case op == "fractional" && len(args) > 0:
		if text, ok := describeSplit(args); ok {
			return text
		}
	case op == "if" && len(args) == 2:
		return abridge(fmt.Sprintf("(%s if %s)", describeResult(args[1]), describeCondition(args[0])))
	case op == "if" && len(args) == 3:
		return abridge(fmt.Sprintf("(%s if %s, else %s)", describeResult(args[1]), describeCondition(args[0]), describeResult(args[2])))
	}

	return "the result of " + describeOperand(v)
}

// describeSplit renders the arguments of the "fractional" operator as percentages. ok is false unless all weights are constants
// with a positive sum.
func describeSplit(shares []any) (text string, ok bool) {
	by := logic.TargetingKey
	if _, isShare := shares[0].([]any); !isShare {
		by = describeOperand(shares[0])
		shares = shares[1:]
	}

	var total float64
	for _, share := range shares {
		if weight(share) < 0 {
			return "", false
		}
		total += weight(share)
	}

	return join(shares, ", ", func(share any) string {
		return describeResult(as[[]any](share)[0]) + " to " + strconv.FormatFloat(100*weight(share)/total, 'g', 5, 64) + "%"
	}) + ", split by " + by, total > 0
}

// weight returns the weight of a [variant, weight] argument of "fractional". It returns 1 if the weight is omitted, and -1 if it
// is not a constant.
func weight(share any) float64 {
	switch parts := as[[]any](share); len(parts) {
	case 1:
		return 1
	case 2:
		if n, ok := parts[1].(int64); ok {
			return float64(n)
		}
	}
	return -1
}

// describeRollout renders a scheduled rollout as a condition.
func describeRollout(rollout object) string {
	by := logic.TargetingKey
	how := "in steps"
	if v := rollout["bucketBy"]; v != nil && v != "" {
		by = strings.Trim(describeOperand(v), `"`)
	}
	if rollout["mode"] == "linear" {
		how = "evenly"
	}

	steps := join(as[[]any](rollout["steps"]), ", ", func(step any) string {
		at, _ := time.Parse(time.RFC3339, as[string](as[object](step)["at"])) // the service validated the time when the flag was saved
		return fmt.Sprintf("%v%% at %s", as[object](step)["percent"], at.UTC().Format("2006-01-02 15:04 UTC"))
	})
	return fmt.Sprintf("If %s is in a share that changes %s (%s)", by, how, steps)
}

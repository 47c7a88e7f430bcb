package eval

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// Doubts describes the parts of a definition that are valid, but will hardly do what their author means.
func (it *Item) Doubts() (doubts []string) {
	if !slices.ContainsFunc([]string{`"targeting":`, `"rule":`, `"rollout":`}, func(name string) bool { return strings.Contains(it.JSON, name) }) {
		return nil
	}

	fields := it.definition()
	if it.Kind == Segment {
		return doubtsOf(fields["rule"], true)
	}
	if it.flag == nil {
		return nil
	}

	doubts = doubtsOf(fields["targeting"], false)
	results := outcomes(fields["targeting"])
	if slices.ContainsFunc(results, isTest) && it.flag.variant("true") == nil && it.flag.variant("false") == nil {
		doubts = append(doubts, `the targeting gives true or false, which are not names of variants; write {"if": [CONDITION, "VARIANT"]}`)
	}

	if rollout, has := fields["rollout"].(map[string]any); has {
		if rollout["variant"] == fields["defaultVariant"] {
			doubts = append(doubts, "the rollout changes nothing, because its variant is the default variant")
		}
		if !slices.ContainsFunc(results, func(rule any) bool { _, isName := logic.Name(rule); return !isName || rule == "" }) {
			doubts = append(doubts, "the rollout reaches no client, because the targeting decides for all; remove its last branch")
		}
	}
	return doubts
}

// operationOf returns the operator of a rule and its arguments, or "".
func operationOf(rule any) (op string, args []any) {
	op, argument, _ := logic.Operation(rule)
	if list, isList := argument.([]any); isList {
		return op, list
	}
	return op, []any{argument}
}

// outcomes returns the branches of a rule. nil stands for a missing last branch.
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

// isTest reports whether a rule only gives true or false.
func isTest(rule any) bool {
	op, args := operationOf(rule)
	if op == "and" || op == "or" {
		return len(args) > 0 && !slices.ContainsFunc(args, func(arg any) bool { return !isTest(arg) })
	}
	return op == "$ref" || logic.IsTest(op)
}

// doubtsOf examines a rule. condition means that its result counts as true or false.
func doubtsOf(rule any, condition bool) (doubts []string) {
	op, args := operationOf(rule)
	switch {
	case op == "":
		return nil
	case op == "fractional":
		doubts = doubtsOfSplit(args, condition)
	case op == "var" && len(args) > 0:
		if path, _ := args[0].(string); strings.HasPrefix(path, "$flagd.") && path != logic.Timestamp && path != "$flagd.flagKey" {
			doubts = append(doubts, fmt.Sprintf("%.64s does not exist: use %s or $flagd.flagKey", path, logic.Timestamp))
		}
	case slices.Contains(orderings, op) && slices.ContainsFunc(args, isTimestamp) && slices.ContainsFunc(args, isMilliseconds):
		doubts = append(doubts, logic.Timestamp+" is in seconds, but is compared with milliseconds")
	}

	for i, arg := range args {
		tested := op == "!" || op == "!!" || (condition && (op == "and" || op == "or"))
		if op == "if" || op == "?:" {
			tested = condition || (i%2 == 0 && i < len(args)-1)
		}
		doubts = append(doubts, doubtsOf(arg, tested)...)
	}
	return doubts
}

func isMilliseconds(v any) bool {
	const secondsUntilYear5000 = 1e11
	if logic.TypeOf(v) != "a number" {
		return false
	}
	n, _ := strconv.ParseFloat(jsonvalue.Format(v), 64) // it is a number
	return n > secondsUntilYear5000
}

func doubtsOfSplit(args []any, condition bool) (doubts []string) {
	alwaysTrue := true
	noWeight := true
	for i, arg := range args {
		share, isShare := arg.([]any)
		if text, isText := arg.(string); isText && i == 0 {
			doubts = append(doubts, fmt.Sprintf(`fractional hashes the constant %.64q, so all clients get one variant; write {"var": NAME}`, text))
		}

		if isShare && len(share) > 0 {
			name, _ := share[0].(string)
			alwaysTrue = alwaysTrue && name != ""
			noWeight = noWeight && len(share) > 1 && jsonvalue.Format(share[1]) == "0"
		}
	}

	if condition && alwaysTrue {
		doubts = append(doubts, `fractional gives a name, which as a condition is true for all clients; compare it with "=="`)
	}
	if noWeight {
		doubts = append(doubts, "all weights of a fractional are 0")
	}
	return doubts
}

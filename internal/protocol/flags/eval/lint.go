package eval

import (
	"slices"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

var (
	orderings   = []string{"<", "<=", ">", ">="}
	comparisons = append([]string{"==", "!="}, orderings...)
)

// Lint returns an *Error if part of a rule can never work because a constant has the wrong type. It is separate from Parse and
// runs only on writes, because Parse must keep accepting definitions that are already stored.
func (it *Item) Lint() error {
	if !strings.Contains(it.JSON, `"targeting":`) && !strings.Contains(it.JSON, `"rule":`) { // most flags have no rules
		return nil
	}

	fields := it.definition()
	if it.Kind == Segment {
		return it.lintOperands(fields["rule"], "/rule")
	}

	if err := it.lintOperands(fields["targeting"], "/targeting"); err != nil || it.flag == nil {
		return err
	}
	return it.lintOutcome(fields["targeting"], "/targeting")
}

// lintOutcome checks that a rule's constant results are names of variants.
func (it *Item) lintOutcome(rule any, pointer string) error {
	op, argument, isOperation := logic.Operation(rule)
	name, _ := logic.VariantName(rule)
	switch {
	case rule == nil || rule == "":
		return nil
	case !isOperation && it.flag.variant(name) == nil:
		return errorf(it.Name, pointer, "%s is not the name of a variant; the variants are %.256s", logic.Describe(rule), strings.Join(it.Variants(), ", "))
	case logic.IsPredicate(op) && it.flag.variant("true") == nil && it.flag.variant("false") == nil:
		return errorf(it.Name, pointer, `%q gives true or false, which are not names of variants; write {"if": [CONDITION, "VARIANT"]}`, op)
	}

	args, _ := argument.([]any)
	for i, arg := range args {
		var err error
		at := jsonvalue.Element(jsonvalue.Member(pointer, op), i)

		if share, _ := arg.([]any); op == "fractional" && len(share) > 0 {
			err = it.lintOutcome(share[0], at+"/0")
		} else if (op == "if" || op == "?:") && (i%2 == 1 || i == len(args)-1) {
			err = it.lintOutcome(arg, at)
		}

		if err != nil {
			return err
		}
	}

	return nil
}

// lintOperands checks the constants in all comparisons of a rule.
func (it *Item) lintOperands(rule any, pointer string) error {
	op, argument, isOperation := logic.Operation(rule)
	if isOperation {
		pointer = jsonvalue.Member(pointer, op)
		args, _ := argument.([]any)
		for i, arg := range args {
			if problem := operandMismatch(op, args, i); problem != "" {
				return errorf(it.Name, jsonvalue.Element(pointer, i), "%s %s", logic.Describe(arg), problem)
			}
		}
		return it.lintOperands(argument, pointer)
	}

	list, _ := rule.([]any)
	for i, element := range list {
		if _, isText := element.(string); isText { // skip building a pointer for each of possibly thousands of strings
			continue
		}
		if err := it.lintOperands(element, jsonvalue.Element(pointer, i)); err != nil {
			return err
		}
	}

	return nil
}

// operandMismatch explains why argument i of an operator is a constant of the wrong type, or returns "" if it is not.
func operandMismatch(op string, args []any, i int) string {
	if _, _, computed := logic.Operation(args[i]); computed {
		return ""
	}

	kind := logic.TypeOf(args[i])
	switch {
	case (slices.Contains(comparisons, op) || op == "===" || op == "!==") && (kind == "a list" || kind == "an object"):
		return `cannot be compared; use "in" to look for a value in a list`
	case op == "in" && i == 1 && kind != "a list" && kind != "a string":
		return "is neither a list nor a string, so nothing is in it"
	case (op == "starts_with" || op == "ends_with") && kind != "a string":
		return "is not a string"
	case strings.HasPrefix(op, "contains_") && kind != "a list":
		return "is not a list"
	case slices.Contains(comparisons, op) && kind == "a string" && i < 3 && slices.ContainsFunc(args[:min(len(args), 3)], isTimestamp):
		_, isTime := logic.ParseTime(args[i])
		if _, err := strconv.ParseFloat(args[i].(string), 64); err != nil && !isTime {
			return "cannot be compared with the time; write it as 2030-01-31T09:00:00Z"
		}
	}

	return ""
}

// isTimestamp reports whether a rule reads the variable $flagd.timestamp.
func isTimestamp(rule any) bool {
	op, argument, _ := logic.Operation(rule)
	if list, _ := argument.([]any); len(list) > 0 {
		argument = list[0]
	}
	path, _ := argument.(string)
	return op == "var" && path == logic.Timestamp
}

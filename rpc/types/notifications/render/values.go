package render

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"
)

// valueError means that a value cannot be rendered properly. Go's template packages would print a placeholder such as "<no value>"
// instead of failing, and the recipient would see it. The text continues a sentence that begins with the action.
type valueError string

func (e valueError) Error() string { return string(e) }

const (
	errNull   = valueError("has no value: the variable is missing or null")
	errObject = valueError("has an object where text is needed: print one of its fields, or use range")
)

// checkPrintable returns an error if a value would be printed as "<nil>" or "map[…]".
func checkPrintable(values ...any) error {
	for _, value := range values {
		switch v := value.(type) {
		case nil:
			return errNull
		case map[string]any:
			return errObject
		case []any:
			if err := checkPrintable(v...); err != nil {
				return err
			}
		}
	}
	return nil
}

// numberOf converts a number of any type that occurs in templates. ok is false for other values.
func numberOf(value any) (n number, ok bool) {
	switch v := value.(type) {
	case int64:
		return number{float: float64(v), integer: v, isInteger: true}, true
	case int:
		return numberOf(int64(v))
	case byte: // an element of a string
		return numberOf(int64(v))
	case decimal:
		return number{float: float64(v)}, true
	case float64:
		return number{float: v}, true
	}
	return number{}, false
}

// number is an integer or a floating-point number.
type number struct {
	float float64
	// integer is valid if isInteger is true. Unlike float, it is exact above 2^53.
	integer   int64
	isInteger bool
}

var errIncomparable = errors.New("only two numbers or two texts can be compared")

// compare orders two numbers or two strings. Unlike the built-in functions, it compares integers with fractions, because JSON has
// only one type for both.
func compare(a, b any) (int, error) {
	x, xIsNumber := numberOf(a)
	y, yIsNumber := numberOf(b)
	if x.isInteger && y.isInteger {
		return cmp.Compare(x.integer, y.integer), nil
	}
	if xIsNumber && yIsNumber {
		return cmp.Compare(x.float, y.float), nil
	}

	s, sIsText := a.(string)
	t, tIsText := b.(string)
	if sIsText && tIsText {
		return cmp.Compare(s, t), nil
	}
	return 0, errIncomparable
}

// ordered returns a comparison function that is true if compare has one of the given results.
func ordered(results ...int) func(a, b any) (bool, error) {
	return func(a, b any) (bool, error) {
		result, err := compare(a, b)
		return slices.Contains(results, result), err
	}
}

// equalsAny is the function eq. A missing value equals only another missing value.
func equalsAny(a, first any, others ...any) (bool, error) {
	for _, b := range append([]any{first}, others...) {
		_, aIsBool := a.(bool)
		_, bIsBool := b.(bool)
		if a == nil || b == nil || (aIsBool && bIsBool) {
			if a == b {
				return true, nil
			}
			continue
		}

		result, err := compare(a, b)
		if err != nil {
			return false, err
		}
		if result == 0 {
			return true, nil
		}
	}
	return false, nil
}

// differs is the function ne.
func differs(a, b any) (bool, error) {
	equal, err := equalsAny(a, b)
	return !equal, err
}

// slice is the function slice, for a string or a list. A bound beyond the end means the end. A bound inside a character moves to the
// end of that character, because half a character would be printed as U+FFFD.
func slice(value any, arguments ...any) (any, error) {
	const unbounded = maxOutputBytes // longer than any string or list
	bounds := []int{0, unbounded}
	for i, argument := range arguments[:min(len(arguments), len(bounds))] {
		n, _ := numberOf(argument)
		if !n.isInteger {
			return nil, errors.New("the bounds must be whole numbers")
		}
		bounds[i] = int(min(n.integer, unbounded))
	}

	start := bounds[0]
	end := bounds[1]
	if start < 0 || end < start {
		return nil, fmt.Errorf("cannot slice from %d to %d", start, end)
	}

	switch v := value.(type) {
	case string:
		return v[characterBoundary(v, start):characterBoundary(v, end)], nil
	case []any:
		return v[min(start, len(v)):min(end, len(v))], nil
	}
	return nil, errors.New("only a text or a list can be sliced")
}

// characterBoundary returns the first index from i on at which a character of text starts, or the length of text.
func characterBoundary(text string, i int) int {
	for i < len(text) && !utf8.RuneStart(text[i]) {
		i++
	}
	return min(i, len(text))
}

package render

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/template"

	"golang.org/x/text/feature/plural"
)

// functions returns the functions that templates can call. The built-in functions that build strings are replaced with
// size-limited versions, and those that compare or slice with versions that suit JSON values.
func (p *program) functions() map[string]any {
	return map[string]any{
		"plural": p.plural, "track": p.track, "attribute": p.attribute, "unsubscribe": p.unsubscribe, "printf": p.printf,
		"print": p.limited(fmt.Sprint), "println": p.limited(fmt.Sprintln),
		"html": p.limited(template.HTMLEscaper), "js": p.limited(template.JSEscaper), "urlquery": p.limited(template.URLQueryEscaper),
		"eq": equalsAny, "ne": differs, "lt": ordered(-1), "le": ordered(-1, 0), "gt": ordered(1), "ge": ordered(0, 1), "slice": slice,
	}
}

// usageIfWrongArity returns a function's usage if it is called with the wrong number of arguments, and "" otherwise.
func usageIfWrongArity(function string, arguments int) (usage string) {
	switch {
	case function == "track" && arguments != 1:
		return "track URL"
	case function == "unsubscribe" && arguments != 0:
		return "unsubscribe"
	case function == "attribute" && arguments != 1 && arguments != 2:
		return `attribute "NAME" "DEFAULT"`
	case function == "plural" && (arguments < 3 || arguments%2 == 0):
		return `plural .count "one" "# item" "other" "# items"`
	}
	return ""
}

var errBuiltTooLarge = fmt.Errorf("functions would build more than %d bytes of text", maxBuiltBytes)

// charge adds the printed size of values, multiplied by times, to p.builtBytes, and returns an error if the total exceeds maxBuiltBytes.
func (p *program) charge(times int, values ...any) error {
	for _, value := range values {
		text, isText := value.(string)
		if !isText {
			text = fmt.Sprint(value)
		}
		if p.builtBytes += times * (len(text) + 1); p.builtBytes > maxBuiltBytes {
			return errBuiltTooLarge
		}
	}
	return nil
}

// limited wraps a string-building function so that its arguments count against the budget and its result is size-checked.
func (p *program) limited(build func(...any) string) func(...any) (string, error) {
	return func(values ...any) (string, error) {
		if err := cmp.Or(checkPrintable(values...), p.charge(1, values...)); err != nil {
			return "", err
		}
		return checkBuilt(build(values...))
	}
}

// checkBuilt rejects a function result that is longer than maxOutputBytes. A template could never print such a string, but could use it to
// waste CPU time in comparisons.
func checkBuilt(text string) (string, error) {
	if len(text) > maxOutputBytes {
		return "", errOutputTooLarge
	}
	return text, nil
}

// wideVerb matches a printf verb that could inflate the output: one with * or a number above 99 as its width or precision, or with an
// argument index, which can repeat a value.
var wideVerb = regexp.MustCompile(`%[-+# 0-9.]*(\*|\[|[1-9][0-9]{2})`)

var verb = regexp.MustCompile(`%[-+# 0-9.]*[a-zA-Z%]`)

// printf is fmt.Sprintf, restricted so that the size of its result can be bounded in advance.
func (p *program) printf(format string, values ...any) (string, error) {
	if wideVerb.MatchString(format) {
		return "", errors.New("the format must not have *, [n] or a width above 99")
	}

	// A verb's width pads each element of a list separately, so charge values other than strings for the worst case.
	const maxWidth = 100
	for _, value := range values {
		times := 1
		if _, isText := value.(string); !isText {
			times = maxWidth
		}
		if err := p.charge(times, value); err != nil {
			return "", err
		}
	}

	if err := cmp.Or(checkPrintable(values...), p.charge(1, format)); err != nil {
		return "", err
	}

	next := 0
	for _, v := range verb.FindAllString(format, -1) {
		if letter := v[len(v)-1]; letter != '%' && next < len(values) {
			values[next] = convertForVerb(values[next], letter)
			next++
		}
	}

	text := fmt.Sprintf(format, values...)
	if strings.Contains(text, formatMarker) && !fitsFormat(format, values) {
		return "", errFormat
	}
	return checkBuilt(text)
}

// convertForVerb converts an integer to the type that a verb expects. JSON does not distinguish 5 from 5.0, so a verb that prints
// fractions, such as %.2f or %s, must print integers too.
func convertForVerb(value any, letter byte) any {
	n, _ := numberOf(value)
	switch {
	case n.isInteger && strings.IndexByte("eEfFgG", letter) >= 0:
		return n.float
	case n.isInteger && strings.IndexByte("sq", letter) >= 0:
		return strconv.FormatInt(n.integer, 10)
	}
	return value
}

// formatMarker begins what package fmt prints for a wrong verb, or for a missing or extra value.
const formatMarker = "%!"

const errFormat = valueError("has a format that does not fit its values")

// fitsFormat reports whether fmt can format the values. It leaves out the strings and the literal percent signs, which may contain
// formatMarker by coincidence.
func fitsFormat(format string, values []any) bool {
	blanked := slices.Clone(values)
	for i, value := range values {
		if _, isText := value.(string); isText {
			blanked[i] = ""
		}
	}
	return !strings.Contains(fmt.Sprintf(strings.ReplaceAll(format, "%%", ""), blanked...), formatMarker)
}

func (p *program) attribute(name string, fallback ...string) string {
	if p.input.Attribute != nil {
		if value, has := p.input.Attribute(name); has {
			return value
		}
	}
	return strings.Join(fallback, "")
}

func (p *program) unsubscribe() (string, error) {
	if p.input.Unsubscribe == nil && p.isHTML {
		return "#", nil // an attribute without quotes must not be empty
	}
	if p.input.Unsubscribe == nil {
		return "", nil
	}

	link := p.input.Unsubscribe()
	return link, p.charge(1, link)
}

func (p *program) track(target string) (string, error) {
	if !isWebURL(target) || len(target) > maxURLBytes {
		return "", fmt.Errorf("track needs an http or https URL of up to %d bytes", maxURLBytes)
	}
	if p.input.Track != nil {
		target = p.input.Track(target)
	}
	return target, p.charge(1, target)
}

// formNames maps plural forms to their Unicode CLDR category names.
var formNames = map[plural.Form]string{
	plural.Zero: "zero", plural.One: "one", plural.Two: "two", plural.Few: "few", plural.Many: "many", plural.Other: "other",
}

// plural returns the text for a number, with # replaced by the number. choices are pairs of a form and a text. A form is a CLDR plural
// category, or an exact number such as "=0". As a shorthand, choices may consist of only two texts, the singular and the plural.
func (p *program) plural(count any, choices ...string) (string, error) {
	number := fmt.Sprint(count)
	form, err := p.formOf(number)
	if err != nil {
		return "", err
	}
	if len(choices) == 2 && choices[0] != "other" {
		choices = []string{"one", choices[0], "other", choices[1]}
	}

	texts := make(map[string]string)
	for i := 0; i+1 < len(choices); i += 2 {
		if !strings.HasPrefix(choices[i], "=") && !slices.Contains(slices.Collect(maps.Values(formNames)), choices[i]) {
			return "", fmt.Errorf("plural has no form %.20q: use zero, one, two, few, many, other, or a number such as =0", choices[i])
		}
		texts[choices[i]] = choices[i+1]
	}

	if _, has := texts["other"]; !has {
		return "", errors.New(`plural needs a text for the form "other"`)
	}

	text, found := texts["="+number]
	if !found {
		if text, found = texts[formNames[form]]; !found {
			text = texts["other"]
		}
	}

	if err := p.charge(len(number), text); err != nil {
		return "", err
	}
	return checkBuilt(strings.ReplaceAll(text, "#", number))
}

var plainNumber = regexp.MustCompile(`^-?([0-9]{1,18})(?:\.([0-9]{1,18}))?$`)

// formOf returns the plural form of a number in the language of the program.
func (p *program) formOf(number string) (plural.Form, error) {
	parts := plainNumber.FindStringSubmatch(number)
	if parts == nil {
		return 0, errors.New("plural needs a number as its first argument")
	}

	// CLDR's plural rules depend only on the last digits of large operands, so reduce them to fit an int.
	operand := func(digits string) int {
		const modulus = 10_000_000
		n, _ := strconv.ParseInt(digits, 10, 64) // an empty string yields 0
		if n >= modulus {
			n = modulus + n%modulus
		}
		return int(n)
	}

	fraction, trimmed := parts[2], strings.TrimRight(parts[2], "0")
	return plural.Cardinal.MatchPlural(p.language, operand(parts[1]), len(fraction), len(trimmed), operand(fraction), operand(trimmed)), nil
}

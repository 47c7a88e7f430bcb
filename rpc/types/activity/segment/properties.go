package segment

import (
	"bytes"
	"slices"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// maxDepth is the maximum nesting depth of properties. It is far below the limits of the JSON libraries that read exported events.
const maxDepth = 32

func isEmpty(properties string) bool {
	return properties == "" || properties == "null" || properties == "[]" // PHP encodes an empty map as a list
}

// withMember returns the JSON object properties with the member name set to value, unless it already has such a member.
func withMember(properties, name string, value gjson.Result) string {
	if isEmpty(properties) {
		properties = event.NoProperties
	}
	if isAbsent(value) || properties[0] != '{' || gjson.Get(properties, name).Exists() {
		return properties
	}

	rest := strings.TrimSpace(properties[1:])
	if rest != "}" {
		rest = "," + rest
	}
	return `{"` + name + `":` + value.Raw + rest
}

// CleanProperties sanitizes raw, which must be valid JSON or "". It returns an object that every query engine can read, without the
// members named in drop, or else a rejection reason.
func CleanProperties(raw string, drop []string) (clean, reason string) {
	switch {
	case isEmpty(raw):
		return event.NoProperties, ""
	case raw[0] != '{':
		return "", reasonProperties
	}

	// JSON with escapes must be rewritten, because an escape can disguise a name in drop, or encode an unpaired surrogate.
	isPlain := !strings.Contains(raw, `\`) && strings.Count(raw, "{")+strings.Count(raw, "[") <= maxDepth
	if isPlain && !slices.ContainsFunc(drop, func(name string) bool { return strings.Contains(raw, name) }) {
		return raw, ""
	}
	return rewriteProperties(raw, drop)
}

func rewriteProperties(raw string, drop []string) (clean, reason string) {
	var text bytes.Buffer
	lenient := []jsontext.Options{jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)}

	in := jsontext.NewDecoder(bytes.NewBufferString(raw), lenient...)
	out := jsontext.NewEncoder(&text, lenient...)
	for {
		token, err := in.ReadToken()
		container, position := in.StackIndex(in.StackDepth())

		isName := container == '{' && position%2 == 1
		switch {
		case err != nil:
		case in.StackDepth() > maxDepth:
			return "", reasonTooDeep
		case isName && slices.Contains(drop, token.String()):
			err = in.SkipValue()
		case token.Kind() == '"':
			err = out.WriteToken(jsontext.String(token.String()))
		default:
			err = out.WriteToken(token)
		}

		switch {
		case err != nil:
			return "", reasonProperties
		case text.Len() > maxEvent:
			return "", reasonTooLarge
		case in.StackDepth() == 0:
			return strings.TrimSpace(text.String()), ""
		}
	}
}

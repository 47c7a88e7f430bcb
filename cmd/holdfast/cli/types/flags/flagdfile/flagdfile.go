// Package flagdfile adapts a file written for flagd to Holdfast's stricter validation. It removes the parts that do not affect
// which variants flagd serves. The remaining text keeps its position, so that errors refer to the original line numbers.
package flagdfile

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// maxNesting bounds the JSON depth. It is higher than package eval's limit, so that a definition that is nested too deeply reaches
// eval and is reported there.
const maxNesting = 200

// Options select the flags that Adapt keeps.
type Options struct {
	FlagSet     string    // if not empty, keep only flags with this flagSetId
	SkipInvalid bool      // drop flags that do not compile or that refer to a missing segment
	Existing    *eval.Set // the stored flag set; with SkipInvalid, its segments are not treated as missing
}

// File is the result of Adapt.
type File struct {
	Text     []byte
	Warnings []Warning // sorted by line
	FlagSets []string  // the distinct values of flagSetId among the flags, sorted
}

// Warning describes a part of the file that Adapt removed.
type Warning struct {
	Line    int
	Message string
}

// adapter holds the state of one Adapt call. It edits Text in place, so byte offsets stay valid.
type adapter struct {
	File
	lineEnds []int // offsets of the newlines in the original text
}

// Adapt removes from a JSON document the parts that flagd ignores and the flags that o excludes. It leaves other errors,
// including invalid JSON, for package eval to report.
func Adapt(text []byte, o Options) File {
	if _, err := jsonvalue.Parse(text, maxNesting); err != nil {
		return File{Text: text}
	}

	a := adapter{File: File{Text: bytes.Clone(text)}}
	for i, c := range text {
		if c == '\n' {
			a.lineEnds = append(a.lineEnds, i)
		}
	}

	root := parseNode(json.NewDecoder(bytes.NewReader(text)), text, false)
	a.selectFlags(root, o.FlagSet)
	a.removeIgnoredFields(root, eval.IsDocumentField)

	for _, rule := range root.get("$evaluators").children {
		a.simplifyRule(rule)
	}

	flags := root.get("flags")
	for _, flag := range flags.children {
		a.removeIgnoredFields(flag, func(name string) bool { return eval.IsFlagField(name) || (name == "key" && flags.isList()) })
		a.simplifyRule(flag.get("targeting"))
	}

	if o.SkipInvalid {
		a.skipInvalid(root, o.Existing)
	}

	slices.SortStableFunc(a.Warnings, func(x, y Warning) int { return cmp.Compare(x.Line, y.Line) })
	return a.File
}

func (a *adapter) warnf(n *node, format string, args ...any) {
	line, _ := slices.BinarySearch(a.lineEnds, skipSeparators(a.Text, n.prefixStart))
	a.Warnings = append(a.Warnings, Warning{line + 1, fmt.Sprintf(format, args...)})
}

// selectFlags removes the flags whose flagSetId is not flagSet, unless flagSet is empty. It records the IDs of the remaining
// flags in a.FlagSets.
func (a *adapter) selectFlags(root *node, flagSet string) {
	setOf := func(n *node) string { return n.get("metadata").get("flagSetId").text() }
	inherited := setOf(root)
	root.get("flags").remove(a.Text, func(flag *node) bool {
		set := cmp.Or(setOf(flag), inherited)
		wanted := flagSet == "" || set == flagSet
		if wanted && set != "" {
			a.FlagSets = append(a.FlagSets, set)
		}
		return !wanted
	})

	slices.Sort(a.FlagSets)
	a.FlagSets = slices.Compact(a.FlagSets)
}

// removeIgnoredFields removes the unknown fields of a document or a flag, and metadata values whose type OpenFeature does not
// support.
func (a *adapter) removeIgnoredFields(n *node, known func(string) bool) {
	n.remove(a.Text, func(field *node) bool {
		unknown := n.isObject() && !known(field.key)
		if unknown {
			a.warnf(field, "unknown field %.64q is ignored, as in flagd", field.key)
		}
		return unknown
	})

	n.get("metadata").remove(a.Text, func(entry *node) bool {
		untyped := entry.token == nil || entry.isList() || entry.isObject()
		if untyped {
			a.warnf(entry, "metadata %.64q is ignored: it is not a boolean, a string or a number", entry.key)
		}
		return untyped
	})
}

// nullRule is a rule that evaluates to null. Unlike a literal null, it is also valid as a flag's entire targeting rule.
const nullRule = `{"if":[]}`

// simplifyRule replaces comparisons that always evaluate to null with nullRule, and removes the "if" branches that have such a
// comparison as their condition. It reports whether n itself is such a comparison.
func (a *adapter) simplifyRule(n *node) bool {
	if n.isList() {
		for _, element := range n.children {
			a.simplifyRule(element)
		}
	}

	if !n.isObject() || len(n.children) != 1 {
		return false
	}

	switch args := n.children[0]; {
	case (args.key == "if" || args.key == "?:") && args.isList():
		// The arguments alternate between conditions and results, with an optional final else value.
		dead := map[*node]bool{}
		for i, arg := range args.children {
			if !dead[arg] && a.simplifyRule(arg) && i%2 == 0 && i+1 < len(args.children) {
				dead[arg], dead[args.children[i+1]] = true, true
			}
		}
		args.remove(a.Text, func(arg *node) bool { return dead[arg] })
	case logic.AlwaysNull(a.value(n)):
		a.warnf(n, "%s is ignored: its arguments are invalid, so it never matches", args.key)
		overwrite(a.Text[n.start:n.end], nullRule)
		return true
	default:
		a.simplifyRule(args)
	}

	return false
}

// value decodes the current text of n.
func (a *adapter) value(n *node) any {
	v, _ := jsonvalue.Parse(a.Text[n.start:n.end], maxNesting) // edits keep the text valid
	return v
}

// skipInvalid removes the flags that do not compile, or that refer to a segment that is neither in the file nor in existing.
func (a *adapter) skipInvalid(root *node, existing *eval.Set) {
	segments := map[string]bool{}
	for _, segment := range slices.Concat(root.get("$evaluators").children, root.get("$segments").children) {
		segments[segment.key] = true
	}

	root.get("flags").remove(a.Text, func(flag *node) bool {
		name := eval.Name{Kind: eval.Flag, Key: cmp.Or(flag.key, flag.get("key").text())}
		definition, _ := a.value(flag).(map[string]any)
		delete(definition, "key")

		item, err := eval.Parse(name, []byte(jsonvalue.Format(definition)))
		if err == nil {
			err = item.Lint()
		}

		if e, ok := errors.AsType[*eval.Error](err); ok {
			a.warnf(flag, "%s is skipped: %s: %s", name, cmp.Or(e.Pointer, "/"), e.Message)
			return true
		}

		for _, used := range item.Uses() {
			if used.Kind == eval.Segment && !segments[used.Key] && existing.Get(used) == nil {
				a.warnf(flag, "%s is skipped: %s does not exist", name, used)
				return true
			}
		}
		return false
	})
}

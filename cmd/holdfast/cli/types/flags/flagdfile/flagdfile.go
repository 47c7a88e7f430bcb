// Package flagdfile adapts a file written for flagd to Holdfast's stricter validation. It removes the parts that do not affect
// which variants flagd serves. Everything else stays on its line, so that later errors have the original line numbers.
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

// maxNesting is above the limit for definitions, which package eval enforces.
const maxNesting = 200

// Options choose the flags to keep.
type Options struct {
	FlagSet     string    // if not empty, only flags with this flagSetId
	SkipInvalid bool      // only flags that compile and whose segments exist
	Existing    *eval.Set // has further segments, for SkipInvalid
}

// File is an adapted file.
type File struct {
	Text     []byte
	Warnings []Warning // by line
	FlagSets []string  // the distinct values of flagSetId among the flags, sorted
}

// Warning describes something that was removed.
type Warning struct {
	Line    int
	Message string
}

type adapter struct {
	File
	lineEnds []int // offsets in the original text
}

// Adapt adapts a JSON document. It leaves other mistakes, including invalid JSON, for package eval to report.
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

	root := read(json.NewDecoder(bytes.NewReader(text)), text, false)
	a.selectFlags(root, o.FlagSet)
	a.fields(root, eval.IsDocumentField)

	for _, rule := range root.get("$evaluators").children {
		a.rule(rule)
	}

	flags := root.get("flags")
	for _, flag := range flags.children {
		a.fields(flag, func(name string) bool { return eval.IsFlagField(name) || (name == "key" && flags.isList()) })
		a.rule(flag.get("targeting"))
	}

	if o.SkipInvalid {
		a.skipInvalid(root, o.Existing)
	}

	slices.SortStableFunc(a.Warnings, func(x, y Warning) int { return cmp.Compare(x.Line, y.Line) })
	return a.File
}

func (a *adapter) warnf(n *node, format string, args ...any) {
	line, _ := slices.BinarySearch(a.lineEnds, skipSeparators(a.Text, n.lead))
	a.Warnings = append(a.Warnings, Warning{line + 1, fmt.Sprintf(format, args...)})
}

func (a *adapter) selectFlags(root *node, only string) {
	setOf := func(n *node) string { return n.get("metadata").get("flagSetId").text() }
	inherited := setOf(root)
	root.get("flags").remove(a.Text, func(flag *node) bool {
		set := cmp.Or(setOf(flag), inherited)
		wanted := only == "" || set == only
		if wanted && set != "" {
			a.FlagSets = append(a.FlagSets, set)
		}
		return !wanted
	})

	slices.Sort(a.FlagSets)
	a.FlagSets = slices.Compact(a.FlagSets)
}

// fields removes the unknown fields of a document or a flag, and metadata that OpenFeature has no type for.
func (a *adapter) fields(n *node, known func(string) bool) {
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

// nullRule evaluates to null. Unlike the constant null, it is also valid as the whole targeting of a flag.
const nullRule = `{"if":[]}`

// rule replaces comparisons that always give null, and removes the branches of if that depend on them. It reports
// whether n is such a comparison.
func (a *adapter) rule(n *node) bool {
	if n.isList() {
		for _, element := range n.children {
			a.rule(element)
		}
	}

	if !n.isObject() || len(n.children) != 1 {
		return false
	}

	switch args := n.children[0]; {
	case (args.key == "if" || args.key == "?:") && args.isList():
		dead := map[*node]bool{}
		for i, arg := range args.children {
			if !dead[arg] && a.rule(arg) && i%2 == 0 && i+1 < len(args.children) {
				dead[arg], dead[args.children[i+1]] = true, true
			}
		}
		args.remove(a.Text, func(arg *node) bool { return dead[arg] })
	case logic.AlwaysNull(a.value(n)):
		a.warnf(n, "%s is ignored: its arguments are invalid, so it never matches", args.key)
		overwrite(a.Text[n.start:n.end], nullRule)
		return true
	default:
		a.rule(args)
	}

	return false
}

func (a *adapter) value(n *node) any {
	v, _ := jsonvalue.Parse(a.Text[n.start:n.end], maxNesting) // edits keep the text valid
	return v
}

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

package logic

import (
	"fmt"
	"strings"
)

const maxTraceLines = 200

// Trace is the explanation of an evaluation.
type Trace struct {
	Lines  []string
	Indent int
	// Cause is the part of the flag that determined the result. For a prerequisite or a rule, Position is its 1-based index.
	Cause    string
	Position int
	branch   int // zero-based branch taken by the most recently finished "if"
}

// Decide records which part of a flag determined the result. Later calls overwrite earlier ones, so a flag overrides its
// prerequisites. t may be nil.
func (t *Trace) Decide(cause string, position int) {
	if t != nil {
		t.Cause = cause
		t.Position = position
	}
}

// Branch returns the 1-based index of the branch that r has just taken. Only an "if" has more than one branch.
func (t *Trace) Branch(r *Rule) int {
	if op := r.root.op; op != nil && (op.name == "if" || op.name == "?:") {
		return t.branch + 1
	}
	return 1
}

// Addf adds a line, unless the trace has reached maxTraceLines.
func (t *Trace) Addf(format string, args ...any) {
	switch {
	case len(t.Lines) < maxTraceLines:
		t.Lines = append(t.Lines, strings.Repeat("  ", t.Indent)+fmt.Sprintf(format, args...))
	case len(t.Lines) == maxTraceLines:
		t.Lines = append(t.Lines, "(further steps are not shown)")
	}
}

// tracing reports whether to explain the current operation. Operations inside a loop are not traced, only the loop's result.
func (m *Machine) tracing() bool {
	return m.Trace != nil && m.err == nil && m.inRootScope() && len(m.Trace.Lines) <= maxTraceLines
}

func (t *Trace) operation(n *node, args []any, result any) {
	words := abridge(len(args), func(i int) string {
		if len(args) != len(n.args) {
			return Describe(args[i])
		}
		return n.args[i].describe(args[i])
	})

	text := strings.Join(words, " "+n.op.name+" ")
	switch {
	case n.op.name == "sem_ver":
		text = fmt.Sprintf("version %s %s %s", words[0], strings.Trim(words[1], `"`), words[2])
	case len(words) < 2 || strings.HasPrefix(n.op.name, "missing"):
		text = n.op.name + "(" + strings.Join(words, ", ") + ")"
	}

	t.Addf("%s is %s", text, Describe(result))
}

// attribute returns the path that n reads, if n is a var with a constant path.
func (n *node) attribute() (path string) {
	if n.op != nil && n.op.name == "var" && len(n.args) > 0 && n.args[0].op == nil {
		path, _ = n.args[0].value.(string)
	}
	return path
}

// describe returns v, the value of n, with the name of the attribute that it comes from.
func (n *node) describe(v any) string {
	switch path := n.attribute(); {
	case path == "":
		return Describe(v)
	case v == nil:
		return fmt.Sprintf("%.64s (missing)", path)
	default:
		return fmt.Sprintf("%.64s (%s)", path, Describe(v))
	}
}

// Describe returns a short text for a value of any size.
func Describe(v any) string {
	if list, ok := v.([]any); ok {
		return "[" + strings.Join(abridge(len(list), func(i int) string { return describeFlat(list[i]) }), ", ") + "]"
	}
	return describeFlat(v)
}

func describeFlat(v any) string {
	if s, ok := v.(string); ok {
		if short := fmt.Sprintf("%.64s", s); short != s {
			s = short + "…"
		}
		return fmt.Sprintf("%q", s)
	}

	if name, ok := VariantName(v); ok {
		return name
	}
	return TypeOf(v)
}

// abridge describes the first few of count values, followed by the number of omitted ones.
func abridge(count int, word func(int) string) (words []string) {
	const shown = 5
	for i := range min(count, shown) {
		words = append(words, word(i))
	}

	if count > shown {
		words = append(words, fmt.Sprintf("%d more", count-shown))
	}
	return words
}

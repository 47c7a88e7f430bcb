package query

import (
	"cmp"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// The engine counts only samples, and some of its loops cannot be interrupted. This file limits what else a short expression can
// make it hold or do. Amounts are floats, which do not overflow.

const (
	// maxCopies and maxMade limit the labels that a query generates per series: copies of the series' own labels, and other bytes.
	maxCopies, maxMade = 1024, 256 << 10
	maxSubquerySteps   = 1_000_000
	// maxVisits is how many points a function may read for one series, in all its ranges together.
	maxVisits = 5e8
	// maxMatching limits the bytes that label_replace reads, multiplied by the instructions of its regular expressions. Matching
	// cannot be interrupted.
	maxMatching = 3e8
)

// extent is a size expressed as a linear function of a series' label size: copies*labelBytes + bytes.
type extent struct{ copies, bytes float64 }

func (e extent) plus(other extent) extent {
	return extent{e.copies + other.copies, e.bytes + other.bytes}
}

func (e extent) times(n int) extent { return extent{e.copies * float64(n), e.bytes * float64(n)} }

func (e extent) of(labelBytes int) float64 { return e.copies*float64(labelBytes) + e.bytes }

// cost is the estimated cost of a query per selected series.
type cost struct {
	// made is the size of the labels that the query generates.
	made extent
	// matching is the work that counts against maxMatching. Its copies refer to the longest value among the labels in read.
	matching extent
	// read holds the names of the labels that label_replace and label_join read.
	read map[string]bool
	// countedSteps is the number of steps at which count_values can derive a new series from the selected one.
	countedSteps float64

	patterns patternBudget
	problem  error
}

// grid holds the times at which a part of a query is evaluated, in seconds. step is 0 for a single time.
type grid struct{ span, step float64 }

func (g grid) steps() float64 {
	if g.step == 0 {
		return 1
	}
	return g.span/g.step + 1
}

// checkVisits returns an error if overlapping ranges of the given length would read more than maxVisits points.
func (g grid) checkVisits(points, length float64) error {
	if points*min(g.steps(), grid{length, g.step}.steps()) > maxVisits {
		return executionf("the ranges of a function overlap too much: use a longer step, a shorter range or a recording rule")
	}
	return nil
}

// inspect returns the cost of a query. ownLabels is the size in bytes of the labels that it can make without a series.
func inspect(statement *parser.EvalStmt, ownLabels int) (cost, error) {
	c := cost{read: make(map[string]bool)}
	c.visit(statement.Expr, grid{statement.End.Sub(statement.Start).Seconds(), statement.Interval.Seconds()})
	if c.made.copies > maxCopies || c.made.bytes > maxMade {
		return c, executionf("label_join and label_replace together could make labels more than %d times as long: use fewer of them", maxCopies)
	}
	return c, cmp.Or(c.problem, checkMatching(c.matching.of(ownLabels)))
}

// longestRead returns the size of the longest value of a series that label_replace or label_join reads, in bytes.
func (c *cost) longestRead(series labels.Labels) (longest int) {
	series.Range(func(l labels.Label) {
		if c.read[l.Name] {
			longest = max(longest, len(l.Value))
		}
	})
	return longest
}

func checkMatching(work float64) error {
	if work > maxMatching {
		return executionf("label_replace would match too much: select fewer series, or use a shorter regular expression")
	}
	return nil
}

// values maps each label that an expression generates to the maximum size of its value.
type values map[string]extent

func (v values) of(name parser.Expr) extent { return cmp.Or(v[textOf(name)], extent{copies: 1}) }

func (v values) raise(name string, e extent) {
	v[name] = extent{max(v[name].copies, e.copies, 1), max(v[name].bytes, e.bytes)}
}

func (c *cost) visit(node parser.Node, at grid) values {
	switch node := node.(type) {
	case *parser.SubqueryExpr:
		outer := at
		at = grid{outer.span + node.Range.Seconds(), cmp.Or(node.Step, subqueryStep).Seconds()}
		if at.steps() > maxSubquerySteps {
			c.problem = executionf("a subquery has more than a million steps: give it a longer step")
		}
		c.problem = cmp.Or(c.problem, outer.checkVisits(at.steps(), node.Range.Seconds()))
	case *parser.AggregateExpr:
		if node.Op == parser.COUNT_VALUES {
			c.countedSteps += at.steps()
		}
	}

	var made values
	for child := range parser.ChildrenIter(node) {
		inner := c.visit(child, at)
		if len(inner) > len(made) {
			made, inner = inner, made
		}
		for name, e := range inner {
			made.raise(name, e)
		}
	}

	if call, isCall := node.(*parser.Call); isCall {
		return c.addCall(call, made)
	}
	return made
}

// addCall returns the values after a call, given the ones of its arguments.
func (c *cost) addCall(call *parser.Call, made values) values {
	const target, text, source, pattern = 1, 2, 3, 4 // arguments
	var value extent

	switch args := call.Args; call.Func.Name {
	case "label_join":
		for _, name := range args[source:] {
			c.read[textOf(name)] = true
			value = value.plus(made.of(name)).plus(extent{bytes: float64(len(textOf(args[text])))})
		}
	case "label_replace":
		c.read[textOf(args[source])] = true
		replacement := textOf(args[text])
		read := made.of(args[source])
		value = read.times(strings.Count(replacement, "$")).plus(extent{bytes: float64(len(replacement))})

		if err := c.patterns.add(textOf(args[pattern])); err != nil {
			c.problem = executionf("label_replace: %v", err)
			return made
		}
		c.matching = c.matching.plus(read.times(SizeOfPattern(textOf(args[pattern]))))
	default:
		return made
	}

	if made == nil {
		made = make(values)
	}

	name := textOf(call.Args[target])
	made.raise(name, value)
	c.made = c.made.plus(value).plus(extent{bytes: float64(len(name))})
	return made
}

// textOf returns the value of an argument whose type is a string.
func textOf(arg parser.Expr) (text string) {
	parser.Inspect(arg, func(node parser.Node, _ []parser.Node) error {
		if literal, ok := node.(*parser.StringLiteral); ok {
			text = literal.Val
		}
		return nil
	})
	return text
}

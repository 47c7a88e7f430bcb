package query

import (
	"cmp"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// The engine counts only samples, and some of its loops cannot be interrupted. This file estimates and limits the other memory and
// CPU costs that a short expression can cause. Estimates are floats so that they cannot overflow.

const (
	// maxCopies and maxGeneratedBytes limit the labels that a query generates per series. The first bounds the copies of the series'
	// own labels, and the second bounds all other bytes.
	maxCopies, maxGeneratedBytes = 1024, 256 << 10
	maxSubquerySteps             = 1_000_000
	// maxVisits limits the points that a range function reads for one series, summed over all steps.
	maxVisits = 5e8
	// maxRegexpWork limits the work of label_replace, measured as input bytes times regular expression instructions. Matching cannot
	// be interrupted.
	maxRegexpWork = 3e8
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
	// generated is the size of the labels that the query generates.
	generated extent
	// regexpWork counts against maxRegexpWork. It is a function of the length of the longest value among sourceLabels.
	regexpWork extent
	// sourceLabels holds the names of the labels that label_replace and label_join read.
	sourceLabels map[string]bool
	// countValuesSteps is the number of steps at which count_values can derive a new series from the selected one.
	countValuesSteps float64

	patterns patternBudget
	err      error
}

// stepGrid describes the evaluation times of a subexpression by their total span and step, in seconds. step is 0 for a single time.
type stepGrid struct{ span, step float64 }

func (g stepGrid) steps() float64 {
	if g.step == 0 {
		return 1
	}
	return g.span/g.step + 1
}

// checkVisits returns an error if overlapping ranges of the given length would read more than maxVisits points.
func (g stepGrid) checkVisits(points, length float64) error {
	if points*min(g.steps(), stepGrid{length, g.step}.steps()) > maxVisits {
		return executionf("the ranges of a function overlap too much: use a longer step, a shorter range or a recording rule")
	}
	return nil
}

// inspect estimates the cost of a query, and returns an error if it exceeds a limit. literalLabelBytes is the size of the labels that
// the query can generate without reading any series.
func inspect(statement *parser.EvalStmt, literalLabelBytes int) (cost, error) {
	c := cost{sourceLabels: make(map[string]bool)}
	c.visit(statement.Expr, stepGrid{statement.End.Sub(statement.Start).Seconds(), statement.Interval.Seconds()})
	if c.generated.copies > maxCopies || c.generated.bytes > maxGeneratedBytes {
		return c, executionf("label_join and label_replace together could make labels more than %d times as long: use fewer of them", maxCopies)
	}
	return c, cmp.Or(c.err, checkRegexpWork(c.regexpWork.of(literalLabelBytes)))
}

// longestSourceLabel returns the length of the longest label value in series that label_replace or label_join reads.
func (c *cost) longestSourceLabel(series labels.Labels) (longest int) {
	series.Range(func(l labels.Label) {
		if c.sourceLabels[l.Name] {
			longest = max(longest, len(l.Value))
		}
	})
	return longest
}

func checkRegexpWork(work float64) error {
	if work > maxRegexpWork {
		return executionf("label_replace would match too much: select fewer series, or use a shorter regular expression")
	}
	return nil
}

// labelSizes maps each label that an expression generates to the maximum size of its value.
type labelSizes map[string]extent

func (v labelSizes) of(name parser.Expr) extent { return cmp.Or(v[textOf(name)], extent{copies: 1}) }

func (v labelSizes) raise(name string, e extent) {
	v[name] = extent{max(v[name].copies, e.copies, 1), max(v[name].bytes, e.bytes)}
}

// visit adds the cost of node, evaluated at the given times, to c. It returns the sizes of the labels that node generates.
func (c *cost) visit(node parser.Node, at stepGrid) labelSizes {
	switch node := node.(type) {
	case *parser.SubqueryExpr:
		outer := at
		at = stepGrid{outer.span + node.Range.Seconds(), cmp.Or(node.Step, subqueryStep).Seconds()}
		if at.steps() > maxSubquerySteps {
			c.err = executionf("a subquery has more than a million steps: give it a longer step")
		}
		c.err = cmp.Or(c.err, outer.checkVisits(at.steps(), node.Range.Seconds()))
	case *parser.AggregateExpr:
		if node.Op == parser.COUNT_VALUES {
			c.countValuesSteps += at.steps()
		}
	}

	var generated labelSizes
	for child := range parser.ChildrenIter(node) {
		inner := c.visit(child, at)
		if len(inner) > len(generated) {
			generated, inner = inner, generated
		}
		for name, e := range inner {
			generated.raise(name, e)
		}
	}

	if call, isCall := node.(*parser.Call); isCall {
		return c.addCall(call, generated)
	}
	return generated
}

// addCall adds the cost of a label_join or label_replace call. It takes the label sizes of the call's arguments, and returns those of
// its result.
func (c *cost) addCall(call *parser.Call, generated labelSizes) labelSizes {
	const target, text, source, pattern = 1, 2, 3, 4 // argument positions
	var value extent

	switch args := call.Args; call.Func.Name {
	case "label_join":
		for _, name := range args[source:] {
			c.sourceLabels[textOf(name)] = true
			value = value.plus(generated.of(name)).plus(extent{bytes: float64(len(textOf(args[text])))})
		}
	case "label_replace":
		c.sourceLabels[textOf(args[source])] = true
		replacement := textOf(args[text])
		read := generated.of(args[source])
		value = read.times(strings.Count(replacement, "$")).plus(extent{bytes: float64(len(replacement))})

		if err := c.patterns.add(textOf(args[pattern])); err != nil {
			c.err = executionf("label_replace: %v", err)
			return generated
		}
		c.regexpWork = c.regexpWork.plus(read.times(SizeOfPattern(textOf(args[pattern]))))
	default:
		return generated
	}

	if generated == nil {
		generated = make(labelSizes)
	}

	name := textOf(call.Args[target])
	generated.raise(name, value)
	c.generated = c.generated.plus(value).plus(extent{bytes: float64(len(name))})
	return generated
}

// textOf returns the value of a string argument.
func textOf(arg parser.Expr) (text string) {
	parser.Inspect(arg, func(node parser.Node, _ []parser.Node) error {
		if literal, ok := node.(*parser.StringLiteral); ok {
			text = literal.Val
		}
		return nil
	})
	return text
}

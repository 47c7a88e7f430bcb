package query

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
)

// canMultiplyLabels reports whether an operator can pair one series with many others, in one step or over time. Without an on() or
// ignoring() clause, the two series of a pair have the same labels, so the operator needs no more memory than its operands.
func canMultiplyLabels(e *parser.BinaryExpr) bool {
	m := e.VectorMatching
	if m == nil || m.Card == parser.CardManyToMany { // set operators make no pairs
		return false
	}
	return m.On || len(m.MatchingLabels) > 0 || m.Card != parser.CardOneToOne
}

// join estimates the memory of a vector match before the engine allocates it. The engine first evaluates both operands for all steps.
// For each matching pair it then keeps the labels of both series and of the result, and copies any histogram.
type join struct {
	source   *Source
	matching *parser.VectorMatching
	// names are the sorted label names in the on or ignoring clause.
	names []string

	// known has one map per side of the join, from the label hash of a series to its matchGroup. groups is keyed by the hash of the
	// matching labels.
	known  [2]map[uint64]*matchGroup
	groups map[uint64]*matchGroup
	buffer []byte
}

// The sides of a join. A result gets all labels of manySide, plus the labels of oneSide that group_left or group_right lists.
const manySide, oneSide = 0, 1

// matchGroup holds totals, per side, for a set of series that match each other. Sizes are in bytes.
type matchGroup struct {
	series, labelSize [2]float64
	// keptSize is the size of the labels that are copied into results.
	keptSize         [2]float64
	largestHistogram float64
}

// joinCost is the memory that the pairs of a join need.
type joinCost struct {
	pairs float64
	// resultSize is the size of the results' labels, and otherSize the size of everything else, in bytes.
	resultSize, otherSize float64
}

// cost returns the worst-case cost of the group. It assumes that every series is paired with every series of the other side at some
// query step.
func (g *matchGroup) cost() joinCost {
	overPairs := func(size [2]float64) float64 {
		return size[manySide]*g.series[oneSide] + size[oneSide]*g.series[manySide]
	}

	return joinCost{
		pairs:      g.series[manySide] * g.series[oneSide],
		resultSize: overPairs(g.keptSize),
		otherSize:  overPairs(g.labelSize) + g.series[manySide]*g.largestHistogram,
	}
}

// meterJoin instruments both operands of e, so that the query is charged for the join before it runs.
func (s *Source) meterJoin(e *parser.BinaryExpr) {
	j := &join{
		source:   s,
		matching: e.VectorMatching,
		names:    slices.Clone(e.VectorMatching.MatchingLabels),
		known:    [2]map[uint64]*matchGroup{{}, {}},
		groups:   make(map[uint64]*matchGroup),
	}
	if !j.matching.On {
		j.names = append(j.names, model.MetricTypeLabel, model.MetricUnitLabel) // HashWithoutLabels already omits __name__
	}
	slices.Sort(j.names)

	left := manySide
	right := oneSide
	if j.matching.Card == parser.CardOneToMany {
		left, right = right, left
	}
	e.LHS = observed(e.LHS, func(v promql.Vector) error { return j.observe(left, v) })
	e.RHS = observed(e.RHS, func(v promql.Vector) error { return j.observe(right, v) })
}

// observe charges the query for the additional pairs that one step's vector contributes to the join.
func (j *join) observe(side int, vector promql.Vector) error {
	var added joinCost
	for _, sample := range vector {
		hash := sample.Metric.Hash()
		group, isKnown := j.known[side][hash]
		if isKnown && sample.H == nil {
			continue
		}
		if !isKnown {
			group = j.groupOf(sample.Metric)
			j.known[side][hash] = group
		}

		before := group.cost()
		if !isKnown {
			group.series[side]++
			group.labelSize[side] += float64(sample.Metric.ByteSize())
			group.keptSize[side] += float64(j.keptSize(side, sample.Metric))
		}
		if side == oneSide && sample.H != nil {
			group.largestHistogram = max(group.largestHistogram, float64(sample.H.Size()))
		}

		after := group.cost()
		added.pairs += after.pairs - before.pairs
		added.resultSize += after.resultSize - before.resultSize
		added.otherSize += after.otherSize - before.otherSize
	}

	if added == (joinCost{}) {
		return nil
	}
	return j.source.fail(j.source.chargeJoin(added))
}

func (j *join) groupOf(series labels.Labels) *matchGroup {
	var signature uint64
	if j.matching.On {
		signature, j.buffer = series.HashForLabels(j.buffer, j.names...)
	} else {
		signature, j.buffer = series.HashWithoutLabels(j.buffer, j.names...)
	}

	if j.groups[signature] == nil {
		j.groups[signature] = new(matchGroup)
	}
	return j.groups[signature]
}

func (j *join) keptSize(side int, series labels.Labels) (size int) {
	if side == manySide {
		return int(series.ByteSize())
	}

	for _, name := range j.matching.Include {
		size += len(name) + len(series.Get(name))
	}
	return size
}

package query

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
)

// canMultiplyLabels reports whether an operator can pair one series with many others, in one step or over time. Without on and
// ignoring, the two series of a pair have the same labels, so the operator needs no more memory than its operands.
func canMultiplyLabels(e *parser.BinaryExpr) bool {
	m := e.VectorMatching
	if m == nil || m.Card == parser.CardManyToMany { // set operators make no pairs
		return false
	}
	return m.On || len(m.MatchingLabels) > 0 || m.Card != parser.CardOneToOne
}

// join counts the memory of a join before the engine allocates it. The engine evaluates both operands for all steps first. Then
// it keeps the labels of both series and of the result for each pair, and copies a histogram for each pair.
type join struct {
	source   *Source
	matching *parser.VectorMatching
	// names are the sorted labels of on or ignoring.
	names []string

	// known holds the group of each series, by the hash of its labels. groups are by the hash of the matching labels.
	known  [2]map[uint64]*matchGroup
	groups map[uint64]*matchGroup
	buffer []byte
}

// The sides of a join. Results get the labels of manySide, and from oneSide those that group_left or group_right lists.
const manySide, oneSide = 0, 1

// matchGroup sums up the series that match each other, by side. Sizes are in bytes.
type matchGroup struct {
	series, labelSize [2]float64
	// keptSize is for the labels that results get.
	keptSize         [2]float64
	largestHistogram float64
}

// demand is the memory that the pairs of a join need.
type demand struct {
	pairs float64
	// resultSize is for the labels of the results, and otherSize for everything else, in bytes.
	resultSize, otherSize float64
}

// demand assumes that all series of one side meet all of the other at some step.
func (g *matchGroup) demand() demand {
	overPairs := func(size [2]float64) float64 {
		return size[manySide]*g.series[oneSide] + size[oneSide]*g.series[manySide]
	}

	return demand{
		pairs:      g.series[manySide] * g.series[oneSide],
		resultSize: overPairs(g.keptSize),
		otherSize:  overPairs(g.labelSize) + g.series[manySide]*g.largestHistogram,
	}
}

func (s *Source) meterJoin(e *parser.BinaryExpr) {
	j := &join{
		source:   s,
		matching: e.VectorMatching,
		names:    slices.Clone(e.VectorMatching.MatchingLabels),
		known:    [2]map[uint64]*matchGroup{{}, {}},
		groups:   make(map[uint64]*matchGroup),
	}
	if !j.matching.On {
		j.names = append(j.names, model.MetricTypeLabel, model.MetricUnitLabel) // the hash omits the name by itself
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

// observe charges the query for what the series of one step add to the join.
func (j *join) observe(side int, vector promql.Vector) error {
	var added demand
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

		before := group.demand()
		if !isKnown {
			group.series[side]++
			group.labelSize[side] += float64(sample.Metric.ByteSize())
			group.keptSize[side] += float64(j.keptSize(side, sample.Metric))
		}
		if side == oneSide && sample.H != nil {
			group.largestHistogram = max(group.largestHistogram, float64(sample.H.Size()))
		}

		after := group.demand()
		added.pairs += after.pairs - before.pairs
		added.resultSize += after.resultSize - before.resultSize
		added.otherSize += after.otherSize - before.otherSize
	}

	if added == (demand{}) {
		return nil
	}
	return j.source.fail(j.source.countJoined(added))
}

func (j *join) groupOf(series labels.Labels) *matchGroup {
	var signature uint64
	signature, j.buffer = hashOfGroup(series, j.names, !j.matching.On, j.buffer)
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

// hashOfGroup returns the hash of the labels with the sorted names, or of all others. It returns the buffer for reuse.
func hashOfGroup(series labels.Labels, names []string, without bool, buffer []byte) (uint64, []byte) {
	if without {
		return series.HashWithoutLabels(buffer, names...)
	}
	return series.HashForLabels(buffer, names...)
}

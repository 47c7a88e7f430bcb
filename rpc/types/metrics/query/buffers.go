package query

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// The engine counts the samples that it holds, but operators, aggregations and functions of instant vectors allocate a buffer
// for all steps as soon as a series has one sample. With many short-lived series, that is far more.

// buffering describes the first node above a selector that allocates such buffers. The zero value means that there is none.
type buffering struct {
	// size is for one buffer, in bytes.
	size int
	// aggregation is set if there is a buffer for each of its groups, and not for each series.
	aggregation *parser.AggregateExpr
}

// bufferSize returns the bytes that the engine allocates for a series at some times.
func bufferSize(at grid) int {
	const pointSize, maxPoints = 16, 5000
	return pointSize * int(min(at.steps(), maxPoints))
}

// below returns the buffering for the children of a node.
func (b buffering) below(node parser.Node, at grid) buffering {
	switch node := node.(type) {
	case *parser.AggregateExpr:
		if node.Op.IsAggregatorWithParam() && node.Op != parser.QUANTILE { // these can return as many series as they get
			return buffering{size: bufferSize(at)}
		}
		return buffering{size: bufferSize(at), aggregation: node}
	case *parser.Call:
		if !slices.Contains(node.Func.ArgTypes, parser.ValueTypeMatrix) {
			return buffering{size: bufferSize(at)}
		}
	case *parser.BinaryExpr:
		return buffering{size: bufferSize(at)}
	}
	return b
}

// sizeFor returns the bytes of the buffers for the series of a selector.
func (b buffering) sizeFor(found []*series) int {
	if b.aggregation == nil {
		return b.size * len(found)
	}

	names := slices.Sorted(slices.Values(b.aggregation.Grouping))
	groups := make(map[uint64]bool)
	var hash uint64
	var buffer []byte
	for _, one := range found {
		hash, buffer = hashOfGroup(one.Labels(), names, b.aggregation.Without, buffer)
		groups[hash] = true
	}
	return b.size * len(groups)
}

// meterCountValues charges the query for the buffer of each series that count_values makes.
func (s *Source) meterCountValues(e *parser.AggregateExpr, size int) {
	type output struct{ group, value uint64 }
	names := slices.Sorted(slices.Values(e.Grouping))
	outputs := make(map[output]bool)
	var buffer []byte

	e.Expr = observed(e.Expr, func(vector promql.Vector) error {
		added := 0
		for _, one := range vector {
			if one.H != nil { // its text becomes a label, which is assumed to be new
				const textPerByte = 8
				added += size + textPerByte*one.H.Size()
				continue
			}

			key := output{value: math.Float64bits(one.F)}
			key.group, buffer = hashOfGroup(one.Metric, names, e.Without, buffer)
			if !outputs[key] {
				outputs[key] = true
				added += size
			}
		}
		return s.fail(s.Meter(added))
	})
}

// maxDistinctBuckets limits the buckets of all native histograms of a query together. Adding histograms cannot be interrupted, and
// its time grows with the square of the buckets of the sum. At the finest resolution, 18 powers of ten have 15,000 buckets.
const maxDistinctBuckets = 1 << 16

// bucket identifies a bucket of native histograms.
type bucket struct {
	schema, index int32
	isNegative    bool
}

// countBuckets counts the distinct buckets in the samples of a series.
func (s *Source) countBuckets(samples []sample.Sample) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	var previous *histogram.FloatHistogram
	for _, one := range samples {
		if one.H == nil || haveSameBuckets(one.H, previous) {
			continue
		}
		previous = one.H

		s.addBuckets(bucket{schema: one.H.Schema}, one.H.PositiveSpans)
		s.addBuckets(bucket{schema: one.H.Schema, isNegative: true}, one.H.NegativeSpans)
		if len(s.buckets) > maxDistinctBuckets {
			return executionf("the histograms of the query have more than 65,536 different buckets: select fewer series")
		}
	}
	return nil
}

func haveSameBuckets(h, other *histogram.FloatHistogram) bool {
	return other != nil && h.Schema == other.Schema &&
		slices.Equal(h.PositiveSpans, other.PositiveSpans) && slices.Equal(h.NegativeSpans, other.NegativeSpans)
}

// addBuckets adds the buckets of one side of a histogram. next has the index 0.
func (s *Source) addBuckets(next bucket, spans []histogram.Span) {
	for _, span := range spans {
		next.index += span.Offset
		for range span.Length {
			s.buckets[next] = true
			next.index++
		}
	}
}

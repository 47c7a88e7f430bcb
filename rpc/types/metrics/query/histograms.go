package query

import (
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// meterCountValues charges the query for the label values that count_values creates from histograms. It assumes that every histogram
// yields a distinct value.
func (s *Source) meterCountValues(e *parser.AggregateExpr) {
	const textPerByte = 8
	e.Expr = observed(e.Expr, func(vector promql.Vector) error {
		size := 0
		for _, one := range vector {
			if one.H != nil {
				size += textPerByte * one.H.Size()
			}
		}
		return s.fail(s.Meter(size))
	})
}

// maxDistinctBuckets limits the distinct buckets across all native histograms of a query. Histogram addition cannot be interrupted,
// and takes time quadratic in the bucket count of the sum. For scale, the finest schema needs about 15,000 buckets to cover 18 orders
// of magnitude.
const maxDistinctBuckets = 1 << 16

// bucket identifies a bucket of native histograms.
type bucket struct {
	schema, index int32
	isNegative    bool
}

// countBuckets adds the buckets of a series' histograms to the query's set, and returns an error if the set exceeds
// maxDistinctBuckets.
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

// addBuckets adds the buckets in spans to s.buckets. next gives their schema and sign, and its index must be 0.
func (s *Source) addBuckets(next bucket, spans []histogram.Span) {
	for _, span := range spans {
		next.index += span.Offset
		for range span.Length {
			s.buckets[next] = true
			next.index++
		}
	}
}

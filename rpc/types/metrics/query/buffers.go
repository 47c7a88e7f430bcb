package query

import (
	_ "unsafe" // for go:linkname

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/zeropool"
)

// The Prometheus engine limits the number of samples in memory, but not the capacity of their buffers. It takes the buffer of each
// intermediate series from a pool. If the pool is empty, it allocates a buffer with room for every query step, up to 80 KB. With many
// short-lived series, that is far more than the samples need.
//
// So we make empty pools return a small buffer, which grows by append. The library has no option for this and does not export the
// pools. TestShortLivedSeriesNeedMemoryOnlyForTheirSamples fails if an upgrade renames them or stops using them.

//go:linkname floatBuffers github.com/prometheus/prometheus/promql.fPointPool
var floatBuffers zeropool.Pool[[]promql.FPoint]

//go:linkname histogramBuffers github.com/prometheus/prometheus/promql.hPointPool
var histogramBuffers zeropool.Pool[[]promql.HPoint]

func init() {
	const initialPoints = 4
	floatBuffers = zeropool.New(func() []promql.FPoint { return make([]promql.FPoint, 0, initialPoints) })
	histogramBuffers = zeropool.New(func() []promql.HPoint { return make([]promql.HPoint, 0, initialPoints) })
}

// sampleLimitFraction returns the fraction of the default sample limit that applies to an expression.
//
// An operand with few samples may still hold large pooled buffers that were released earlier in the query. So every operand that is
// in memory at the same time is assumed to use as much memory as the sample limit allows.
func sampleLimitFraction(expr parser.Expr) float64 {
	const baselineOperands = 3 // as in a / (b + c)
	return min(1, baselineOperands/float64(max(liveOperands(expr), 1)))
}

// liveOperands returns the peak number of vectors that the engine holds at once while evaluating node, excluding the result.
func liveOperands(node parser.Node) int {
	peak := 0
	held := 0
	if hasSeries(node) {
		peak = 1
	}

	// The result of each child stays in memory while the later children are evaluated, even if those return a scalar.
	for child := range parser.ChildrenIter(node) {
		peak = max(peak, held+liveOperands(child))
		if hasSeries(child) {
			held++
		}
	}
	return peak
}

func hasSeries(node parser.Node) bool {
	expr, ok := node.(parser.Expr)
	return ok && (expr.Type() == parser.ValueTypeVector || expr.Type() == parser.ValueTypeMatrix)
}

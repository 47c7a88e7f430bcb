package query

import (
	_ "unsafe" // for go:linkname

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/zeropool"
)

// The engine limits the samples that it holds, but not the capacity of their buffers. It takes the buffer of each intermediate
// series from a pool, and allocates one for all steps, up to 80 KB, if the pool is empty. With many short-lived series, that is
// far more than the samples need.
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

// sampleShare returns the fraction of the usual limit on samples that an expression gets.
//
// An operand with few samples may have taken large buffers from the pool, as many as the limit allowed earlier in the query. So
// each operand that is in memory counts as if it had reached the limit.
func sampleShare(expr parser.Expr) float64 {
	const usualOperands = 3 // as in a / (b + c)
	return min(1, usualOperands/float64(max(liveOperands(expr), 1)))
}

// liveOperands returns how many vectors the engine holds at once to evaluate a node, without the result.
func liveOperands(node parser.Node) int {
	most := 0
	waiting := 0
	if hasSeries(node) {
		most = 1
	}

	// The series of an operand or argument wait while the later ones are evaluated, also if those end in a scalar.
	for child := range parser.ChildrenIter(node) {
		most = max(most, waiting+liveOperands(child))
		if hasSeries(child) {
			waiting++
		}
	}
	return most
}

func hasSeries(node parser.Node) bool {
	expr, ok := node.(parser.Expr)
	return ok && (expr.Type() == parser.ValueTypeVector || expr.Type() == parser.ValueTypeMatrix)
}

package query

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql/parser"
)

// countdown is a context that is cancelled after a fixed number of calls to Err, so that a test needs no clock.
type countdown struct {
	context.Context
	left int
}

func (c *countdown) Err() error {
	c.left--
	if c.left < 0 {
		return context.Canceled
	}
	return nil
}

func TestRangeFunctionStopsAtStepOfCancellation(t *testing.T) {
	// Each expression evaluates a range function at 1,001 steps. Its subquery is constant, so vector() is called only once.
	for _, expr := range []string{
		"quantile_over_time(0.5, vector(1)[1h:1s])",
		"1 + sum(stddev_over_time(vector(1)[1h:1s]))",
		"abs(predict_linear(vector(1)[1m:1s], 60))",
	} {
		ctx := &countdown{Context: t.Context(), left: 100}
		engine := &Engine{engine: newEngine(1 << 20), memory: 64 << 20}
		source := &Source{engine: engine, ctx: ctx}

		req := Request{Expr: expr, Start: time.Unix(10_000, 0), End: time.Unix(11_000, 0), Step: time.Second}
		query, err := engine.prepare(t.Context(), source, req)
		if err != nil {
			t.Fatal(err)
		}
		source.instrument(query.Statement().(*parser.EvalStmt).Expr)

		// The context passed to Exec is not cancelled, so only the instrumentation hook can stop the query.
		if err := query.Exec(t.Context()).Err; !errors.Is(err, context.Canceled) || ctx.left != -1 {
			t.Errorf("%s: got %v after %d further steps, want it cancelled at once", expr, err, -1-ctx.left)
		}
	}
}

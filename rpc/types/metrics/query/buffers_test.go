package query

import (
	"testing"

	"github.com/prometheus/prometheus/promql/parser"
)

func TestLiveOperandsCountsPendingVectors(t *testing.T) {
	for text, want := range map[string]int{
		`1 + time()`:                          0,
		`histogram_quantile(0.9, a) * 100`:    1,
		`a + b + c + d`:                       2,
		`a / (b + c)`:                         3,
		`a + scalar(b + scalar(c))`:           3,
		`clamp_min(a, scalar(b * scalar(c)))`: 3,
	} {
		expr, err := parser.NewParser(parser.Options{}).ParseExpr(text)
		if err != nil {
			t.Fatal(err)
		}
		if got := liveOperands(expr); got != want {
			t.Errorf("%s: got %d, want %d", text, got, want)
		}
	}
}

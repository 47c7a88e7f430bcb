package metrics

import (
	"testing"
	"time"

	sdk "github.com/holdfastdb/holdfast/client/metrics"
)

func TestJudgeDetectsEachViolationKind(t *testing.T) {
	expected := []sampleKey{{0, 2, 1004}, {1, 2, 1005}}
	for name, c := range map[string]struct {
		times  []int64
		values []float64
		want   string
	}{
		"all is well":              {[]int64{1004}, []float64{5}, ""},
		"a write had no response":  {[]int64{1004, 1006}, []float64{5, 7}, ""},
		"a sample is missing":      {[]int64{1006}, []float64{7}, Lost},
		"a retry counts":           {[]int64{1004, 1004}, []float64{5, 5}, Duplicated},
		"a later write has won it": {[]int64{1004}, []float64{0}, Changed},
	} {
		series := sdk.Series{Labels: map[string]string{"s": "2"}}
		for i, at := range c.times {
			series.Samples = append(series.Samples, sdk.Sample{Time: time.UnixMilli(at), Value: c.values[i]})
		}

		got := ""
		for _, v := range judge(0, expected, []sdk.Series{series}).Violations {
			got += v.Kind
		}
		if got != c.want {
			t.Errorf("%s: violation kinds = %q, want %q", name, got, c.want)
		}
	}
}

package metrics

import (
	"math"
	"net/http"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/prompb"
)

// fuzzedSeries returns two series of the histogram h and two of the gauge f, with three samples each, built from the fuzzer's
// values. The second histogram series is always well formed.
func (n *node) fuzzedSeries(threshold, value float64, schema int8, offset int32) (all []prompb.TimeSeries) {
	for step := range 3 {
		at := n.baseTime.Add(time.Duration(step) * scrapeInterval)

		odd := &histogram.FloatHistogram{
			Schema: int32(schema), ZeroThreshold: threshold, ZeroCount: 1, Count: value, Sum: value,
			PositiveSpans: []histogram.Span{{Offset: offset, Length: 2}}, PositiveBuckets: []float64{value, float64(step)},
			NegativeSpans: []histogram.Span{{Offset: -offset, Length: 1}}, NegativeBuckets: []float64{1},
		}
		if histogram.IsCustomBucketsSchema(odd.Schema) {
			odd.CustomValues = []float64{threshold, value}
			odd.ZeroThreshold = 0
			odd.ZeroCount = 0
			odd.NegativeSpans = nil
			odd.NegativeBuckets = nil
		}
		if step == 1 { // so that range functions also see a change of bucket layout
			odd = wideHistogram(0, 3)
		}

		gauge := func(le string, v float64) prompb.TimeSeries {
			return prompb.TimeSeries{Labels: labelsOf("__name__", "f", "le", le), Samples: []prompb.Sample{{Timestamp: at.UnixMilli(), Value: v}}}
		}
		all = append(all, histogramSeries("h", "odd", at, odd), histogramSeries("h", "usual", at, wideHistogram(-1, 4)))
		all = append(all, gauge("1", value*float64(step)), gauge("+Inf", threshold))
	}

	return all
}

func FuzzQueriesOverOddSamplesStayWithinTheirLimits(f *testing.F) {
	expressions := []string{
		"sum(h)", "avg(h) - on() group_right() h", "rate(h[1m]) * 2", "sum_over_time(h[1m:1s])", "histogram_quantile(scalar(f{le='1'}), h)",
		"histogram_fraction(-1, 1, irate(h[1m]))", "histogram_stddev(h / 0)", "histogram_quantile(0.9, f)", "count_values('v', h or f)",
		"topk(scalar(max(f)), f)", "quantile_over_time(NaN, f[1h])", "predict_linear(f[5m] offset -1m, 1e300)", "resets(h[1m]) + changes(h[1m])",
		`label_replace(f, "a", "$1$1", "le", "(?i)(.*)")`,
	}
	values := []float64{math.NaN(), math.Inf(1), -1, math.MaxFloat64, math.SmallestNonzeroFloat64}
	schemas := []int8{0, 8, -4, int8(histogram.CustomBucketsSchema)}
	offsets := []int32{0, math.MaxInt32 - 2, -1 << 20}
	for i, expr := range expressions {
		f.Add(expr, values[i%len(values)], values[i/3%len(values)], schemas[i%len(schemas)], offsets[i%len(offsets)])
	}

	f.Fuzz(func(t *testing.T, expr string, threshold, value float64, schema int8, offset int32) {
		// Virtual time does not advance during a busy loop, so the watchdog uses real time, with a margin for slow machines.
		// It panics because a hung goroutine cannot be stopped otherwise.
		watchdog := time.AfterFunc(2*time.Minute, func() { panic("the query does not end: " + expr) })
		defer watchdog.Stop()

		setup{memory: 256 << 20}.run(t, func(n *node) {
			if got := n.send(n.fuzzedSeries(threshold, value, schema, offset)...); got.Code != http.StatusBadRequest {
				got.wantStatus(http.StatusNoContent)
			}

			n.beforeAndAfterCompaction(func() {
				var got httpResponse
				allocated := allocatedBy(func() {
					got = n.postForm("/query_range", "query", expr, "start", n.time(0), "end", n.time(time.Minute), "step", "10s")
				})
				if got.Code != http.StatusBadRequest && got.Code != http.StatusUnprocessableEntity {
					got.wantStatus(http.StatusOK)
				}

				// The total includes garbage, so the bound is higher than the per-query memory limit.
				const maxAllocated = 512 << 20
				if allocated > maxAllocated {
					t.Errorf("%q allocated %d MiB", expr, allocated>>20)
				}
			})
		})
	})
}

package metrics

import (
	"fmt"
	"math"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/prompb"
)

func histogramSeries(name, instance string, at time.Time, h *histogram.FloatHistogram) prompb.TimeSeries {
	return prompb.TimeSeries{
		Labels:     labelsOf("__name__", name, "i", instance),
		Histograms: []prompb.Histogram{prompb.FromFloatHistogram(at.UnixMilli(), h)},
	}
}

// wideHistogram returns a histogram with the given number of consecutive buckets, starting at index first.
func wideHistogram(first, buckets int) *histogram.FloatHistogram {
	h := &histogram.FloatHistogram{Schema: 8, Count: float64(buckets), PositiveSpans: []histogram.Span{{Offset: int32(first), Length: uint32(buckets)}}}
	for range buckets {
		h.PositiveBuckets = append(h.PositiveBuckets, 1)
	}
	return h
}

// pushSeries stores count series that differ in the label i, each with one sample at baseTime.
func (n *node) pushSeries(name string, count int) {
	var lines strings.Builder
	for i := range count {
		fmt.Fprintf(&lines, "%s{i=\"%d\"} 1 %d\n", name, i, n.baseTime.UnixMilli())
	}
	n.push(lines.String()).wantStatus(http.StatusNoContent)
}

// allocatedBy returns the bytes that the process allocates while f runs.
func allocatedBy(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func TestHistogramWithInvalidZeroThresholdIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		for _, threshold := range []float64{math.NaN(), math.Inf(1), -1} {
			h := wideHistogram(0, 1)
			h.ZeroThreshold = threshold
			n.send(histogramSeries("h", "1", n.baseTime, h)).wantBody(http.StatusBadRequest, "zero threshold")
		}
	})
}

func TestJoinIsRejectedBeforeExceedingMemoryLimit(t *testing.T) {
	setup{memory: 256 << 20}.run(t, func(n *node) {
		n.pushSeries("m", 5000)
		n.write(`wide{text="`+strings.Repeat("x", 16_000)+`"} 1`, `narrow{text="`+strings.Repeat("x", 1000)+`"} 1`)
		n.send(histogramSeries("h", "1", n.baseTime, wideHistogram(0, 2048))).wantStatus(http.StatusNoContent)

		const memory = 64 << 20 // per-query limit
		for _, expr := range []string{
			`count(m * on() group_left(text) wide)`,
			`count(wide * on() group_right() m)`,
			`count(m > ignoring(i, text) group_left() wide)`,
			`count(m * on() group_left() h)`,
			`count(label_join(m * on() group_left(text) narrow, "a", ""` + strings.Repeat(`, "text"`, 100) + `))`,
		} {
			allocated := allocatedBy(func() { n.instantQuery(expr, 0).wantBody(http.StatusUnprocessableEntity, "needs more than the 64 MiB") })
			if allocated > memory {
				t.Errorf("%.60s allocated %d MiB, want at most %d", expr, allocated>>20, memory>>20)
			}
		}

		n.expect(`count(m * on() group_left(text) narrow)`, 0, "5000")
		n.expect(`count(m + on(i) m)`, 0, "5000")
		n.expect(`sum_over_time(sum(m)[50000m:10m])`, 0, "5000")
	})
}

func TestShortLivedSeriesNeedMemoryOnlyForTheirSamples(t *testing.T) {
	setup{memory: 256 << 20}.run(t, func(n *node) {
		n.pushSeries("m", 2000)
		n.pushSeries("few", 50)
		var histograms []prompb.TimeSeries
		for i := range 2000 {
			histograms = append(histograms, histogramSeries("h", fmt.Sprint(i), n.baseTime, wideHistogram(0, 1)))
		}
		n.send(histograms...).wantStatus(http.StatusNoContent)

		// The series do not overlap in time, so a join produces new result series as the query advances.
		for j := range 50 {
			at := n.baseTime.Add(time.Duration(j-50) * 10 * time.Minute)
			n.push(fmt.Sprintf("changing{j=\"%d\"} 1 %d\n", j, at.UnixMilli())).wantStatus(http.StatusNoContent)
		}

		// With a buffer for all 5,000 subquery steps, 2,000 series would need 160 MB.
		const memory = 64 << 20 // per-query limit
		for expr, want := range map[string]string{
			`sum(abs(m))`:         "2000",
			`sum(m * 100)`:        "200000",
			`count(m > 0)`:        "2000",
			`sum(topk(5, m))`:     "5",
			`sum(sum by (i) (m))`: "2000",
			`histogram_count(sum(h offset -24870m * 2))`:                            "4000",
			`sum(abs(last_over_time(abs(last_over_time(m[1h]))[10m:1h])))`:          "2000",
			`sum(last_over_time(few[1d] offset -1d) * on() group_left(j) changing)`: "50",
		} {
			allocated := allocatedBy(func() { n.expect("max_over_time(("+expr+")[25000m:5m])", 2*time.Hour, want) })
			if allocated > memory {
				t.Errorf("%s allocated %d MiB, want at most %d", expr, allocated>>20, memory>>20)
			}
		}
	})
}

func TestPendingOperandsShareSampleLimit(t *testing.T) {
	setup{memory: 256 << 20}.run(t, func(n *node) {
		n.pushSeries("m", 100)

		// This operand materializes 400,000 samples and then filters all of them out.
		const operand = `(last_over_time(m[1d] offset -1d) < 0)`
		over := func(expr string) string { return "absent_over_time((" + expr + ")[4000s:1s])" }

		n.expect(over(strings.Repeat(operand+" or ", 11)+operand), 0, "1")
		nested := strings.Repeat(operand+" or (", 11) + operand + strings.Repeat(")", 11)
		n.instantQuery(over(nested), 0).wantBody(http.StatusUnprocessableEntity, "too many samples")
	})
}

func TestHistogramSumRejectsTooManyDistinctBuckets(t *testing.T) {
	withNode(t, func(n *node) {
		for i := range 40 {
			n.send(
				histogramSeries("apart", fmt.Sprint(i), n.baseTime, wideHistogram(-2048*i, 2048)),
				histogramSeries("alike", fmt.Sprint(i), n.baseTime, wideHistogram(-i, 2048)),
			).wantStatus(http.StatusNoContent)
		}

		n.instantQuery("sum(apart)", 0).wantBody(http.StatusUnprocessableEntity, "different buckets")
		n.expect("histogram_count(sum(alike))", 0, "81920")
	})
}

func TestRegularExpressionThatIsSlowToParseIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="Я"} 1`)
		for _, pattern := range []string{
			"(?i)" + strings.Repeat("[B-\U0001e942]", 1900),
			"(?si:" + strings.Repeat(`[B-\x{01e942}]`, 1000) + ")",
			"[" + strings.Repeat(`\pL`, 5000) + "]",
		} {
			n.instantQuery("a{x=~`"+pattern+"`}", 0).wantBody(http.StatusBadRequest, "large character classes")
			n.postForm("/series", "match[]", "a{x=~`"+pattern+"`}").wantBody(http.StatusBadRequest, "large character classes")
			n.instantQuery("label_replace(a, 'x', '', 'x', `"+pattern+"`)", 0).wantBody(http.StatusUnprocessableEntity, "large character classes")
		}

		n.expect("a{x=~`(?i)[а-я]|[\\x{4e00}-\\x{9fa5}]|\\pN`}", 0, "1")
	})
}

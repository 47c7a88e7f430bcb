package metrics

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
)

func TestAStaleMarkerEndsASeries(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("g 1 2 stale")
		n.beforeAndAfterCompaction(func() {
			n.expect("g", 29*time.Second, "2")
			n.expect("g", 30*time.Second, "")
			n.expect("count_over_time(g[1m])", 30*time.Second, "2")
		})
	})
}

func TestNaNIsAValue(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("g 1 NaN 3")
		n.beforeAndAfterCompaction(func() {
			n.expect("g != g", 15*time.Second, "NaN")
			n.expect("max_over_time(g[1m])", 15*time.Second, "1")
		})
	})
}

func TestACounterCanBeReset(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("c 100 110 5 15")
		n.beforeAndAfterCompaction(func() {
			n.expect("increase(c[1m])", 45*time.Second, "33.333333")
			n.expect("resets(c[1m])", 45*time.Second, "1")
		})
	})
}

func TestASeriesCanMixValuesAndHistograms(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("mix 1 {{schema:0 sum:5 count:4 buckets:[1 2 1]}} 3")
		n.beforeAndAfterCompaction(func() {
			n.expect("rate(mix[2m])", 30*time.Second, "").says(http.StatusOK, "mix of histograms and floats")
			n.expect("mix", 30*time.Second, "3")
			n.ask("mix", 15*time.Second).has("data.result.0.histogram.1.count", "4", "data.result.0.histogram.1.buckets.1", `[0,"1","2","2"]`)
		})
	})
}

func TestResponsesHaveTheShapesOfPrometheus(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1"} 1 2.5`, `a{x="2",y="3"} 1e-7 +Inf`, `b{z="4"} 1`)
		at := n.zero.Unix()
		n.ask(`a{x="1"}`, 0).has("data", fmt.Sprintf(`{"resultType":"vector","result":[{"metric":{"__name__":"a","x":"1"},"value":[%d,"1"]}]}`, at))
		n.ask("1 + 1", 500*time.Millisecond).has("data", fmt.Sprintf(`{"resultType":"scalar","result":[%d.5,"2"]}`, at))
		n.ask("absent_metric", 0).has("data.result", "[]")
		n.form("/query_range", "query", "a", "start", fmt.Sprint(at), "end", n.time(scrapeEvery), "step", "15s").
			has("data.resultType", "matrix", "data.result.1.values", fmt.Sprintf(`[[%d,"1e-07"],[%d,"+Inf"]]`, at, at+15))
		n.ask("a", 0, "limit", "1").has("data.result.#", "1", "warnings.0", "results truncated due to limit")
		n.ask("a", 0, "colour", "red").says(http.StatusOK, "have no effect")

		n.form("/series", "match[]", `a{y=""}`, "match[]", `{z="4"}`).has("data", `[{"__name__":"a","x":"1"},{"__name__":"b","z":"4"}]`)
		n.form("/series", "match[]", "a", "end", n.time(-2*time.Hour)).has("data", "[]")
		n.form("/labels").has("data", `["__name__","x","y","z"]`)
		n.form("/labels", "match[]", "b", "start", "-292273086-05-16T16:47:06Z", "end", "292277025-08-18T07:12:54.999999999Z").has("data", `["__name__","z"]`)
		n.call("GET", "/label/x/values", "").has("data", `["1","2"]`)
		n.call("GET", "/label/__name__/values?match[]={z=%224%22}", "").has("data", `["b"]`)
		n.call("GET", "/status/buildinfo", "").has("data.application", "Holdfast")
	})
}

func TestAQueryIsRejectedWithTheStatusOfPrometheus(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1"} 1`, `a{x="2"} 1`)
		n.ask("a +", 0).says(http.StatusBadRequest, `"errorType":"bad_data"`)
		n.form("/query", "query", "a", "time", "noon").says(http.StatusBadRequest, "noon")
		n.form("/query_range", "query", "a", "start", "0", "end", "11001", "step", "1").says(http.StatusBadRequest, "11,000 steps")
		n.form("/query_range", "query", "a", "start", "2", "end", "1", "step", "1").says(http.StatusBadRequest, "before start")
		n.form("/series").says(http.StatusBadRequest, "match[] is required")
		n.ask("a + on () a", 0).says(http.StatusUnprocessableEntity, `"errorType":"execution"`)

		for _, shard := range n.Shards {
			shard.Unreadable.Store(true)
		}

		n.ask("a", 0).is(http.StatusServiceUnavailable, "Retry-After", "1")
	})
}

func TestAShortQueryCannotTakeTheMemoryOfTheNode(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="0123456789"} 1`)
		doubled := "a"
		for range 30 {
			doubled = fmt.Sprintf(`label_join(%s, "x", "", "x", "x")`, doubled)
		}

		n.ask(doubled, 0).says(http.StatusUnprocessableEntity, "times as long")
		n.ask("count_over_time(vector(1)[1y:1s])", 0).says(http.StatusUnprocessableEntity, "million steps")
		const counted = `count_values("v", vector(time()))`
		n.ask("last_over_time("+counted+"[3d:1s])", 0).says(http.StatusUnprocessableEntity, "too many samples")
		n.ask(strings.Repeat("-", 17<<10)+"1", 0).says(http.StatusBadRequest, "16 KiB")
		n.ask(strings.Repeat("(", 8000)+"1"+strings.Repeat(")", 8000), 0).has("data.result.1", "1")
	})
}

// The engine cannot be interrupted within a series or a match.
func TestAShortQueryCannotHoldItsSlotForMinutes(t *testing.T) {
	withNode(t, func(n *node) {
		var lines strings.Builder
		for i := range 30_000 {
			fmt.Fprintln(&lines, "a 1", n.zero.UnixMilli()-int64(i))
		}

		n.push(lines.String()).is(http.StatusNoContent)
		for _, inner := range []string{"vector(1)[2d:1s]", "a[2d]"} {
			n.ask("sum_over_time(sum_over_time("+inner+")[1d:1s])", oneDay).says(http.StatusUnprocessableEntity, "overlap too much")
		}

		pattern := strings.Repeat("(a?){999}", 10)
		n.ask(`a{x=~"`+pattern+`"}`, 0).says(http.StatusBadRequest, "repeat too much")
		n.form("/series", "match[]", "a{x!~ # comment\n'"+pattern+"'}").says(http.StatusBadRequest, "repeat too much")
		n.ask(`label_replace(a, "x", "", "x", ("`+pattern+`"))`, 0).says(http.StatusUnprocessableEntity, "repeat too much")
		n.call("PUT", "/metric-rules/r", `{"yaml":"groups: [{name: g, rules: [{record: b, expr: \"a{x=~'`+pattern+`'}\"}]}]"}`).says(http.StatusBadRequest, "repeat too much")
		n.expect(`a{x=~"[0-9a-f]{64}|.{0,255}|`+strings.Repeat(`host-1\\.example|`, 900)+`"}`, 0, "1")
	})
}

func TestCallsThatMakeLabelsMultiplyOnlyIfOneReadsTheOther(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1:2"} 1`)
		nested := "a"
		siblings := "a"
		for i := range 20 {
			nested = fmt.Sprintf(`label_replace(%s, "y%d", "$2-$1", "x", "(.*):(.*)")`, nested, i)
			siblings += ` or label_replace(a, "x", "$1:$2", "x", "(.*):(.*)")`
		}

		n.ask(nested, 0).has("data.result.0.metric.y19", "2-1")
		n.expect(siblings, 0, "1")
		n.expect(`count_values("v", a)`, 0, "1")
	})
}

func TestAPaginatedResponseHasEachSeriesOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="3"} 3`, `a{x="1"} 1`, `a{x="2"} 2`)
		q := &pb.MetricQuery{Query: `label_replace(sort_desc(a), "y", "\xff", "", "")`, End: timestamppb.New(n.zero), PageSize: 2}
		var got []float64
		for more := true; more; more = q.PageToken != "" {
			page, err := pb.NewMetricsClient(n.Conn).Query(n.t.Context(), q)
			n.must(err)
			for _, s := range page.Series {
				got = append(got, s.Values[0], float64(page.SeriesCount))
			}
			q.PageToken = page.NextPageToken
		}

		if want := []float64{1, 3, 2, 3, 3, 3}; !slices.Equal(got, want) {
			t.Errorf("got the values and counts %v, want %v", got, want)
		}

		n.form("/series", "match[]", "a", "match[]", "a", "limit", "2").has("data.#", "2", "warnings.#", "1")
		n.form("/series", "match[]", "a", "end", "-1e15").has("data.#", "0")
		n.form("/series", "match[]", "a", "start", "1e15").has("data.#", "0")
		n.form("/series", "match[]", "{}").is(http.StatusBadRequest)
	})
}

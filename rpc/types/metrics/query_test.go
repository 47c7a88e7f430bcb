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

func TestStaleMarkerEndsSeries(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("g 1 2 stale")
		n.beforeAndAfterCompaction(func() {
			n.expect("g", 29*time.Second, "2")
			n.expect("g", 30*time.Second, "")
			n.expect("count_over_time(g[1m])", 30*time.Second, "2")
		})
	})
}

func TestNaNIsValue(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("g 1 NaN 3")
		n.beforeAndAfterCompaction(func() {
			n.expect("g != g", 15*time.Second, "NaN")
			n.expect("max_over_time(g[1m])", 15*time.Second, "1")
		})
	})
}

func TestCounterCanBeReset(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("c 100 110 5 15")
		n.beforeAndAfterCompaction(func() {
			n.expect("increase(c[1m])", 45*time.Second, "33.333333")
			n.expect("resets(c[1m])", 45*time.Second, "1")
		})
	})
}

func TestSeriesCanMixValuesAndHistograms(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("mix 1 {{schema:0 sum:5 count:4 buckets:[1 2 1]}} 3")
		n.beforeAndAfterCompaction(func() {
			n.expect("rate(mix[2m])", 30*time.Second, "").wantBody(http.StatusOK, "mix of histograms and floats")
			n.expect("mix", 30*time.Second, "3")
			n.instantQuery("mix", 15*time.Second).wantJSON("data.result.0.histogram.1.count", "4", "data.result.0.histogram.1.buckets.1", `[0,"1","2","2"]`)
		})
	})
}

func TestResponsesMatchPrometheusFormat(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1"} 1 2.5`, `a{x="2",y="3"} 1e-7 +Inf`, `b{z="4"} 1`)
		at := n.baseTime.Unix()
		n.instantQuery(`a{x="1"}`, 0).wantJSON("data", fmt.Sprintf(`{"resultType":"vector","result":[{"metric":{"__name__":"a","x":"1"},"value":[%d,"1"]}]}`, at))
		n.instantQuery("1 + 1", 500*time.Millisecond).wantJSON("data", fmt.Sprintf(`{"resultType":"scalar","result":[%d.5,"2"]}`, at))
		n.instantQuery("absent_metric", 0).wantJSON("data.result", "[]")
		n.postForm("/query_range", "query", "a", "start", fmt.Sprint(at), "end", n.time(scrapeInterval), "step", "15s").
			wantJSON("data.resultType", "matrix", "data.result.1.values", fmt.Sprintf(`[[%d,"1e-07"],[%d,"+Inf"]]`, at, at+15))
		n.instantQuery("a", 0, "limit", "1").wantJSON("data.result.#", "1", "warnings.0", "results truncated due to limit")
		n.instantQuery("a", 0, "colour", "red").wantBody(http.StatusOK, "have no effect")

		n.postForm("/series", "match[]", `a{y=""}`, "match[]", `{z="4"}`).wantJSON("data", `[{"__name__":"a","x":"1"},{"__name__":"b","z":"4"}]`)
		n.postForm("/series", "match[]", "a", "end", n.time(-2*time.Hour)).wantJSON("data", "[]")
		n.postForm("/labels").wantJSON("data", `["__name__","x","y","z"]`)
		n.postForm("/labels", "match[]", "b", "start", "-292273086-05-16T16:47:06Z", "end", "292277025-08-18T07:12:54.999999999Z").wantJSON("data", `["__name__","z"]`)
		n.call("GET", "/label/x/values", "").wantJSON("data", `["1","2"]`)
		n.call("GET", "/label/__name__/values?match[]={z=%224%22}", "").wantJSON("data", `["b"]`)
		n.call("GET", "/status/buildinfo", "").wantJSON("data.application", "Holdfast")
	})
}

func TestQueryErrorsUsePrometheusStatusCodes(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1"} 1`, `a{x="2"} 1`)
		n.instantQuery("a +", 0).wantBody(http.StatusBadRequest, `"errorType":"bad_data"`)
		n.postForm("/query", "query", "a", "time", "noon").wantBody(http.StatusBadRequest, "noon")
		n.postForm("/query_range", "query", "a", "start", "0", "end", "11001", "step", "1").wantBody(http.StatusBadRequest, "11,000 steps")
		n.postForm("/query_range", "query", "a", "start", "2", "end", "1", "step", "1").wantBody(http.StatusBadRequest, "before start")
		n.postForm("/series").wantBody(http.StatusBadRequest, "match[] is required")
		n.instantQuery("a + on () a", 0).wantBody(http.StatusUnprocessableEntity, `"errorType":"execution"`)

		for _, shard := range n.Shards {
			shard.Unreadable.Store(true)
		}

		n.instantQuery("a", 0).wantStatus(http.StatusServiceUnavailable, "Retry-After", "1")
	})
}

func TestShortQueryCannotExhaustMemory(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="0123456789"} 1`)
		doubled := "a"
		for range 30 {
			doubled = fmt.Sprintf(`label_join(%s, "x", "", "x", "x")`, doubled)
		}

		n.instantQuery(doubled, 0).wantBody(http.StatusUnprocessableEntity, "times as long")
		n.instantQuery("count_over_time(vector(1)[1y:1s])", 0).wantBody(http.StatusUnprocessableEntity, "million steps")
		const counted = `count_values("v", vector(time()))`
		n.instantQuery("last_over_time("+counted+"[3d:1s])", 0).wantBody(http.StatusUnprocessableEntity, "too many samples")
		n.instantQuery(strings.Repeat("-", 17<<10)+"1", 0).wantBody(http.StatusBadRequest, "16 KiB")
		n.instantQuery(strings.Repeat("(", 8000)+"1"+strings.Repeat(")", 8000), 0).wantJSON("data.result.1", "1")
	})
}

// The PromQL engine cannot be cancelled while it processes one series or matches one regexp, so queries that would spend too long on
// either must be rejected up front.
func TestCPUExpensiveQueriesAreRejected(t *testing.T) {
	withNode(t, func(n *node) {
		var lines strings.Builder
		for i := range 30_000 {
			fmt.Fprintln(&lines, "a 1", n.baseTime.UnixMilli()-int64(i))
		}

		n.push(lines.String()).wantStatus(http.StatusNoContent)
		for _, inner := range []string{"vector(1)[2d:1s]", "a[2d]"} {
			n.instantQuery("sum_over_time(sum_over_time("+inner+")[1d:1s])", oneDay).wantBody(http.StatusUnprocessableEntity, "overlap too much")
		}

		pattern := strings.Repeat("(a?){999}", 10)
		n.instantQuery(`a{x=~"`+pattern+`"}`, 0).wantBody(http.StatusBadRequest, "repeat too much")
		n.postForm("/series", "match[]", "a{x!~ # comment\n'"+pattern+"'}").wantBody(http.StatusBadRequest, "repeat too much")
		n.instantQuery(`label_replace(a, "x", "", "x", ("`+pattern+`"))`, 0).wantBody(http.StatusUnprocessableEntity, "repeat too much")
		n.call("PUT", "/metric-rules/r", `{"yaml":"groups: [{name: g, rules: [{record: b, expr: \"a{x=~'`+pattern+`'}\"}]}]"}`).wantBody(http.StatusBadRequest, "repeat too much")
		n.expect(`a{x=~"[0-9a-f]{64}|.{0,255}|`+strings.Repeat(`host-1\\.example|`, 900)+`"}`, 0, "1")
	})
}

func TestLabelGrowthLimitAllowsIndependentLabelReplaceCalls(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1:2"} 1`)
		nested := "a"
		siblings := "a"
		for i := range 20 {
			nested = fmt.Sprintf(`label_replace(%s, "y%d", "$2-$1", "x", "(.*):(.*)")`, nested, i)
			siblings += ` or label_replace(a, "x", "$1:$2", "x", "(.*):(.*)")`
		}

		n.instantQuery(nested, 0).wantJSON("data.result.0.metric.y19", "2-1")
		n.expect(siblings, 0, "1")
		n.expect(`count_values("v", a)`, 0, "1")
	})
}

func TestPaginatedResponseHasEachSeriesOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="3"} 3`, `a{x="1"} 1`, `a{x="2"} 2`)
		req := &pb.MetricQuery{Query: `label_replace(sort_desc(a), "y", "\xff", "", "")`, End: timestamppb.New(n.baseTime), PageSize: 2}
		var got []float64
		for more := true; more; more = req.PageToken != "" {
			page, err := pb.NewMetricsClient(n.Conn).Query(n.t.Context(), req)
			n.must(err)
			for _, s := range page.Series {
				got = append(got, s.Values[0], float64(page.SeriesCount))
			}
			req.PageToken = page.NextPageToken
		}

		if want := []float64{1, 3, 2, 3, 3, 3}; !slices.Equal(got, want) {
			t.Errorf("got (value, series count) pairs %v, want %v", got, want)
		}

		n.postForm("/series", "match[]", "a", "match[]", "a", "limit", "2").wantJSON("data.#", "2", "warnings.#", "1")
		n.postForm("/series", "match[]", "a", "end", "-1e15").wantJSON("data.#", "0")
		n.postForm("/series", "match[]", "a", "start", "1e15").wantJSON("data.#", "0")
		n.postForm("/series", "match[]", "{}").wantStatus(http.StatusBadRequest)
	})
}

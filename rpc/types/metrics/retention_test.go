package metrics

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/tidwall/gjson"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// setRetentionDays sets the retention of each resolution for all metrics. Zero disables a resolution.
func (n *node) setRetentionDays(raw, m1, m5, h1, d1 int) httpResponse {
	n.t.Helper()
	class := fmt.Sprintf(`{"match":["*"],"keep_days":{"raw":%d,"m1":%d,"m5":%d,"h1":%d,"d1":%d}}`, raw, m1, m5, h1, d1)
	return n.call("PUT", "/metric-classes/all", class).wantStatus(http.StatusOK)
}

// ageAndCompact advances time by days and then compacts the given metrics explicitly instead of waiting for the leader job.
func (n *node) ageAndCompact(days int, metrics ...string) {
	n.t.Helper()
	n.advance(time.Duration(days) * oneDay)
	n.compact(metrics...)
	n.advance(10 * time.Minute)
}

func (n *node) expectNoRawSegments(metric string) {
	n.t.Helper()
	n.call("POST", "/metrics/"+metric+"/fold", "{}").wantJSON("raw_bytes", "0")
}

func TestRateIsCorrectOnRollups(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(1, 0, 90, 0, 0)
		n.baseTime = time.Now().Add(-3 * time.Hour)
		n.write("c_total 0+15x720")
		n.ageAndCompact(3, "c_total")
		n.expectNoRawSegments("c_total")

		for _, length := range []string{"1m", "5m", "10m"} {
			resp := n.postForm("/query_range", "query", "rate(c_total["+length+"])", "start", n.time(11*time.Minute), "end", n.time(3*time.Hour), "step", "7")
			if got := rounded(resp.get("data.result.0.values.#.1")); strings.Trim(got, "1 ") != "" || len(got) < 2*1440 {
				t.Errorf("rate over %s: got %s, want 1 at each step", length, got)
			}
			resp.wantBody(http.StatusOK, "rollups of 5m")
		}
	})
}

func TestRollupsKeepSpikesResetsAndGaps(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(1, 0, 0, 90, 0)
		n.baseTime = time.Now().Add(-6 * time.Hour)
		n.write("g 1x500 100 1x500", "c_total 0+1x100 0+1x100", "up 1x239 _x480 1x239", "h {{sum:0 count:0}}+{{sum:2 count:1 buckets:[1]}}x960")

		check := func(params ...string) {
			n.expect("max_over_time(g[1d])", 6*time.Hour, "100", params...)
			n.expect("min_over_time(g[1d])", 6*time.Hour, "1", params...)
			n.expect("sum_over_time(g[1d])", 6*time.Hour, "1102", params...)
			n.expect("round(increase(c_total[1d]), 100)", 6*time.Hour, "200", params...)
			n.expect("up", 30*time.Minute, "1", params...)
			n.expect("up", 2*time.Hour, "", params...)
			n.expect("absent_over_time(up[1m])", 33*time.Minute, "", params...)
			n.expect("up", 33*time.Minute, "1", append(params, "lookback_delta", "1m")...)
			n.expect("histogram_sum(rate(h[5m])) * 15", 2*time.Hour, "2", params...)
		}

		check()
		check("max_source_resolution", "1h")
		n.ageAndCompact(12, "g", "c_total", "up", "h")
		n.expectNoRawSegments("g")
		check()
		n.instantQuery("count_over_time(g[1d])", 6*time.Hour).wantBody(http.StatusOK, "wrong on rollups")
	})
}

// Regardless of arrival order and compaction timing, every resolution must give the same sum and maximum as the raw samples.
func TestRollupsMatchRawSumAndMax(t *testing.T) {
	testenv.Slow(t)
	for seed := range uint64(3) {
		withNode(t, func(n *node) {
			n.setRetentionDays(400, 400, 400, 400, 400)
			rng := rand.New(rand.NewPCG(seed, 0))
			began := time.Now()
			sum := 0

			largest := 0
			seen := make(map[int64]bool)
			for range 12 {
				var lines strings.Builder
				for range 50 {
					at, value := time.Now().UnixMilli()-rng.Int64N(24*60)*60_000, rng.IntN(1000)
					if fmt.Fprintln(&lines, "g", value, at); !seen[at] {
						seen[at], sum, largest = true, sum+value, max(largest, value)
					}
				}

				n.push(lines.String()).wantStatus(http.StatusNoContent)
				n.advance(time.Duration(rng.IntN(30)) * time.Hour)

				for _, resolution := range []string{"0", "1m", "5m", "1h", "1d"} {
					at := time.Since(n.baseTime) + oneDay
					n.expect("sum_over_time(g[60d])", at, fmt.Sprint(sum), "max_source_resolution", resolution)
					n.expect("max_over_time(g[60d])", at, fmt.Sprint(largest), "max_source_resolution", resolution)
				}
			}

			if t.Failed() {
				t.Fatalf("seed %d, after %v", seed, time.Since(began))
			}
		})
	}
}

func TestLeaderCompactsRollsUpAndExpiresUntilNoRowIsLeft(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(1, 2, 3, 0, 0)
		n.write("g 1x240")
		open := n.rows()
		n.write("g 1x240")
		n.advance(31 * time.Minute)

		n.advance(6 * time.Minute)
		if compacted := n.rows(); compacted != open+2 {
			t.Errorf("got %d rows, want %d + 2 (the page row is replaced by segment, blob record and blob block rows)", compacted, open)
		}

		for _, want := range []string{"rollups of 1m", "rollups of 5m"} {
			n.advance(oneDay)
			n.expect("sum_over_time(g[2h])", 90*time.Minute, "241").wantBody(http.StatusOK, want)
		}

		n.advance(oneDay)
		n.expect("g", 0, "")

		for range 4 {
			n.advance(oneDay)
		}

		if rows := n.rows(); rows != 0 {
			t.Errorf("got %d rows, want none", rows)
		}

		n.baseTime = time.Now()
		n.write("g 5")
		n.expect("g", 0, "5")
	})
}

func TestShorteningRetentionWarnsAndExtendingItReadsRemainingRollups(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("g 1x240")
		n.setRetentionDays(1, 0, 90, 730, 2557).wantBody(http.StatusOK, "raw: 1 days instead of 15")
		n.ageAndCompact(3, "g")
		n.setRetentionDays(15, 15, 90, 730, 2557)
		n.expect("sum_over_time(g[2h])", 90*time.Minute, "241").wantBody(http.StatusOK, "rollups of 5m")
		n.call("PUT", "/metric-classes/other", `{"match":["*"]}`).wantStatus(http.StatusConflict)
		n.call("PUT", "/metric-classes/other", `{"match":["a*b"]}`).wantBody(http.StatusBadRequest, "only be at the end")
		n.call("PUT", "/metric-classes/other", `{"match":["g*"]}`).wantJSON("keep_days.d1", "2557")
		n.call("GET", "/metrics", "").wantJSON("metrics.0.class", "other")
	})
}

func TestClassChangeWarnsForEachPatternThatLosesRetention(t *testing.T) {
	withNode(t, func(n *node) {
		put := func(name, patterns string, days int) httpResponse {
			return n.call("PUT", "/metric-classes/"+name, fmt.Sprintf(`{"match":[%s],"keep_days":{"raw":%d}}`, patterns, days))
		}

		put("wide", `"audit*"`, 400).wantStatus(http.StatusOK)
		put("long", `"audit_*", "billing_*", "orders"`, 400).wantStatus(http.StatusOK)
		put("long", `"audit_*", "orders"`, 400).wantJSON("warnings.#", "1").wantBody(http.StatusOK, "billing_*")

		// The other class still covers the first pattern.
		n.call("DELETE", "/metric-classes/long", "").wantJSON("warnings.#", "1").wantBody(http.StatusOK, "orders")

		// A class for one name does not hide the other metrics with that prefix.
		put("one", `"audit_"`, 20).wantBody(http.StatusOK, "raw: 20 days instead of 400")
		put("rest", `"audit_*"`, 20).wantBody(http.StatusOK, "raw: 20 days instead of 400")
	})
}

func TestExtendingRetentionDoesNotReadMissingRollups(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(15, 0, 0, 0, 0)
		n.write("g 1x240")
		n.ageAndCompact(3, "g")
		n.call("DELETE", "/metric-classes/all", "").wantStatus(http.StatusOK)
		n.expect("sum_over_time(g[2d])", oneDay, "241", "max_source_resolution", "1d")
	})
}

func TestRawQueryReturnsUnexpiredSamplesWithNote(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(1, 0, 90, 0, 0)
		n.write("g 1x240")
		n.advance(oneDay - 30*time.Minute - time.Second)

		got, err := pb.NewMetricsClient(n.Conn).Query(n.t.Context(), &pb.MetricQuery{Query: "g[2d]", OnlyRaw: true})
		n.must(err)
		if len(got.Series) != 1 || len(got.Series[0].Values) != 121 || !strings.Contains(fmt.Sprint(got.Notes), "expired") {
			t.Errorf("got %v, want 121 samples and a note", got)
		}
	})
}

func TestSamplesExpireOnFullDisks(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(1, 0, 0, 0, 0)
		n.write("g 1")
		n.ageAndCompact(0, "g")
		n.write("g _ 2")

		before := n.rows()
		n.DiskFull.Store(true)
		n.advance(oneDay + 2*time.Hour)

		n.advance(10 * time.Minute)
		if got := n.rows(); got != before-3 {
			t.Errorf("got %d rows, want %d - 3 (the segment, blob record and blob block rows are deleted)", got, before)
		}
	})
}

func TestNodeWithStaleCatalogCompactsButDoesNotExpire(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetentionDays(1, 0, 0, 0, 0)
		n.write("g 1")
		n.advance(31 * time.Minute)
		n.catalogStale.Store(true)
		n.advance(3 * time.Hour)

		before := n.rows()
		n.write("g _ 2")
		n.advance(31 * time.Minute)

		n.advance(6 * time.Minute)
		if got := n.rows(); got != before+3 {
			t.Errorf("got %d rows, want %d + 3 (new segment, blob record and blob block rows)", got, before)
		}

		n.advance(oneDay)
		n.call("POST", "/metrics/g/fold", "{}").wantStatus(http.StatusServiceUnavailable)
		n.catalogStale.Store(false)
		n.setRetentionDays(9, 0, 0, 0, 0)
		n.expect("sum_over_time(g[1m])", scrapeInterval, "3")
	})
}

func TestOldSegmentsMoveToBucketAndAreDeletedWithMetric(t *testing.T) {
	setup{withBucket: true}.run(t, func(n *node) {
		objects := func() int {
			list, err := n.objects.ListBucket("bytes", nil, gofakes3.ListBucketPage{})
			n.must(err)
			return len(list.Contents)
		}

		n.write("g 1x240")
		if n.ageAndCompact(1, "g"); objects() != 0 {
			t.Errorf("got %d objects after a day, want none", objects())
		}

		if n.ageAndCompact(2, "g"); objects() == 0 {
			t.Error("the bucket is empty after three days")
		}

		n.expect("count_over_time(g[2h])", 90*time.Minute, "241")
		n.call("DELETE", "/metrics/g", "").wantStatus(http.StatusOK)

		for range 3 {
			n.advance(time.Hour)
		}

		if objects() != 0 {
			t.Errorf("got %d objects after the deletion, want none", objects())
		}
	})
}

func TestNoSampleIsLostOrDoubledWhereverACompactionIsInterrupted(t *testing.T) {
	faults := map[string]func(*node, uint32){
		"a lost command":  func(n *node, shard uint32) { n.Shard(shard).FailNext(servetest.Lost) },
		"a lost response": func(n *node, shard uint32) { n.Shard(shard).FailNext(servetest.ResponseLost) },
		"a split":         func(n *node, shard uint32) { n.Split(shard) },
	}

	for name, fault := range faults {
		for step, isReached := 1, true; isReached; step++ {
			withNode(t, func(n *node) {
				n.write(`g{x="1"} 1x9`, `g{x="2"} 1x9`)
				fired := n.BeforeStep(step, func(shard uint32) { fault(n, shard) })
				n.call("POST", "/metrics/g/fold", "{}")
				isReached = fired()
				n.BeforeStep(0, nil)

				for _, shard := range n.Shards {
					shard.FailNext(servetest.None)
				}

				n.PublishTopology()
				n.write(`g{x="1"} _x9 1 1`)
				n.advance(time.Hour)

				n.beforeAndAfterCompaction(func() {
					if got := gjson.Parse(n.instantQuery("g[1h]", time.Hour/2).get("data.result.#.values.#")).Raw; got != "[11,10]" {
						t.Errorf("%s before step %d: got %s samples, want [11,10]", name, step, got)
					}
				})
			})
		}
	}
}

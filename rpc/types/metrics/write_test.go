package metrics

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	collector "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const remoteWrite2ContentType = "application/x-protobuf;proto=io.prometheus.write.v2.Request"

func TestFirstSampleWinsOnDuplicateTimestamp(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("b 1")
		n.write("a 1", "b 2")
		check := func() { n.expect(`{__name__=~"a|b"}`, 0, "1 1") }
		n.beforeAndAfterCompaction(check)
		n.write("b 3")
		n.beforeAndAfterCompaction(check)
	})
}

func TestRepeatedRequestAndLateSamplesCountOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("a _ 1 2")
		n.write("a _ _ _ 3")
		n.write("a _ 1 2")
		n.beforeAndAfterCompaction(func() { n.expect("count_over_time(a[2m])", time.Minute, "3") })
		n.write("a 0 1 2")
		n.beforeAndAfterCompaction(func() { n.expect("count_over_time(a[2m])", time.Minute, "4") })
	})
}

func labelsOf(pairs ...string) (all []prompb.Label) {
	for i := 0; i < len(pairs); i += 2 {
		all = append(all, prompb.Label{Name: pairs[i], Value: pairs[i+1]})
	}
	return all
}

func TestBadSeriesDoesNotAffectRestOfItsRequest(t *testing.T) {
	var many []string
	for i := range 129 {
		many = append(many, fmt.Sprint("l", i), "v")
	}

	withLabels := func(pairs ...string) func(*prompb.TimeSeries) {
		return func(s *prompb.TimeSeries) { s.Labels = labelsOf(pairs...) }
	}

	shifted := func(d time.Duration) func(*prompb.TimeSeries) {
		return func(s *prompb.TimeSeries) { s.Samples[0].Timestamp = time.Now().Add(d).UnixMilli() }
	}

	withNode(t, func(n *node) {
		stored := 0
		for reason, corrupt := range map[string]func(*prompb.TimeSeries){
			"twice":             withLabels("__name__", "m", "x", "1", "x", "2"),
			"is missing":        withLabels("x", "1"),
			"has no name":       withLabels("__name__", "m", "", "1"),
			"not UTF-8":         withLabels("__name__", "m", "x", "\xff"),
			"256 bytes":         withLabels("__name__", strings.Repeat("m", 257)),
			"128 labels":        withLabels(append(many, "__name__", "m")...),
			"16 KiB":            withLabels("__name__", "m", "x", strings.Repeat("v", 16<<10)),
			"10 minutes ahead":  shifted(11 * time.Minute),
			"than 24 hours old": shifted(-25 * time.Hour),
			"is not valid": func(s *prompb.TimeSeries) {
				h := &histogram.FloatHistogram{PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []float64{1}}
				s.Samples, s.Histograms = nil, []prompb.Histogram{prompb.FromFloatHistogram(n.baseTime.UnixMilli(), h)}
			},
		} {
			bad := n.series("m 1")
			corrupt(&bad)
			stored += 2
			n.send(n.series(fmt.Sprintf(`good{n="%d"} 1`, stored)), bad, n.series(fmt.Sprintf(`good{n="-%d"} 1`, stored))).
				wantStatus(http.StatusBadRequest, "X-Prometheus-Remote-Write-Samples-Written", "2").wantBody(http.StatusBadRequest, reason)
			n.expect(`count({__name__=~".+"})`, 0, fmt.Sprint(stored))
		}
	})
}

func TestSampleFromFutureDoesNotBlockItsSeries(t *testing.T) {
	withNode(t, func(n *node) {
		s := n.series("a 1 2")
		s.Samples = append([]prompb.Sample{{Timestamp: time.Now().Add(11 * time.Minute).UnixMilli(), Value: 9}}, s.Samples...)
		n.send(s).wantBody(http.StatusBadRequest, "1 samples were rejected, and 2 stored")
		n.write("a _ _ 3")
		n.expect("sum_over_time(a[3h])", 2*time.Hour, "6")
	})
}

func TestSeriesIdentityIgnoresLabelOrderAndEmptyLabels(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`m{a="1",b="2"} 1`)
		s := n.series("m _ 2")
		s.Labels = labelsOf("b", "2", "__name__", "m", "c", "", "a", "1")
		n.send(s).wantStatus(http.StatusNoContent)
		n.expect("count_over_time(m[1m])", scrapeInterval, "2")
	})
}

func TestCardinalityLimitRejectsNewSeriesUntilOldOnesAreInactive(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/metric-classes/few", `{"match":["m*"],"max_series":1000}`).wantStatus(http.StatusOK)
		sendFrom := func(first, count int) httpResponse {
			var all []prompb.TimeSeries
			for i := range count {
				all = append(all, n.series(fmt.Sprintf(`many{i="%d"} 1`, first+i)))
			}
			return n.send(all...)
		}

		var senders sync.WaitGroup
		for i := range 3 {
			senders.Go(func() { sendFrom(400*i, 400) })
		}
		senders.Wait()

		n.expect("count(many)", 0, "1000")
		for range 4 {
			n.advance(time.Hour)
			n.baseTime = time.Now()
			sendFrom(0, 1200).wantBody(http.StatusBadRequest, "200 samples were rejected, and 1000 stored")
		}

		n.expect("count(count_over_time(many[1d]) == 5)", 0, "1000")
		n.call("GET", "/status/tsdb", "").wantJSON("data.seriesCountByMetricName", `[{"name":"many","value":1000}]`)
		n.advance(3 * time.Hour)
		n.baseTime = time.Now()
		sendFrom(5000, 1000).wantStatus(http.StatusNoContent)
	})
}

func TestRemoteWrite2StoresMetadataAndReportsWrittenCounts(t *testing.T) {
	withNode(t, func(n *node) {
		at := n.baseTime.UnixMilli()
		h := &histogram.Histogram{Count: 3, Sum: 6, PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []int64{1, 1}}
		req := &writev2.Request{Symbols: []string{"", "__name__", "jobs_total", "Jobs.", "took"}, Timeseries: []writev2.TimeSeries{
			{
				LabelsRefs: []uint32{1, 2}, Samples: []writev2.Sample{{Timestamp: at, Value: 7}}, Exemplars: []writev2.Exemplar{{Value: 1}},
				Metadata: writev2.Metadata{Type: writev2.Metadata_METRIC_TYPE_COUNTER, HelpRef: 3},
			},
			{LabelsRefs: []uint32{1, 4}, Histograms: []writev2.Histogram{writev2.FromIntHistogram(0, at, h)}},
		}}
		const written = "X-Prometheus-Remote-Write-"
		n.post(req, "Content-Type", remoteWrite2ContentType).wantStatus(http.StatusNoContent, written+"Samples-Written", "1", written+"Histograms-Written", "1", written+"Exemplars-Written", "0")
		n.beforeAndAfterCompaction(func() { n.expect("jobs_total + histogram_sum(took)", 0, "13") })
		n.call("GET", "/metadata", "").wantJSON("data", `{"jobs_total":[{"help":"Jobs.","type":"counter","unit":""}]}`)

		req.Timeseries[1].LabelsRefs[1] = 99
		n.post(req, "Content-Type", remoteWrite2ContentType).wantStatus(http.StatusBadRequest, written+"Samples-Written", "1", written+"Histograms-Written", "0")
		n.post(req).wantBody(http.StatusBadRequest, "this version")
		n.post(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{n.series("a 1")}}, "Content-Type", remoteWrite2ContentType).wantBody(http.StatusBadRequest, "this version")
	})
}

func TestBadInputIsNeverServerError(t *testing.T) {
	withNode(t, func(n *node) {
		req := &prompb.WriteRequest{Timeseries: []prompb.TimeSeries{n.series("a 1")}}
		n.post(req, "Content-Type", "application/json").wantStatus(http.StatusUnsupportedMediaType)
		n.post(req, "Content-Type", "application/x-protobuf;proto=other").wantStatus(http.StatusUnsupportedMediaType)
		n.post(req, "Content-Encoding", "zstd").wantStatus(http.StatusUnsupportedMediaType)
		n.post(req, pb.HeaderDatabase, "a|b").wantStatus(http.StatusBadRequest)
		n.call("POST", "/write", "not snappy").wantStatus(http.StatusBadRequest)
		n.call("POST", "/write", string(snappy.Encode(nil, []byte("\x0a\x7f")))).wantStatus(http.StatusBadRequest)
		n.call("POST", "/write", "\xff\xff\xff\xff\x07").wantStatus(http.StatusRequestEntityTooLarge)
		n.call("POST", "/import/prometheus", "a 1", "Content-Encoding", "gzip").wantStatus(http.StatusBadRequest)
		n.call("POST", "/import/prometheus", gzipped(strings.Repeat(" ", 33<<20)), "Content-Encoding", "gzip").wantStatus(http.StatusRequestEntityTooLarge)
		n.call("POST", "/otlp/v1/metrics", "{", "Content-Type", "application/json").wantStatus(http.StatusBadRequest)
		n.call("POST", "/otlp/v1/metrics", "\x0a\x7f", "Content-Type", "application/x-protobuf").wantStatus(http.StatusBadRequest)

		n.call("POST", "/otlp/v1/metrics", "{}").wantStatus(http.StatusUnsupportedMediaType)
		if rows := n.rows(); rows != 0 {
			t.Errorf("got %d rows, want none", rows)
		}
	})
}

func gzipped(text string) string {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	_, _ = w.Write([]byte(text)) // a buffer cannot fail
	_ = w.Close()
	return packed.String()
}

func TestWriteReturns503WhenDiskIsFullOrShardIsUnavailable(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("a 1")
		n.DiskFull.Store(true)
		n.send(n.series("a _ 2")).wantStatus(http.StatusServiceUnavailable, "Retry-After", "1")
		n.expect("a", 0, "1")
		n.DiskFull.Store(false)

		for _, shard := range n.Shards {
			shard.Leaderless.Store(true)
		}

		n.push("a 2").wantStatus(http.StatusServiceUnavailable, "Retry-After", "1")
		for _, shard := range n.Shards {
			shard.Leaderless.Store(false)
		}
	})
}

func TestOverloadShedsLowPrioritySamplesBeforeRejecting(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/metric-classes/debug", `{"match":["debug"],"priority":"low"}`).wantStatus(http.StatusOK)
		n.write("debug 1x7", "vital 1x7")

		// Writes to a leaderless shard stay in flight, so they fill up the ingest queue.
		var stuck string
		for i := 0; stuck == ""; i++ {
			stuck = n.silenceShardOf(fmt.Sprint("stuck", i), "debug", "vital")
		}

		var waiting sync.WaitGroup
		fill := func() {
			s := n.series(stuck + " 1")
			for len(s.Samples) < 210_000 {
				s.Samples = append(s.Samples, s.Samples[0])
			}
			waiting.Go(func() { n.send(s).wantStatus(http.StatusServiceUnavailable) })
			synctest.Wait()
		}

		fill()
		n.write("debug _x8 1x7", "vital _x8 1x7")
		n.expect("count_over_time(debug[5m])", 4*time.Minute, "10")
		n.expect("count_over_time(vital[5m])", 4*time.Minute, "16")
		fill()
		n.send(n.series("vital 1")).wantBody(http.StatusServiceUnavailable, "too many samples")
		n.principal = servetest.Principal(t, "other", "write:metrics:default")
		n.write("vital 1")
		waiting.Wait()
	})
}

// silenceShardOf makes the shard that stores the named metric unresponsive, and returns name. If that shard also stores one of the
// metrics in others, it leaves the shard running and returns "".
func (n *node) silenceShardOf(name string, others ...string) string {
	shardOf := func(name string) (shard uint32) {
		n.write(name + " 1")
		n.BeforeStep(1, func(id uint32) { shard = id })
		n.write(name + " 1")
		return shard
	}

	own := shardOf(name)
	for _, other := range others {
		if shardOf(other) == own {
			return ""
		}
	}

	n.Shard(own).Leaderless.Store(true)
	return name
}

func TestTextFormatStoresEachGoodLine(t *testing.T) {
	withNode(t, func(n *node) {
		text := fmt.Sprintf("# HELP a Some things.\n# TYPE a gauge\na{x=\"1\"} 1 %d\r\na{x=} 2\n\n{\"b.c\"} 3", n.baseTime.UnixMilli())
		n.call("POST", "/import/prometheus", gzipped(text), "Content-Encoding", "gzip").wantBody(http.StatusBadRequest, "line 4")
		n.expect("a", 0, "1")
		n.expect(`{"b.c"}`, time.Hour, "3")
		n.call("GET", "/metrics", "").wantJSON("metrics.#.name", `["a","b.c"]`, "metrics.0.help", "Some things.", "metrics.0.active_series", "1")
	})
}

func TestMetadataOverrideTakesPrecedenceOverSenders(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/metric-metadata/a", `{"type":"counter"}`).wantStatus(http.StatusOK)
		n.push("# TYPE a gauge\na 1").wantStatus(http.StatusNoContent)
		n.call("GET", "/metadata?metric=a", "").wantJSON("data.a.0.type", "counter")
		n.call("PUT", "/metric-metadata/a", `{}`).wantStatus(http.StatusOK)
		n.call("GET", "/metadata?metric=a", "").wantJSON("data.a.0.type", "gauge")

		for _, text := range []string{"# TYPE a summary", "# TYPE a gauge", "# HELP a Text."} {
			n.push(text).wantStatus(http.StatusNoContent)
		}

		n.call("GET", "/metadata?metric=a", "").wantJSON("data.a.0.type", "gauge", "data.a.0.help", "Text.")
	})
}

func TestOTLPRejectsDeltasAndTranslatesRest(t *testing.T) {
	const request = `{"resourceMetrics":[{"resource":{"attributes":[{"key":"service.name","value":{"stringValue":"shop"}},
		{"key":"service.instance.id","value":{"stringValue":"i1"}},{"key":"host.arch","value":{"stringValue":"arm"}}]},"scopeMetrics":[{"metrics":[
		{"name":"orders","sum":{"aggregationTemporality":1,"isMonotonic":true,"dataPoints":[{AT,"asInt":"1"}]}},
		{"name":"queue.size","gauge":{"dataPoints":[{AT,"asDouble":2.5,"attributes":[{"key":"queue.id","value":{"intValue":"7"}}]}]}},
		{"name":"sent","unit":"By","sum":{"aggregationTemporality":2,"isMonotonic":true,"dataPoints":[{AT,"asInt":"9"}]}},
		{"name":"took","unit":"s","histogram":{"aggregationTemporality":2,"dataPoints":[{AT,"count":"3","sum":4,"explicitBounds":[1],"bucketCounts":["1","2"]}]}},
		{"name":"size","exponentialHistogram":{"aggregationTemporality":2,"dataPoints":[{AT,"count":"2","sum":9,"positive":{"offset":1,"bucketCounts":["1","1"]}}]}},
		{"name":"wait","summary":{"dataPoints":[{AT,"count":"5","sum":6,"quantileValues":[{"quantile":0.5,"value":1.5}]}]}}]}]}]}`

	withNode(t, func(n *node) {
		body := strings.ReplaceAll(request, "AT", fmt.Sprintf(`"timeUnixNano":"%d"`, n.baseTime.UnixNano()))
		n.call("POST", "/otlp/v1/metrics", body, "Content-Type", "application/json").wantJSON("partialSuccess.rejectedDataPoints", "1")

		for expr, want := range map[string]string{
			`orders_total`: "", `queue_size{job="shop",instance="i1",queue_id="7"}`: "2.5", `sent_bytes_total`: "9", `sort(took_seconds_bucket)`: "1 3",
			`histogram_fraction(2, 4, size)`: "0.5", `wait{quantile="0.5"}`: "1.5", `target_info{job="shop",host_arch="arm"}`: "1",
		} {
			n.expect(expr, 0, want)
		}
	})
}

func TestSenderDefaultsToItsDatabaseAndCannotQueryIt(t *testing.T) {
	withNode(t, func(n *node) {
		n.principal = servetest.Principal(t, "agent", "send:metrics:prod")
		n.write("a 1")
		n.call("GET", "/query?query=a", "").wantStatus(http.StatusForbidden)
		n.call("POST", "/import/prometheus", "a 3", pb.HeaderDatabase, "default").wantStatus(http.StatusForbidden)

		n.principal = servetest.Principal(t, "reader", "read:metrics:prod")
		n.expect("a", 0, "1")
	})
}

func TestSenderThatReadsAnotherDatabaseHasADefaultForEach(t *testing.T) {
	withNode(t, func(n *node) {
		n.principal = servetest.Principal(t, "stager", "write:metrics:staging")
		n.write("a 1")

		n.principal = servetest.Principal(t, "agent", "send:metrics:prod", "read:metrics:staging")
		n.write("a 2")
		n.expect("a", 0, "1")

		n.principal = servetest.Principal(t, "reader", "read:metrics:prod")
		n.expect("a", 0, "2")
	})
}

func TestScopedKeyDefaultsToItsDatabaseAndCannotAccessOthers(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("a 1")
		n.principal = servetest.Principal(t, "shop", "write:metrics:shop")
		n.write("a 2")
		n.expect("a", 0, "2")
		n.call("GET", "/query?query=a", "", pb.HeaderDatabase, "default").wantStatus(http.StatusForbidden)
		n.call("POST", "/import/prometheus", "a 3", pb.HeaderDatabase, "default").wantStatus(http.StatusForbidden)
		n.call("GET", "/metrics", "", pb.HeaderDatabase, "default").wantStatus(http.StatusForbidden)
		n.call("GET", "/metric-databases", "").wantJSON("databases", `["shop"]`)
		n.principal = servetest.Principal(t, "reader", "read:metrics:shop")
		n.push("a 3").wantStatus(http.StatusForbidden)
		n.principal = nil
		n.expect("a", 0, "1")
	})
}

func TestDeleteRemovesAllRowsAndMetricCanBeRecreated(t *testing.T) {
	withNode(t, func(n *node) {
		n.write(`a{x="1"} 1`, `b 1`)
		n.compact("a", "b")
		n.write(`a{x="1"} _ 2`)
		n.call("DELETE", "/metrics/a", "").wantStatus(http.StatusOK)
		n.call("GET", "/label/__name__/values", "").wantJSON("data", `["b"]`)
		n.write(`a{x="1"} 5`)
		n.beforeAndAfterCompaction(func() { n.expect("sum_over_time(a[1m])", scrapeInterval, "5") })
		n.call("DELETE", "/metric-databases/default", "").wantStatus(http.StatusOK)
		n.expect("a or b", 0, "")

		for range 3 {
			n.advance(oneDay)
		}

		if rows := n.rows(); rows != 0 {
			t.Errorf("got %d rows, want none", rows)
		}
	})
}

func TestInvalidDatabaseNameDoesNotFallBackToDefault(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("a 1")
		n.call("DELETE", "/metric-databases/", "").wantStatus(http.StatusBadRequest)
		n.call("DELETE", "/metrics/a", "", pb.HeaderDatabase, "prüf").wantStatus(http.StatusBadRequest)
		n.call("POST", "/import/prometheus", "a 2", pb.HeaderDatabase, "prüf").wantStatus(http.StatusBadRequest)
		n.expect("a", 0, "1")
	})
}

func TestNodeWithStaleCatalogWritesOnlyToExistingMetrics(t *testing.T) {
	withNode(t, func(n *node) {
		n.write("used 1", "deleted 1")
		n.call("DELETE", "/metrics/deleted", "").wantStatus(http.StatusOK)
		n.catalogStale.Store(true)
		n.write(`used{x="new"} 1`)

		for _, name := range []string{"deleted", "new"} {
			n.push(name+" 1").wantBody(http.StatusServiceUnavailable, "the catalog is unavailable")
		}

		n.catalogStale.Store(false)
		n.write("deleted 1", "new 1")
	})
}

func TestSeriesWithLargeLabelsCountMoreTowardCardinalityLimit(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/metric-classes/c", `{"match":["a"],"max_series":100}`).wantStatus(http.StatusOK)
		n.push(`a{i="small"} 1`).wantStatus(http.StatusNoContent)
		n.push(manySeries(0, 100, 1, 10_000)).wantBody(http.StatusBadRequest, "91 samples were rejected")
		n.expect(`a{i="small"}`, time.Since(n.baseTime), "1")
	})
}

func TestTextImportRejectsBinaryLinesAndTooManyLines(t *testing.T) {
	withNode(t, func(n *node) {
		n.push("\x00a 1").wantBody(http.StatusBadRequest, "line 1")
		n.push(strings.Repeat("#\n", 1_000_001)).wantStatus(http.StatusRequestEntityTooLarge)
	})
}

func TestOTLPJSONToleratesUnpairedSurrogates(t *testing.T) {
	withNode(t, func(n *node) {
		body := fmt.Sprintf(`{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"a","gauge":{"dataPoints":[
			{"timeUnixNano":"%d","asInt":"1","attributes":[{"key":"x","value":{"stringValue":"cut\ud83d"}}]}]}}]}]}]}`, n.baseTime.UnixNano())
		n.call("POST", "/otlp/v1/metrics", body, "Content-Type", "application/json").wantStatus(http.StatusOK)
		n.expect(`a{x="cut\uFFFD"}`, 0, "1")
	})
}

func TestOTLPProtobufToleratesInvalidUTF8AndReturnsProtobufErrors(t *testing.T) {
	withNode(t, func(n *node) {
		var req collector.ExportMetricsServiceRequest
		n.must(protojson.Unmarshal(fmt.Appendf(nil, `{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"a","gauge":{"dataPoints":[
			{"timeUnixNano":"%d","asInt":"1","attributes":[{"key":"x","value":{"stringValue":"bad#"}}]}]}}]}]}]}`, n.baseTime.UnixNano()), &req))

		body, err := proto.Marshal(&req)
		n.must(err)
		post := func(body string) httpResponse {
			return n.call("POST", "/otlp/v1/metrics", body, "Content-Type", "application/x-protobuf")
		}

		post(strings.Replace(string(body), "bad#", "bad\xff", 1)).wantStatus(http.StatusOK)
		n.expect(`a{x="bad?"}`, 0, "1")
		var problem spb.Status

		n.must(proto.Unmarshal(post("\xff").wantStatus(http.StatusBadRequest, "Content-Type", "application/x-protobuf").Body.Bytes(), &problem))
		if !strings.Contains(problem.Message, "not a request of OTLP") {
			t.Errorf("got the message %q, want it to say that the body is not OTLP", problem.Message)
		}
	})
}

func TestDelayedKeyedWriteDoesNotRestoreDeletedSamples(t *testing.T) {
	withNode(t, func(n *node) {
		// The first attempt stalls after its first fenced command, which precedes the append.
		resume := make(chan struct{})
		ctx := servetest.Intercept(n.t.Context(), func(f *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
			out, err := propose()
			if fence.Token(f.Fence) != (fence.Token{}) {
				<-resume
			}
			return out, err
		})

		req := httptest.NewRequestWithContext(ctx, "POST", "/api/v1/import/prometheus", strings.NewReader("heat 1"))
		req.Header.Set("Idempotency-Key", "k")
		go n.Server.HTTP.ServeHTTP(httptest.NewRecorder(), req)
		synctest.Wait()

		n.call("POST", "/import/prometheus", "heat 1", "Idempotency-Key", "k").wantStatus(http.StatusNoContent)
		n.call("DELETE", "/metrics/heat", "").wantStatus(http.StatusOK)
		n.push("heat 2").wantStatus(http.StatusNoContent) // the first attempt will find the series declared

		close(resume)
		n.advance(time.Second)
		n.call("GET", "/query?query=min_over_time(heat[1h])", "").wantJSON("data.result.0.value.1", "2")
	})
}

func TestKeyedLineWithoutTimestampIsStoredOnce(t *testing.T) {
	for step := 1; step <= 6; step++ {
		withNode(t, func(n *node) {
			n.push("other 1").wantStatus(http.StatusNoContent)
			push := func(text string) httpResponse {
				return n.call("POST", "/import/prometheus", text, "Idempotency-Key", "k")
			}

			n.BeforeStep(step, func(shard uint32) { n.Shard(shard).FailNext(servetest.ResponseLost) })
			push("heat 1")
			for _, shard := range n.Shards {
				shard.FailNext(servetest.None)
			}
			n.BeforeStep(0, nil)

			for range 2 {
				n.advance(time.Second)
				push("heat 1").wantStatus(http.StatusNoContent)
			}

			push("heat 2").wantStatus(http.StatusConflict)
			n.call("GET", "/query?query=count_over_time(heat[1h])", "").wantJSON("data.result.0.value.1", "1")
		})
	}
}

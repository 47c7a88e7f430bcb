package receive

import (
	"net/http"
	"testing"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// seedTime is the time of the samples in the seeds, in milliseconds.
const seedTime = 1000

const otlpSeed = `{"resourceMetrics":[{"resource":{"attributes":[{"key":"service.name","value":{"stringValue":"shop"}}]},"scopeMetrics":[{"metrics":[
	{"name":"a","unit":"s","sum":{"aggregationTemporality":2,"isMonotonic":true,"dataPoints":[{"timeUnixNano":"1000000000","asInt":"1"}]}},
	{"name":"b","histogram":{"aggregationTemporality":2,"dataPoints":[{"timeUnixNano":"1000000000","count":"3","bucketCounts":["1","2"],"explicitBounds":[1]}]}},
	{"name":"c","exponentialHistogram":{"aggregationTemporality":2,"dataPoints":[{"timeUnixNano":"1000000000","count":"3","scale":10,"positive":{"offset":-3,"bucketCounts":["1","2"]}}]}},
	{"name":"d","summary":{"dataPoints":[{"timeUnixNano":"1000000000","count":"1","quantileValues":[{"quantile":0.5,"value":1}]}]}}]}]}]}`

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Senders retry forever after a 5xx status, so no request body may cause one.
func FuzzNoBodyIsAnErrorOfTheServer(f *testing.F) {
	spans := []prompb.BucketSpan{{Offset: 1, Length: 2}}
	f.Add(must((&prompb.WriteRequest{
		Metadata: []prompb.MetricMetadata{{Type: prompb.MetricMetadata_COUNTER, MetricFamilyName: "a", Help: "text"}},
		Timeseries: []prompb.TimeSeries{{
			Labels: []prompb.Label{{Name: "__name__", Value: "a"}}, Samples: []prompb.Sample{{Timestamp: seedTime, Value: 1}},
			Histograms: []prompb.Histogram{{Timestamp: seedTime, Count: &prompb.Histogram_CountInt{CountInt: 3}, PositiveSpans: spans, PositiveDeltas: []int64{1, 1}}},
		}},
	}).Marshal()))

	f.Add(must((&writev2.Request{Symbols: []string{"", "__name__", "a"}, Timeseries: []writev2.TimeSeries{{
		LabelsRefs: []uint32{1, 2}, Samples: []writev2.Sample{{Timestamp: seedTime, Value: 1}}, Metadata: writev2.Metadata{Type: 1, HelpRef: 2},
	}}}).Marshal()))
	f.Add([]byte("# HELP a text\n# TYPE a counter\na{x=\"\\n\"} 1 1000\n{\"b.c\"} NaN\n"))
	f.Add([]byte(otlpSeed))
	f.Add(must(proto.Marshal(must(decodeOTLP(f.Context(), typeJSON, []byte(otlpSeed))))))

	f.Fuzz(func(t *testing.T, body []byte) {
		for name, decode := range map[string]decoder{
			"remote write 1.0": decodeVersion1,
			"remote write 2.0": func(body []byte, b *ingest.Batch) error { return decodeVersion2(t.Context(), body, b) },
			"text": func(body []byte, b *ingest.Batch) error {
				b.DefaultTime = seedTime
				return decodeText(body, b)
			},
			"OTLP in JSON":     otlpDecoder(t.Context(), typeJSON),
			"OTLP in protobuf": otlpDecoder(t.Context(), typeProtobuf),
		} {
			b := ingest.NewBatch(time.Now(), store.Unmetered)
			b.Now = seedTime
			status, isRejected := withStatus(decode(body, b)).(*runtime.HTTPStatusError) //nolint:errorlint // it is not wrapped
			if isRejected && status.HTTPStatus >= http.StatusInternalServerError {
				t.Errorf("%s: got status %d: %v", name, status.HTTPStatus, status.Err)
			}
		}
	})
}

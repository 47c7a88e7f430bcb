package clients

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/exp/api/remote"
	writev2 "github.com/prometheus/client_golang/exp/api/remote/genproto/v2"
	"github.com/prometheus/common/model"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetrichttp"
	otelmetric "go.opentelemetry.io/otel/metric"
	otelsdk "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/resource"
	"golang.org/x/sync/errgroup"
)

func writeFile(t *testing.T, text string) (path string) {
	path = filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func output(t *testing.T, program string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s %v: %v\n%s", program, args, err, &stderr)
	}
	return string(out)
}

// push imports samples in the Prometheus text format, and returns the HTTP status.
func (n *node) push(text string) (int, error) {
	resp, err := http.Post("http://"+n.HTTP+"/api/v1/import/prometheus", "text/plain", strings.NewReader(text))
	if err != nil {
		return 0, err
	}
	_, err = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode, errors.Join(err, resp.Body.Close())
}

// checkValue returns an error unless an expression has exactly one result, with the wanted value.
func (n *node) checkValue(expr string, want float64) error {
	var resp struct{ Data struct{ Result model.Vector } }
	if err := n.call(http.MethodGet, "/api/v1/query?query="+url.QueryEscape(expr), nil, &resp); err != nil {
		return err
	}

	if got := resp.Data.Result; len(got) != 1 || float64(got[0].Value) != want {
		return fmt.Errorf("%s: got %v, want %v", expr, got, want)
	}
	return nil
}

// compact compacts the named metrics concurrently.
func (n *node) compact(names []string) error {
	var calls errgroup.Group
	calls.SetLimit(16)
	for _, name := range names {
		calls.Go(func() error { return n.call(http.MethodPost, "/api/v1/metrics/"+name+"/fold", struct{}{}, new(any)) })
	}
	return calls.Wait()
}

// rawSamples returns a line for each sample that promtool reads for a range selector.
func rawSamples(t *testing.T, addr, selector string, at time.Time) (lines []string) {
	var matrix model.Matrix
	must(t, json.Unmarshal([]byte(output(t, "promtool", "query", "-o", "json", "instant", "--time", fmt.Sprint(at.Unix()), "http://"+addr, selector)), &matrix))

	for _, s := range matrix {
		for _, v := range s.Values {
			lines = append(lines, fmt.Sprint(s.Metric, v))
		}
	}

	slices.Sort(lines)
	return lines
}

func TestRemoteWriteMatchesPrometheusAfterLeaderKill(t *testing.T) {
	const config = `
global: {scrape_interval: 1s}
scrape_configs: [{job_name: node, static_configs: [{targets: [%q]}]}]
remote_write: [{url: %q, queue_config: {batch_send_deadline: 200ms, max_backoff: 500ms}, metadata_config: {send_interval: 2s}}]`

	nodes := leaderFirst(t, startCluster(t))
	balancer, hasKilled := startLeaderKillingProxy(t, nodes)
	addrs := freeAddrs(t, 2)
	exporter := addrs[0]
	prometheus := addrs[1]

	startExporter := func() (stop func()) {
		return startProgram(t, "prometheus-node-exporter", "--web.listen-address", exporter, "--no-collector.systemd")
	}
	stopExporter := startExporter()
	startProgram(t, "prometheus", "--web.listen-address", prometheus, "--storage.tsdb.path", t.TempDir(),
		"--config.file", writeFile(t, fmt.Sprintf(config, exporter, balancer+"/api/v1/write")))

	// After a failed scrape, Prometheus sends a staleness marker for each series.
	eventually(t, "wait for a scrape", func() error { return nodes[1].checkValue(`up`, 1) })
	stopExporter()
	eventually(t, "wait for a failed scrape", func() error { return nodes[1].checkValue(`up`, 0) })
	startExporter()
	eventually(t, "wait for ten scrapes", func() error { return nodes[1].checkValue(`sum_over_time(up[1h]) >= bool 10`, 1) })
	if !hasKilled() {
		t.Fatal("the leader was not killed")
	}

	const selector = `{job="node"}[1h]`
	at := time.Now()
	var want []string
	compare := func() error {
		want = rawSamples(t, prometheus, selector, at)
		if got := rawSamples(t, nodes[2].HTTP, selector, at); !slices.Equal(got, want) || len(want) < 1000 {
			return fmt.Errorf("got %d samples, which are not the %d in Prometheus", len(got), len(want))
		}
		return nil
	}
	eventually(t, "compare the open samples", compare)

	// The samples must be the same after compaction.
	var names struct{ Data []string }
	must(t, nodes[1].call(http.MethodGet, "/api/v1/label/__name__/values", nil, &names))
	eventually(t, "fold", func() error { return nodes[1].compact(names.Data) })
	must(t, compare())
	t.Logf("%d samples of %d metrics are the same", len(want), len(names.Data))

	// Converting an export to Prometheus TSDB blocks must preserve every sample.
	end := time.Unix(at.Unix(), 0).UTC().Format(time.RFC3339)
	exported := output(t, build(t), "--addr", nodes[1].GRPC, "metric", "export", `{job="node"}`, "--start", "1h", "--end", end)
	blocks := t.TempDir()
	run(t, blocks, "promtool", "tsdb", "create-blocks-from", "openmetrics", writeFile(t, exported), blocks)
	must(t, os.Mkdir(filepath.Join(blocks, "wal"), 0o700)) // promtool expects the layout of a server's data directory
	if got := strings.Count(output(t, "promtool", "tsdb", "dump", blocks), "\n"); got != len(want) {
		t.Errorf("got %d samples in the blocks from the export, want %d", got, len(want))
	}
}

func TestAlertmanagerKeepsAlertAfterLeaderKill(t *testing.T) {
	nodes := leaderFirst(t, startCluster(t))
	alertmanager := &node{HTTP: freeAddrs(t, 1)[0]}
	startProgram(t, "prometheus-alertmanager", "--web.listen-address", alertmanager.HTTP, "--cluster.listen-address=", "--storage.path", t.TempDir(),
		"--config.file", writeFile(t, "route: {receiver: none}\nreceivers: [{name: none}]"))

	rules := `groups: [{name: g, interval: 1s, rules: [{alert: Hot, expr: "heat > 5", for: 2s, annotations: {summary: "{{ $value }} degrees"}}]}]`
	must(t, nodes[1].call(http.MethodPut, "/api/v1/metric-receivers/pager", map[string]string{"kind": "alertmanager", "url": "http://" + alertmanager.HTTP}, new(any)))
	must(t, nodes[1].call(http.MethodPut, "/api/v1/metric-rules/heat", map[string]string{"yaml": rules}, new(any)))

	setHeat := func(degrees int) {
		eventually(t, "push", func() error {
			_, err := nodes[1].push(fmt.Sprintln("heat", degrees))
			return errors.Join(err, nodes[1].checkValue("heat", float64(degrees)))
		})
	}

	var alerts []struct {
		StartsAt, UpdatedAt time.Time
		Annotations         map[string]string
	}

	awaitAlerts := func(want int) {
		eventually(t, "ask Alertmanager", func() error {
			if err := alertmanager.call(http.MethodGet, "/api/v2/alerts", nil, &alerts); err != nil || len(alerts) == want {
				return err
			}
			return fmt.Errorf("got %+v, want %d alerts", alerts, want)
		})
	}

	setHeat(7)
	awaitAlerts(1)
	began := alerts[0].StartsAt
	nodes[0].Kill()

	killedAt := time.Now()
	eventually(t, "wait for a message of the next leader", func() error {
		if awaitAlerts(1); !alerts[0].UpdatedAt.After(killedAt) {
			return fmt.Errorf("got %+v", alerts)
		}
		return nil
	})

	if !alerts[0].StartsAt.Equal(began) || alerts[0].Annotations["summary"] != "7 degrees" {
		t.Errorf("alert after failover = %+v, want start time %v and summary \"7 degrees\"", alerts[0], began)
	}

	setHeat(1)
	awaitAlerts(0)
}

func TestMetricsIngestClients(t *testing.T) {
	nodes := startCluster(t)
	t.Run("remote write 2.0", func(t *testing.T) {
		api, err := remote.NewAPI("http://" + nodes[0].HTTP)
		must(t, err)

		symbols := writev2.NewSymbolTable()
		series := &writev2.TimeSeries{
			LabelsRefs: symbols.SymbolizeLabels([]string{"__name__", "orders_total", "shop", "north"}, nil),
			Samples:    []*writev2.Sample{{Timestamp: time.Now().UnixMilli() - 1, Value: 7}},
			Metadata:   &writev2.Metadata{Type: writev2.Metadata_METRIC_TYPE_COUNTER, HelpRef: symbols.Symbolize("Orders.")},
		}

		stats, err := api.Write(t.Context(), remote.WriteV2MessageType, &writev2.Request{Timeseries: []*writev2.TimeSeries{series}, Symbols: symbols.Symbols()})
		if err != nil || stats.Samples != 1 {
			t.Fatalf("got %+v and the error %v, want one sample", stats, err)
		}

		must(t, nodes[1].checkValue(`orders_total{shop="north"}`, 7))
	})

	t.Run("OpenTelemetry", func(t *testing.T) { sendWithOpenTelemetry(t, nodes) })
	t.Run("three nodes share one limit of series", func(t *testing.T) {
		must(t, nodes[0].call(http.MethodPut, "/api/v1/metric-classes/small", map[string]any{"match": []string{"wide"}, "max_series": 1000}, new(any)))
		for round := 1; round <= 2; round++ {
			var senders sync.WaitGroup
			for i, n := range nodes {
				must(t, n.call(http.MethodGet, "/api/v1/metric-classes/small", nil, new(any)))
				var text strings.Builder
				for series := range 400 {
					fmt.Fprintf(&text, "wide{n=\"%d\"} %d\n", (i+round)%3*400+series, round)
				}

				senders.Go(func() {
					if status, err := n.push(text.String()); status != http.StatusNoContent && status != http.StatusBadRequest {
						t.Errorf("got status %d and the error %v", status, err)
					}
				})
			}
			senders.Wait()
			must(t, nodes[0].checkValue("sum(wide)", float64(1000*round)))
		}
	})
}

func sendWithOpenTelemetry(t *testing.T, nodes []*node) {
	ctx := t.Context()
	exporter, err := otlpmetrichttp.New(ctx,
		otlpmetrichttp.WithEndpointURL("http://"+nodes[0].HTTP+"/api/v1/otlp/v1/metrics"), otlpmetrichttp.WithCompression(otlpmetrichttp.GzipCompression))
	must(t, err)

	exponential := otelsdk.Stream{Aggregation: otelsdk.AggregationBase2ExponentialHistogram{MaxSize: 160, MaxScale: 20}}
	provider := otelsdk.NewMeterProvider(
		otelsdk.WithReader(otelsdk.NewPeriodicReader(exporter)), otelsdk.WithView(otelsdk.NewView(otelsdk.Instrument{Name: "cart.size"}, exponential)),
		otelsdk.WithResource(resource.NewSchemaless(attribute.String("service.name", "shop"), attribute.String("host.arch", "arm64"))),
	)

	meter := provider.Meter("test")
	requests, counterErr := meter.Int64Counter("http.requests")
	durations, durationErr := meter.Float64Histogram("http.duration", otelmetric.WithUnit("s"))
	sizes, sizeErr := meter.Float64Histogram("cart.size")
	must(t, errors.Join(counterErr, durationErr, sizeErr))

	for _, value := range []float64{3, 7, 700} {
		requests.Add(ctx, 2, otelmetric.WithAttributes(attribute.Int("http.status", 200)))
		durations.Record(ctx, value)
		sizes.Record(ctx, value)
	}

	must(t, provider.Shutdown(ctx))
	for expr, want := range map[string]float64{
		`http_requests_total{job="shop",http_status="200"}`: 6, `target_info{job="shop",host_arch="arm64"}`: 1,
		`http_duration_seconds_bucket{le="10"}`: 2, `http_duration_seconds_sum`: 710,
		`histogram_count(cart_size)`: 3, `round(histogram_quantile(0.5, cart_size))`: 7,
	} {
		must(t, nodes[2].checkValue(expr, want))
	}
}

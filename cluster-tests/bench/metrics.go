package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const sampleCallers, samplesPerRequest = 16, hostsPerRequest * metricsPerHost * seriesPerMetric

// metricsBench holds the state shared by the metrics benchmarks.
type metricsBench struct {
	*settings
	notes
	h             *holdfastPeer
	holdfastStore *sampleStore
	servers       []*testproc.Process
}

func (b *metricsBench) stopServers() {
	stopProcesses(b.servers...)
	b.servers = nil
}

// measureMetrics compares Holdfast with Prometheus (ingest and a range query) and with VictoriaMetrics (ingest only). It also
// measures the stored size of real samples.
func (s *settings) measureMetrics(ctx context.Context) (err error) {
	b := &metricsBench{settings: s}
	binary, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	if b.h, err = startNodes(ctx, clusterConfig{binary: binary, dir: filepath.Join(s.dir, "cluster"), nodes: 3}); err != nil {
		return err
	}

	defer b.h.close()
	defer b.stopServers()

	fmt.Println("holdfast  nodes at", b.h.http)
	b.holdfastStore = newSampleStore("holdfast", b.h.http, false)

	prometheus, victoria, err := b.startPeers(ctx)
	if err := errors.Join(err, b.h.createPolicy(ctx)); err != nil {
		return err
	}

	if err := b.compareQuery(ctx, prometheus); err != nil {
		return err
	}

	peak, err := b.compareIngest(ctx, b.holdfastStore, prometheus, victoria)
	if err != nil {
		return err
	}

	b.stopServers()
	if err := errors.Join(b.measureAtHalfLoad(ctx, peak), b.measureSize(ctx)); err != nil || s.out == "" {
		return err
	}
	return writeSection(s.out, "metrics", fmt.Sprintf("%s%s; medians of %d rounds of %v.\n", &b.text, s.origin, s.rounds, s.duration))
}

// compareIngest compares remote write throughput, and returns Holdfast's peak rate in requests per second. The stores must be
// Holdfast, Prometheus and VictoriaMetrics, in this order.
func (b *metricsBench) compareIngest(ctx context.Context, stores ...*sampleStore) (float64, error) {
	results := make([][]load.Result, len(stores))
	for round := range b.rounds {
		for i, store := range stores {
			r := load.Workload{Concurrency: sampleCallers, Keys: 1, Warmup: b.warmup, Duration: b.duration}.Run(ctx, store.write)
			fmt.Printf("round %d  %-10s  requests  %s\n", round+1, store.name, describe(r))
			if results[i] = append(results[i], r); r.SampleError != nil {
				return 0, r.SampleError
			}
		}
	}

	own := medianOf(results[0], perSecond)
	prometheus := medianOf(results[1], perSecond)
	victoria := medianOf(results[2], perSecond)
	b.note("With %d clients and %d samples per request, Holdfast ingests %.0f samples/s. Three Prometheus receivers ingest %.0f (%.2f×), and one VictoriaMetrics %.0f (%.2f×).",
		sampleCallers, samplesPerRequest, own*samplesPerRequest, prometheus*samplesPerRequest, own/prometheus, victoria*samplesPerRequest, own/victoria)
	return own, nil
}

// measureAtHalfLoad measures request latency at half the peak rate, and the latency of concurrent rate-limit checks.
func (b *metricsBench) measureAtHalfLoad(ctx context.Context, peak float64) error {
	var writes, checks []load.Result
	for range b.rounds {
		var sending errgroup.Group
		sending.Go(func() error {
			r := load.Workload{Concurrency: len(b.holdfastStore.groups), Keys: 1, Warmup: b.warmup, Duration: b.duration, PerSecond: peak / 2}.Run(ctx, b.holdfastStore.write)
			writes = append(writes, r)
			return r.SampleError
		})

		r := load.Workload{Concurrency: 64, Keys: fewKeys, Warmup: b.warmup, Duration: b.duration, PerSecond: 1000}.Run(ctx, b.h.check)
		if err := errors.Join(sending.Wait(), r.SampleError); err != nil {
			return err
		}

		checks = append(checks, r)
		fmt.Printf("holdfast  at half: requests p99 %s, checks p99 %s\n", formatLatency(writes[len(writes)-1].P99), formatLatency(r.P99))
	}

	medianLatency := func(rounds []load.Result, value func(load.Result) float64) string {
		return formatLatency(time.Duration(medianOf(rounds, value)))
	}

	b.note("At half of peak load, request latency is p50 %s, p99 %s. Concurrent rate-limit checks (1,000/s) have p50 %s and p99 %s.",
		medianLatency(writes, p50), medianLatency(writes, p99), medianLatency(checks, p50), medianLatency(checks, p99))
	return nil
}

// fillForQuery writes samples of the metric "x" to s. If s is Holdfast, it triggers a compaction (Fold) after every 30 minutes' worth
// of samples, and leaves the last 15 minutes uncompacted, which is the average in production.
func (b *metricsBench) fillForQuery(ctx context.Context, s *sampleStore, first time.Time, scrapes int) error {
	g := newSeriesGroup([]string{"x"}, 0, hosts, first)
	for i := range scrapes {
		err := s.send(ctx, g, i)
		if left := scrapes - i; err == nil && s == b.holdfastStore && left%120 == 60 {
			_, err = pb.NewMetricsClient(b.h.client.Conn()).Fold(ctx, &pb.MetricRequest{Metric: "x"})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// compareQuery compares the latency of a range query with Prometheus.
func (b *metricsBench) compareQuery(ctx context.Context, prometheus *sampleStore) error {
	const expr, scrapes = "sum by (instance) (rate(x[5m]))", 260
	end := prometheus.groups[0].next // Prometheus rejects samples much older than its newest
	path := "/api/v1/query_range?" + url.Values{
		"query": {expr}, "start": {fmt.Sprint(end.Add(-time.Hour).Unix())}, "end": {fmt.Sprint(end.Unix())}, "step": {"15"},
	}.Encode()
	stores := []*sampleStore{b.holdfastStore, prometheus}
	var results [2][]load.Result

	for _, s := range stores {
		if err := b.fillForQuery(ctx, s, end.Add(-scrapes*scrapeInterval), scrapes); err != nil {
			return err
		}

		var resp struct {
			Data struct{ Result []struct{ Values []any } }
		}

		text, err := s.call(ctx, http.MethodGet, s.addrs[0]+path, nil)
		if err := errors.Join(err, json.Unmarshal(text, &resp)); err != nil {
			return err
		}

		// An hour at a step of 15 seconds has 241 points, including both ends.
		if got := resp.Data.Result; len(got) != hosts || len(got[0].Values) != 241 {
			return fmt.Errorf("%s returned the wrong result %.300s", s.name, text)
		}
	}

	for round := range b.rounds {
		for i, s := range stores {
			r := load.Workload{Concurrency: 1, Keys: 1, Warmup: b.warmup, Duration: b.duration}.Run(ctx, func(ctx context.Context, _, _ int) error {
				_, err := s.call(ctx, http.MethodGet, s.addrs[round%len(s.addrs)]+path, nil)
				return err
			})

			fmt.Printf("round %d  %-10s  queries  %s\n", round+1, s.name, describe(r))
			if results[i] = append(results[i], r); r.SampleError != nil {
				return r.SampleError
			}
		}
	}

	own := medianOf(results[0], p50)
	peer := medianOf(results[1], p50)
	b.note("`%s` over 1,000 series and one hour takes p50 %s and p99 %s. Prometheus takes p50 %s, so Holdfast needs %.2f× as long.",
		expr, formatLatency(time.Duration(own)), formatLatency(time.Duration(medianOf(results[0], p99))), formatLatency(time.Duration(peer)), own/peer)
	return nil
}

// withInstance adds an instance label and a timestamp to each sample of a scrape. It returns the new text and the sample count.
func withInstance(scrape []byte, host int, at time.Time) (text []byte, samples int) {
	for line := range bytes.Lines(scrape) {
		end := bytes.IndexAny(line, "{ ")
		if line[0] == '#' || end < 0 {
			continue
		}

		rest := bytes.TrimSpace(line[end+1:])
		if line[end] == ' ' {
			rest = slices.Concat([]byte("} "), rest)
		}

		text = fmt.Appendf(text, "%s{instance=\"host-%d\",%s %d\n", line[:end], host, rest, at.UnixMilli())
		samples++
	}
	return text, samples
}

// measureSize measures the compacted size of real samples. It assigns the scrapes of one node_exporter to 100 hosts round-robin, so
// that no two hosts have identical series.
func (b *metricsBench) measureSize(ctx context.Context) error {
	const scrapes = 120 // 30 minutes, the span of one compaction
	exporter, err := b.startServer(ctx, "prometheus-node-exporter", "/metrics", func(addr, _ string) []string {
		return []string{"--web.listen-address", addr, "--no-collector.systemd"}
	})
	if err != nil {
		return err
	}

	api := b.h.client.Metrics().Database("size")
	first := time.Now().Add(-time.Hour)
	samples := 0
	for scrape := range scrapes {
		var text []byte
		for host := range hosts {
			page, err := b.holdfastStore.call(ctx, http.MethodGet, exporter+"/metrics", nil)
			if err != nil {
				return err
			}

			lines, count := withInstance(page, host, first.Add(time.Duration(scrape)*scrapeInterval+time.Duration(host)*scrapeInterval/hosts))
			if text, samples = append(text, lines...), samples+count; host%10 < 9 {
				continue
			}

			if _, err := api.Push(ctx, string(text), nil); err != nil {
				return err
			}
			text = text[:0]
		}
		fmt.Printf("holdfast  scrape %d of %d\r", scrape+1, scrapes)
	}

	size := uint64(0)
	service := pb.NewMetricsClient(b.h.client.Conn())
	list, err := service.ListMetrics(ctx, &pb.ListMetricsRequest{Database: "size", PageSize: 1000})
	if err != nil {
		return err
	}

	for _, m := range list.Metrics {
		compacted, err := service.Fold(ctx, &pb.MetricRequest{Database: "size", Metric: m.Name})
		if err != nil {
			return err
		}
		size += compacted.RawBytes
	}

	b.note("%d node_exporter samples in %d metrics use %.2f bytes per sample after compaction.", samples, len(list.Metrics), float64(size)/float64(samples))
	return nil
}

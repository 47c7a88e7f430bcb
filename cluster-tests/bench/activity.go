package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	eventCallers, eventsPerBatch = 16, 100
	// eventsPerVisit is the number of consecutive events that come from the same device.
	eventsPerVisit, devices = 10, 200_000
)

// trackEvent is a track event in the format of the Segment analytics API. Its JSON encoding has about 400 bytes.
type trackEvent struct {
	id, device, user, name, properties []byte
	at                                 time.Time
}

func appendUUID(dst []byte, rng *rand.Rand) []byte {
	const digits = "0123456789abcdef"
	bits := [2]uint64{rng.Uint64(), rng.Uint64()}
	for i := range 32 {
		if i == 8 || i == 12 || i == 16 || i == 20 {
			dst = append(dst, '-')
		}
		dst = append(dst, digits[bits[i/16]>>(i%16*4)&15])
	}
	return dst
}

// eachEvent generates one batch and calls f for each event. The event is reused, so f must not retain it.
func eachEvent(f func(*trackEvent)) {
	rng := rand.New(rand.NewPCG(rand.Uint64(), 0))
	e := &trackEvent{}
	names := [...]string{"Product Viewed", "Product Viewed", "Product Viewed", "Product Viewed", "Products Searched", "Product Added", "Product Added", "Order Completed"}
	for i := range eventsPerBatch {
		if i%eventsPerVisit == 0 {
			device := rng.Uint64N(devices)
			e.device, e.user, e.at = appendUUID(e.device[:0], rand.New(rand.NewPCG(device, 1))), e.user[:0], time.Now().Add(-time.Minute).UTC()
			if device%2 == 0 {
				e.user = strconv.AppendUint(append(e.user, "user-"...), device/4, 10)
			}
		}

		e.id, e.name = appendUUID(e.id[:0], rng), append(e.name[:0], names[rng.IntN(len(names))]...)
		e.at = e.at.Add(time.Duration(rng.IntN(5000)) * time.Millisecond).Truncate(time.Millisecond)
		product := rng.Int64N(1000)
		e.properties = strconv.AppendInt(append(e.properties[:0], `{"product_id":"sku-`...), product, 10)
		e.properties = strconv.AppendInt(append(e.properties, `","currency":"EUR","price":`...), product%97+1, 10)
		e.properties = append(e.properties, '}')
		f(e)
	}
}

// appendBatch appends the JSON body of a Segment batch request with new events.
func appendBatch(body []byte) []byte {
	const context = `,"context":{"library":{"name":"analytics-go","version":"3.3.0"},"locale":"en-US","page":{"path":"/shop/products"}}},`
	body = append(body, `{"batch":[`...)
	eachEvent(func(e *trackEvent) {
		body = append(append(body, `{"type":"track","messageId":"`...), e.id...)
		body = append(append(body, `","anonymousId":"`...), e.device...)
		body = append(append(body, `","userId":"`...), e.user...)
		body = append(append(body, `","event":"`...), e.name...)
		body = e.at.AppendFormat(append(body, `","timestamp":"`...), time.RFC3339Nano)
		body = append(append(append(body, `","properties":`...), e.properties...), context...)
	})
	return append(body[:len(body)-1], "]}"...)
}

// activityBench holds the state shared by the activity benchmarks.
type activityBench struct {
	*settings
	notes
	h      *holdfastPeer
	key    string
	client *http.Client
	bodies [4 * eventCallers][]byte // reusable request buffers, indexed by caller
	stored atomic.Int64             // number of events stored so far
}

// send posts one batch of events to Holdfast. It is a load.OpFunc.
func (b *activityBench) send(ctx context.Context, caller, _ int) error {
	b.bodies[caller] = appendBatch(b.bodies[caller][:0])
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+b.h.http[caller%len(b.h.http)]+"/v1/batch", bytes.NewReader(b.bodies[caller]))
	if err != nil {
		return err
	}

	req.SetBasicAuth(b.key, "")
	resp, err := b.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if text, err := io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		return errors.Join(err, fmt.Errorf("%s: %s", resp.Status, text))
	}

	b.stored.Add(eventsPerBatch)
	return nil
}

// measureActivity compares Holdfast's ingestion rate with PostgreSQL's, and its query latency with that of DuckDB on the same
// Parquet files.
func (s *settings) measureActivity(ctx context.Context) (err error) {
	b := &activityBench{settings: s, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 4 * eventCallers}}}
	binary, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	if b.h, err = startNodes(ctx, clusterConfig{binary: binary, dir: filepath.Join(s.dir, "cluster"), nodes: 3}); err != nil {
		return err
	}

	defer b.h.close()
	fmt.Println("holdfast  nodes at", b.h.http)

	project, err := b.h.client.Activity().ConfigureProject(ctx, "bench", activity.ProjectConfig{}, nil)
	if err := errors.Join(err, b.h.createPolicy(ctx)); err != nil {
		return err
	}

	b.key = project.WriteKey
	peak, err := b.compareIngest(ctx)
	if err != nil {
		return err
	}

	if err := errors.Join(b.measureAtHalfLoad(ctx, peak), b.compareQueries(ctx)); err != nil {
		return err
	}

	text := fmt.Sprintf("%s%s; medians of %d rounds of %v.\n", &b.text, s.origin, s.rounds, s.duration)
	if s.out == "" {
		return nil
	}
	return writeSection(s.out, "activity", text)
}

// compareIngest compares event ingestion with PostgreSQL, and returns Holdfast's peak rate in batches per second.
func (b *activityBench) compareIngest(ctx context.Context) (float64, error) {
	pg, err := startPostgres(ctx)
	if err != nil {
		return 0, err
	}
	defer pg.close()

	var results [2][]load.Result
	for round := range b.rounds {
		for i, send := range []load.OpFunc{b.send, pg.insert} {
			r := load.Workload{Concurrency: eventCallers, Keys: 1, Warmup: b.warmup, Duration: b.duration}.Run(ctx, send)
			fmt.Printf("round %d  %-10s  batches  %s\n", round+1, []string{"holdfast", "postgresql"}[i], describe(r))
			if results[i] = append(results[i], r); r.SampleError != nil {
				return 0, r.SampleError
			}
		}
	}

	own := medianOf(results[0], perSecond)
	peer := medianOf(results[1], perSecond)
	b.note("With %d clients and batches of %d events (%d bytes each), Holdfast ingests %.0f events/s and PostgreSQL %.0f events/s (%.2f×).",
		eventCallers, eventsPerBatch, len(appendBatch(nil))/eventsPerBatch, own*eventsPerBatch, peer*eventsPerBatch, own/peer)
	return own, nil
}

// measureAtHalfLoad measures batch latency at half the peak rate, and the latency of concurrent rate-limit checks.
func (b *activityBench) measureAtHalfLoad(ctx context.Context, peak float64) error {
	var batches, checks []load.Result
	for range b.rounds {
		var sending errgroup.Group
		sending.Go(func() error {
			r := load.Workload{Concurrency: len(b.bodies), Keys: 1, Warmup: b.warmup, Duration: b.duration, PerSecond: peak / 2}.Run(ctx, b.send)
			batches = append(batches, r)
			return r.SampleError
		})

		r := load.Workload{Concurrency: 64, Keys: fewKeys, Warmup: b.warmup, Duration: b.duration, PerSecond: 1000}.Run(ctx, b.h.check)
		if err := errors.Join(sending.Wait(), r.SampleError); err != nil {
			return err
		}

		checks = append(checks, r)
		fmt.Printf("holdfast  at half: batches p99 %s, checks p99 %s\n", formatLatency(batches[len(batches)-1].P99), formatLatency(r.P99))
	}

	medianLatency := func(rounds []load.Result, value func(load.Result) float64) string {
		return formatLatency(time.Duration(medianOf(rounds, value)))
	}

	b.note("At half of peak load, batch latency is p50 %s, p99 %s. Concurrent rate-limit checks (1,000/s) have p50 %s and p99 %s.",
		medianLatency(batches, p50), medianLatency(batches, p99), medianLatency(checks, p50), medianLatency(checks, p99))
	return nil
}

// personSQL, trendSQL and funnelSQL are the DuckDB equivalents of the benchmark's queries. The funnel starts at each person's first
// matching event, which is cheaper than trying every matching event as a start. The result is the same here, because the funnel's
// time window is longer than the benchmark run.
const (
	personSQL = `WITH e AS (SELECT e.event, e.time, coalesce(e.user_id, i.user_id, e.anonymous_id) AS person, coalesce(e.anonymous_id, e.user_id) AS sender
		FROM 'events-*.parquet' e LEFT JOIN 'identities.parquet' i USING (anonymous_id) WHERE NOT bot)`
	trendSQL = personSQL + `SELECT count(*), count(DISTINCT person), count_if(begins) FROM
		(SELECT person, coalesce(time - lag(time) OVER (PARTITION BY sender ORDER BY time) > INTERVAL 30 MINUTE, true) AS begins FROM e)`
	funnelSQL = personSQL + `, a AS (SELECT person, min(time) AS t FROM e WHERE event = 'Product Viewed' GROUP BY person),
		b AS (SELECT person, min(time) AS t FROM e JOIN a USING (person) WHERE event = 'Product Added' AND time >= t GROUP BY person),
		c AS (SELECT DISTINCT person FROM e JOIN b USING (person) WHERE event = 'Order Completed' AND time >= t)
		SELECT (SELECT count(*) FROM a), (SELECT count(*) FROM b), (SELECT count(*) FROM c)`
)

// compareQueries fills the project with the number of events given by the -events flag, exports it to Parquet, and compares query
// latency with DuckDB.
func (b *activityBench) compareQueries(ctx context.Context) error {
	for b.stored.Load() < int64(b.events) {
		if r := (load.Workload{Concurrency: eventCallers, Keys: 1, Duration: time.Second}).Run(ctx, b.send); r.SampleError != nil || ctx.Err() != nil {
			return errors.Join(r.SampleError, ctx.Err())
		}
	}

	dir := filepath.Join(b.dir, "export")
	var export struct{ Files []struct{ Events, Bytes int } }
	if err := b.h.runCLIJSON(ctx, &export, "activity", "export", "bench", dir); err != nil {
		return err
	}

	events := 0
	size := 0
	for _, f := range export.Files {
		events += f.Events
		size += f.Bytes
	}

	b.note("%d events are flushed to %d Parquet files, at %.1f bytes per event.", events, len(export.Files)-1, float64(size)/float64(events))
	steps := []activity.Step{{Event: "Product Viewed"}, {Event: "Product Added"}, {Event: "Order Completed"}}
	return errors.Join(
		b.compareQuery(ctx, dir, activity.Query{Kind: activity.Trend}, trendSQL),
		b.compareQuery(ctx, dir, activity.Query{Kind: activity.Funnel, Steps: steps}, funnelSQL),
	)
}

// compareQuery times q in Holdfast and sql in DuckDB. It returns an error if their results differ.
func (b *activityBench) compareQuery(ctx context.Context, dir string, q activity.Query, sql string) error {
	var seconds [2][]float64
	for range b.rounds {
		began := time.Now()
		result, err := b.h.client.Activity().Project("bench").Query(ctx, q)
		if err != nil {
			return err
		}

		seconds[0], began = append(seconds[0], time.Since(began).Seconds()), time.Now()
		cmd := exec.CommandContext(ctx, "duckdb", "-list", "-noheader", "-separator", " ", "-c", sql)
		cmd.Dir = dir
		cmd.Stderr = os.Stderr
		want, err := cmd.Output()
		if err != nil {
			return fmt.Errorf("run duckdb: %w", err)
		}

		seconds[1] = append(seconds[1], time.Since(began).Seconds())
		if got := formatLikeDuckDB(result); got != string(want) {
			return fmt.Errorf("the %s has %q, but DuckDB has %q", q.Kind, got, want)
		}
	}

	own := median(seconds[0])
	peer := median(seconds[1])
	b.note("A %s query over all events takes %.2f s, and %.2f s in DuckDB with the same result (%.2f× DuckDB's time).", q.Kind, own, peer, own/peer)
	return nil
}

// formatLikeDuckDB formats the counts of a trend or funnel as DuckDB prints them.
func formatLikeDuckDB(result *activity.Result) string {
	if len(result.Trend) > 0 {
		return fmt.Sprintln(result.Trend[0].Events, result.Trend[0].People, result.Trend[0].Sessions)
	}
	return fmt.Sprintln(result.Funnel[0].People[0], result.Funnel[0].People[1], result.Funnel[0].People[2])
}

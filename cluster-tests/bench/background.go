package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// backgroundCase is a kind of background work.
type backgroundCase struct {
	name string
	// prepare runs before the checks start. It may be nil.
	prepare func(ctx context.Context) error
	// run causes the work, and returns when it has ended. The text says how much was done.
	run func(ctx context.Context) (string, error)
}

// measureBackground measures the latency of rate-limit checks at half of their peak rate, during each kind of background work.
func (s *settings) measureBackground(ctx context.Context) error {
	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	peak := load.Workload{Concurrency: manyCallers, Keys: fewKeys, Warmup: s.warmup, Duration: s.duration}.Run(ctx, h.check)
	rate := peak.PerSecond / 2

	var table strings.Builder
	fmt.Fprintf(&table, "| %.0f checks/s | work done | p50 | p99 | p99 compared with quiet |\n|%s\n", rate, strings.Repeat(" --- |", 5))

	var quiet time.Duration
	for i, c := range s.backgroundCases(h) {
		if i > 0 && !s.only.MatchString(c.name) {
			continue
		}

		r, done, err := s.checksDuring(ctx, h, rate, c)
		if err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
		if i == 0 {
			quiet = r.P99
		}

		fmt.Printf("%-24s %s  %s\n", c.name, describe(r), done)
		fmt.Fprintf(&table, "| %s | %s | %s | %s | %.1f× |\n", c.name, done, formatLatency(r.P50), formatLatency(r.P99), float64(r.P99)/float64(quiet))
	}
	return s.publishTable("background", table.String(), fmt.Sprintf("one run of each; %d shards", s.shards))
}

// checksDuring makes rate-limit checks at a constant rate for as long as the background work lasts.
func (s *settings) checksDuring(ctx context.Context, h *holdfastPeer, rate float64, c backgroundCase) (_ load.Result, done string, _ error) {
	if c.prepare != nil {
		if err := c.prepare(ctx); err != nil {
			return load.Result{}, "", err
		}
	}

	checking, stop := context.WithCancel(ctx)
	var background errgroup.Group
	background.Go(func() (err error) {
		defer stop()
		done, err = c.run(ctx)
		return err
	})

	// Use many callers, so that a slow check does not delay later ones and the offered rate is constant.
	r := load.Workload{Concurrency: 2 * manyCallers, Keys: fewKeys, Warmup: s.warmup, Duration: time.Hour, PerSecond: rate}.Run(checking, h.check)
	if err := background.Wait(); err != nil {
		return r, "", err
	}
	return r, done, r.SampleError
}

// backgroundCases lists the kinds of work. The first is none.
func (s *settings) backgroundCases(h *holdfastPeer) []backgroundCase {
	length := s.warmup + 3*s.duration
	sweep := &sweepCase{h: h, warmup: s.warmup}
	samples := newSampleStore("holdfast", h.http, false)

	return []backgroundCase{
		{name: "quiet", run: func(ctx context.Context) (string, error) { return "", sleep.For(ctx, length) }},
		{name: "metrics ingestion", prepare: samples.createSeries, run: func(ctx context.Context) (string, error) {
			const requestsPerSecond = 10
			r := load.Workload{Concurrency: len(samples.groups), Keys: 1, Duration: length, PerSecond: requestsPerSecond}.Run(ctx, samples.write)
			return fmt.Sprintf("%.0f samples/s", r.PerSecond*samplesPerRequest), r.SampleError
		}},
		{name: "flushes and compactions", run: func(ctx context.Context) (string, error) {
			const rate = 2 // MiB/s
			sent, err := sendBulk(ctx, h.http[0], rate, 2*length)
			return fmt.Sprintf("%d MiB of new rows", sent>>20), err
		}},
		{name: "sweep", prepare: sweep.prepare, run: sweep.await}, // last, because its compactions would affect the others
	}
}

// sweepCase makes a million counters expire at the same moment.
type sweepCase struct {
	h      *holdfastPeer
	warmup time.Duration
	due    time.Time
}

// prepare creates the counters, and returns shortly before they expire.
func (c *sweepCase) prepare(ctx context.Context) error {
	c.due = time.Now().Add(time.Minute)
	err := inParallel(manyKeys, func(i int) error {
		ttl := time.Until(c.due)
		if ttl < 2*c.warmup+time.Second {
			return errors.New("this machine is too slow to create the counters before they expire")
		}

		_, err := c.h.client.Counters().Add(ctx, c.h.names[i], 1, &counters.AddOptions{TTL: ttl})
		return err
	})
	if err != nil {
		return err
	}
	return sleep.For(ctx, time.Until(c.due)-c.warmup)
}

// await returns once the counters have been deleted.
func (c *sweepCase) await(ctx context.Context) (string, error) {
	// Only a lag that began with the counters can be this long.
	const minLag = 2 * time.Second
	if err := sleep.For(ctx, time.Until(c.due)+2*minLag); err != nil {
		return "", err
	}

	for {
		lag, err := c.h.sweepLag(ctx)
		if err != nil {
			return "", err
		}
		if lag < minLag {
			return fmt.Sprintf("a million rows in %v", time.Since(c.due).Round(time.Second)), nil
		}

		if err := sleep.For(ctx, time.Second); err != nil {
			return "", err
		}
	}
}

// sweepLag returns the longest sweep lag among the replicas of the first node.
func (p *holdfastPeer) sweepLag(ctx context.Context) (lag time.Duration, _ error) {
	text, err := httpGet(ctx, p.http[0]+"/metrics")
	if err != nil {
		return 0, err
	}

	for line := range strings.Lines(string(text)) {
		var shard int
		var seconds float64
		if _, err := fmt.Sscanf(line, `holdfast_shard_sweep_lag_seconds{shard="%d"} %g`, &shard, &seconds); err == nil {
			lag = max(lag, time.Duration(seconds*float64(time.Second)))
		}
	}
	return lag, nil
}

// httpGet returns the body of a successful response. target has the form host:port/path.
func httpGet(ctx context.Context, target string) ([]byte, error) {
	server := &sampleStore{name: target, client: http.DefaultClient}
	return server.call(ctx, http.MethodGet, target, nil)
}

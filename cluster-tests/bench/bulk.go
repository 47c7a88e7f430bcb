package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	bulkPayloadBytes = 128 << 10
	bulkCallers      = 8
	// unlimitedRate is a rate in MiB/s that no cluster on one machine reaches.
	unlimitedRate = 10_000
)

// measureBulk measures rate-limit checks at 1,000 ops/s, with and without concurrent large tasks.
func (s *settings) measureBulk(ctx context.Context) error {
	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	cases := []struct {
		name   string
		rate   float64
		rounds []load.Result // results of the checks, with PerSecond replaced by the task throughput in MiB/s
	}{{name: "alone"}, {name: "with 2 MiB/s of tasks", rate: 2}, {name: "with maximum bulk load", rate: unlimitedRate}}

	var table strings.Builder
	fmt.Fprintf(&table, "| 1,000 checks/s | tasks, MiB/s | p50 | p99 |\n|%s\n", strings.Repeat(" --- |", 4))

	for _, c := range cases {
		for round := range s.rounds {
			r, err := s.checksDuringBulk(ctx, h, c.rate)
			if err != nil {
				return err
			}
			fmt.Printf("round %d  %-30s %5.1f MiB/s  p50 %v  p99 %v\n", round+1, c.name, r.PerSecond, r.P50, r.P99)
			c.rounds = append(c.rounds, r)
		}

		fmt.Fprintf(&table, "| %s | %.1f | %s | %s |\n", c.name, medianOf(c.rounds, perSecond),
			formatLatency(time.Duration(medianOf(c.rounds, p50))), formatLatency(time.Duration(medianOf(c.rounds, p99))))
	}

	written, err := s.writtenPerByte(ctx, h)
	if err != nil {
		return err
	}

	text := fmt.Sprintf("%s\nWithout checks, a node writes %.1f bytes to disk per payload byte.\n\n%s; %d rounds of %v each, medians; %d shards.\n",
		&table, written, s.origin, s.rounds, s.duration, s.shards)
	fmt.Print("\n", text)
	if s.out == "" {
		return nil
	}
	return writeSection(s.out, "bulk", text)
}

// checksDuringBulk measures rate-limit checks while large tasks are enqueued at rate MiB/s. In the result, PerSecond is the task
// throughput in MiB/s.
func (s *settings) checksDuringBulk(ctx context.Context, h *holdfastPeer, rate float64) (r load.Result, err error) {
	length := s.warmup + s.duration
	g, ctx := errgroup.WithContext(ctx)
	var sent int64
	g.Go(func() (err error) {
		sent, err = sendBulk(ctx, h.http[0], rate, length)
		return err
	})

	r = load.Workload{Concurrency: 64, Keys: fewKeys, Warmup: s.warmup, Duration: s.duration, PerSecond: 1000}.Run(ctx, h.check)
	if err := g.Wait(); err != nil {
		return r, err
	}

	r.PerSecond = float64(sent) / (1 << 20) / length.Seconds()
	return r, r.SampleError
}

// writtenPerByte returns the write amplification: the mean number of bytes that a node writes per byte of payload.
func (s *settings) writtenPerByte(ctx context.Context, h *holdfastPeer) (float64, error) {
	before, err := h.diskBytesWritten()
	if err != nil {
		return 0, err
	}

	sent, err := sendBulk(ctx, h.http[0], 8, 3*s.duration) // enough data to fill several memtables
	if err != nil {
		return 0, err
	}

	after, err := h.diskBytesWritten()
	return float64(after-before) / float64(len(h.nodes)) / float64(sent), err
}

// diskBytesWritten returns the total bytes that the nodes have written to disk, as reported by Linux.
func (p *holdfastPeer) diskBytesWritten() (sum int64, _ error) {
	for _, n := range p.nodes {
		counts, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", n.PID()))
		if err != nil {
			return 0, err
		}

		_, value, _ := strings.Cut(string(counts), "\nwrite_bytes:")
		var bytes int64
		if _, err := fmt.Sscan(value, &bytes); err != nil {
			return 0, err
		}
		sum += bytes
	}
	return sum, nil
}

// sendBulk enqueues large tasks over REST at a rate in MiB/s, and returns the total payload size in bytes. All senders fire at the
// same instant, which is the worst case for small requests.
func sendBulk(ctx context.Context, addr string, rate float64, length time.Duration) (int64, error) {
	if rate == 0 {
		return 0, nil
	}

	interval := time.Duration(float64(time.Second) * bulkCallers * bulkPayloadBytes / (rate * (1 << 20)))
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: bulkCallers}}
	defer client.CloseIdleConnections()

	var sent atomic.Int64
	begin := time.Now()
	g, ctx := errgroup.WithContext(ctx)
	for caller := range bulkCallers {
		g.Go(func() error {
			url := fmt.Sprintf("http://%s/api/v1/queues/bulk-%d/tasks", addr, caller)
			for due := begin; due.Sub(begin) < length && time.Since(begin) < length; due = due.Add(interval) {
				if err := sleep.For(ctx, time.Until(due)); err != nil {
					return err
				}
				if err := enqueueLarge(ctx, client, url); err != nil {
					return err
				}
				sent.Add(bulkPayloadBytes)
			}
			return nil
		})
	}

	err := g.Wait()
	return sent.Load(), err
}

func enqueueLarge(ctx context.Context, client *http.Client, url string) error {
	payload := make([]byte, bulkPayloadBytes)
	_, _ = rand.Read(payload) // never fails
	body, err := json.Marshal(map[string]any{"type": "bulk", "payload_base64": payload})
	if err != nil {
		return err
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}

	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	respBody, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		return fmt.Errorf("enqueue a large task: %s: %s", resp.Status, respBody)
	}
	return err
}

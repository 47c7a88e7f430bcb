package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/internal/load"
)

// defaultShards is the default of holdfast start --shards.
const defaultShards = 2

// probers is the number of callers that measure how long a split pauses writes. Their keys cover all shards, so some caller
// observes every pause.
const probers = 8

// benchResult is the output of holdfast bench.
type benchResult struct {
	Ops, Errors, Unknown uint64
	PerSecond            float64 `json:"ops_per_s"`

	// Microseconds. The CPU times are per operation.
	P50        float64 `json:"p50_us"`
	P99        float64 `json:"p99_us"`
	ServerCPU  float64 `json:"server_cpu_us"`
	BusiestCPU float64 `json:"busiest_node_cpu_us"`
	ClientCPU  float64 `json:"client_cpu_us"`
}

// medianResult returns the median of each figure over several rounds.
func medianResult(rounds []benchResult) benchResult {
	return benchResult{
		PerSecond:  medianOf(rounds, func(r benchResult) float64 { return r.PerSecond }),
		P50:        medianOf(rounds, func(r benchResult) float64 { return r.P50 }),
		P99:        medianOf(rounds, func(r benchResult) float64 { return r.P99 }),
		ServerCPU:  medianOf(rounds, func(r benchResult) float64 { return r.ServerCPU }),
		BusiestCPU: medianOf(rounds, func(r benchResult) float64 { return r.BusiestCPU }),
		ClientCPU:  medianOf(rounds, func(r benchResult) float64 { return r.ClientCPU }),
	}
}

func formatMicros(micros float64) string {
	return formatLatency(time.Duration(micros) * time.Microsecond)
}

// runBench runs holdfast bench from the given binary against a cluster. work is the workload with its flags, in which HTTP stands for
// the URL of the first node. It fails if any call fails.
func (s *settings) runBench(ctx context.Context, binary string, h *holdfastPeer, work string) (r benchResult, _ error) {
	args := []string{"bench", "--addr", h.grpc, "-o", "json", "--warmup", s.warmup.String(), "--duration", s.duration.String()}
	args = append(args, strings.Fields(strings.ReplaceAll(work, "HTTP", "http://"+h.http[0]))...)

	out, err := runProgram(ctx, binary, args...)
	if err != nil {
		return r, err
	}
	if err := json.Unmarshal([]byte(out), &r); err != nil {
		return r, err
	}
	if r.Errors+r.Unknown > 0 {
		return r, fmt.Errorf("%s: calls have failed", work)
	}

	fmt.Printf("%-58s %7.0f/s  CPU per call: servers %6.1f µs, client %5.1f µs\n", work, r.PerSecond, r.ServerCPU, r.ClientCPU)
	return r, nil
}

// runCLIJSON runs the holdfast CLI against the cluster and decodes its output.
func (p *holdfastPeer) runCLIJSON(ctx context.Context, result any, args ...string) error {
	out, err := p.runCLI(ctx, append(args, "--addr", p.grpc, "-o", "json")...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), result)
}

// runCLI runs the holdfast binary that the cluster's nodes use, with the given arguments, and returns its standard output.
func (p *holdfastPeer) runCLI(ctx context.Context, args ...string) (string, error) {
	return runProgram(ctx, p.binary(), args...)
}

func (p *holdfastPeer) binary() string { return p.nodes[0].Cmd.Path }

func runProgram(ctx context.Context, binary string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, binary, args...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("holdfast %s: %w", strings.Join(args, " "), err)
	}
	return string(out), nil
}

// bench runs holdfast bench with the policy from createPolicy.
func (s *settings) bench(ctx context.Context, h *holdfastPeer, warmup, length time.Duration) (r benchResult, err error) {
	err = h.runCLIJSON(ctx, &r, "bench", s.workload, "--resource", "bench", "--clients", fmt.Sprint(s.clients),
		"--warmup", warmup.String(), "--duration", length.String())
	return r, err
}

// measureSplits performs ten shard splits while holdfast bench generates load. Each round uses a new cluster.
func (s *settings) measureSplits(ctx context.Context) error {
	var b strings.Builder
	fmt.Fprintf(&b, "| round | splits | calls | failed | p99 of calls | write gap, median | longest | without a split |\n|%s\n", strings.Repeat(" --- |", 8))

	var failure error
	for round := range s.rounds {
		r, gaps, err := s.splitTenTimes(ctx, filepath.Join(s.dir, fmt.Sprint("cluster-", round)))
		if err != nil {
			return err
		}

		sorted := slices.Sorted(slices.Values(gaps[1:]))
		fmt.Fprintf(&b, "| %d | %d | %d | %d | %s | %s | %s | %s |\n", round+1, len(sorted), r.Ops, r.Errors+r.Unknown,
			formatLatency(time.Duration(r.P99)*time.Microsecond), formatLatency(sorted[len(sorted)/2]), formatLatency(slices.Max(sorted)), formatLatency(gaps[0]))
		if r.Errors+r.Unknown > 0 {
			failure = errors.New("calls have failed")
		}
	}

	return errors.Join(failure, s.publish("splits", b.String(), fmt.Sprintf("a split every %v", s.duration)))
}

// splitTenTimes splits a shard at the start of each period of -duration, under load. It returns the result of holdfast bench and the
// slowest probe write of each period. The first period has no split and serves as the baseline.
func (s *settings) splitTenTimes(ctx context.Context, dir string) (r benchResult, gaps []time.Duration, _ error) {
	h, err := startHoldfast(ctx, dir, defaultShards)
	if err != nil {
		return r, nil, err
	}
	defer h.close()

	order := []string{"none", "1", "2", "1", "2", "3", "4", "1", "2", "3", "4"} // always split one of the largest shards
	length := time.Duration(len(order)+1) * s.duration
	var failed uint64

	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		r, err = s.bench(ctx, h, 0, length)
		return err
	})

	g.Go(func() error {
		begin := time.Now()
		for i, shard := range order {
			probed := make(chan load.Result, 1)
			go func() {
				probed <- load.Workload{Concurrency: probers, Keys: fewKeys, Duration: s.duration}.Run(ctx, h.check)
			}()
			var err error
			if i > 0 {
				err = h.runCLIJSON(ctx, new(any), "cluster", "split", shard)
			}
			if len(probed) > 0 || time.Since(begin) > length {
				err = errors.Join(err, errors.New("the load ended before the split: use a longer -duration"))
			}

			p := <-probed
			if err != nil {
				return err
			}

			fmt.Printf("split %-4s  longest write %-9s  %s\n", shard, formatLatency(p.Max), describe(p))
			gaps = append(gaps, p.Max)
			failed = failed + p.Errors + p.Unknown
		}

		return nil
	})

	err = g.Wait()
	r.Errors += failed
	return r, gaps, err
}

// measureShards compares the default number of shards with one shard, alternating between two clusters.
func (s *settings) measureShards(ctx context.Context) (err error) {
	names := [2]string{"`--shards 1`", "default"}
	var clusters [2]*holdfastPeer
	var results [2][]load.Result

	for i, shards := range []int{1, defaultShards} {
		if clusters[i], err = startHoldfast(ctx, filepath.Join(s.dir, fmt.Sprint("cluster-", i)), shards); err != nil {
			return err
		}
		defer clusters[i].close()
	}

	for runIndex := range 2 * s.rounds {
		i := (runIndex + runIndex/2) % 2 // alternate which cluster runs first
		r, err := s.bench(ctx, clusters[i], s.warmup, s.duration)
		if err != nil {
			return err
		}
		if r.Errors+r.Unknown > 0 {
			return fmt.Errorf("%s: calls have failed", names[i])
		}

		fmt.Printf("round %d  %-12s  %.0f/s\n", runIndex/2+1, names[i], r.PerSecond)
		results[i] = append(results[i], load.Result{PerSecond: r.PerSecond, P99: time.Duration(r.P99) * time.Microsecond})
	}

	var b strings.Builder
	fmt.Fprintf(&b, "| flags | ops/s | p99 | compared with one shard |\n|%s\n", strings.Repeat(" --- |", 4))

	for i, r := range results {
		fmt.Fprintf(&b, "| %s | %.0f | %s | %.2f× |\n", names[i], medianOf(r, perSecond), formatLatency(time.Duration(medianOf(r, p99))),
			medianOf(r, perSecond)/medianOf(results[0], perSecond))
	}
	return s.publish("shards", b.String(), fmt.Sprintf("%d rounds of %v each, medians", s.rounds, s.duration))
}

// publish prints a table of holdfast bench results, and writes it to the file given by -out.
func (s *settings) publish(section, table, method string) error {
	return s.publishTable(section, table, fmt.Sprintf("%s; `holdfast bench %s --clients %d` against three processes", method, s.workload, s.clients))
}

// publishTable prints a table with its origin and method, and writes it to the file given by -out.
func (s *settings) publishTable(section, table, method string) error {
	text := fmt.Sprintf("%s\n%s; %s.\n", table, s.origin, method)
	fmt.Print("\n", text)
	if s.out == "" {
		return nil
	}
	return writeSection(s.out, section, text)
}

package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// buildWorkloads lists the holdfast bench arguments that are used to compare two builds.
var buildWorkloads = []string{
	"limit-check --clients 256",
	"limit-check --clients 1",
	"session-validate --clients 256",
	"session-create --clients 256",
	"link-create --clients 256",
	"queue --clients 256",
	"limit-check --clients 256 --keys 1000000", // last, because the many rows that it leaves behind would affect later workloads
}

// measureAgainst compares this build with another holdfast binary. Each runs its own cluster and generates its own load.
func (s *settings) measureAgainst(ctx context.Context) error {
	if s.otherBinary == "" {
		return errors.New("-work against needs -other PROGRAM: use make bench-against REV=…")
	}

	own, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	var clusters [2]*holdfastPeer
	for i, binary := range []string{s.otherBinary, own} {
		dir := filepath.Join(s.dir, fmt.Sprint("cluster-", i))
		if clusters[i], err = startNodes(ctx, clusterConfig{binary: binary, dir: dir, nodes: 3, flags: []string{"--shards", fmt.Sprint(s.shards)}}); err != nil {
			return err
		}
		defer clusters[i].close()
	}

	var table strings.Builder
	fmt.Fprintf(&table, "| holdfast bench | other, ops/s | this, ops/s | this vs. other | single rounds | other, p99 | this, p99 |\n|%s\n", strings.Repeat(" --- |", 7))

	for _, work := range buildWorkloads {
		row, err := s.compareBuilds(ctx, clusters, work)
		if err != nil {
			return err
		}
		fmt.Fprintf(&table, "| `%s` | %s |\n", work, row)
	}

	fmt.Printf("\n%s\n%d rounds of %v each, medians; %d shards.\n", &table, s.rounds, s.duration, s.shards)
	return nil
}

// compareBuilds runs one workload on the two clusters alternately, and returns the cells of its table row.
func (s *settings) compareBuilds(ctx context.Context, clusters [2]*holdfastPeer, work string) (string, error) {
	args := append([]string{"bench", "--warmup", s.warmup.String(), "--duration", s.duration.String()}, strings.Fields(work)...)
	workload := strings.Fields(work)[0]
	if help, err := clusters[0].runCLI(ctx, "bench", "--help"); err != nil || !strings.Contains(help, workload) {
		return "not supported by the other binary | | | | |", err
	}

	var results [2][]load.Result
	for runIndex := range 2 * s.rounds {
		i := (runIndex + runIndex/2) % 2 // alternate which build runs first
		var r benchResult
		if err := clusters[i].runCLIJSON(ctx, &r, args...); err != nil {
			return "", err
		}
		if r.Errors+r.Unknown > 0 {
			return "", fmt.Errorf("%s: calls have failed", work)
		}

		fmt.Printf("round %d  %-5s  %-40s  %.0f/s\n", runIndex/2+1, [2]string{"other", "this"}[i], work, r.PerSecond)
		results[i] = append(results[i], load.Result{PerSecond: r.PerSecond, P99: time.Duration(r.P99) * time.Microsecond})
	}

	var ratios []string
	for round := range s.rounds {
		ratios = append(ratios, fmt.Sprintf("%.2f", results[1][round].PerSecond/results[0][round].PerSecond))
	}

	other := medianOf(results[0], perSecond)
	this := medianOf(results[1], perSecond)
	return fmt.Sprintf("%.0f | %.0f | %.2f× | %s | %s | %s", other, this, this/other, strings.Join(ratios, " "),
		formatLatency(time.Duration(medianOf(results[0], p99))), formatLatency(time.Duration(medianOf(results[1], p99)))), nil
}

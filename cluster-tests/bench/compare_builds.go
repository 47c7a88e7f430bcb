package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// buildWorkloads lists the holdfast bench arguments that are used to compare two builds; see runBench.
var buildWorkloads = []string{
	"counter-add --clients 256 --fleet",
	"counter-get --clients 256 --fleet",
	"limit-check --clients 256 --fleet",
	"session-validate --clients 256 --fleet",
	"rest-add --clients 200 --http-url HTTP",
	"counter-add --clients 64 --fleet --rate 1000",
	"counter-add --clients 256",
	"counter-get --clients 256",
	"counter-add --clients 1",
	"session-create --clients 256",
	"link-create --clients 256",
	"queue --clients 256",
	"limit-check --clients 256 --keys 1000000", // last, because the many rows that it leaves behind would affect later workloads
}

// build is a cluster, and the binary that generates its load.
type build struct {
	cluster   *holdfastPeer
	generator string
}

// measureAgainst compares this build with another holdfast binary. Each runs its own cluster. The other binary also generates its own
// load, unless its bench command is too old to measure CPU time.
func (s *settings) measureAgainst(ctx context.Context) error {
	if s.otherBinary == "" {
		return errors.New("-work against needs -other PROGRAM: use make bench-against REV=…")
	}

	own, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	var builds [2]build
	for i, binary := range []string{s.otherBinary, own} {
		dir := filepath.Join(s.dir, fmt.Sprint("cluster-", i))
		cluster, err := startNodes(ctx, clusterConfig{binary: binary, dir: dir, nodes: 3, flags: []string{"--shards", fmt.Sprint(s.shards)}})
		if err != nil {
			return err
		}
		defer cluster.close()
		builds[i] = build{cluster: cluster, generator: binary}
	}

	method := fmt.Sprintf("%d alternating rounds of %v each, medians; %d shards", s.rounds, s.duration, s.shards)
	help, err := runProgram(ctx, s.otherBinary, "bench", "--help")
	if err != nil {
		return err
	}
	if !strings.Contains(help, "--fleet") {
		builds[0].generator = own
		method += "; both clusters are called through this build's SDK"
	}

	var table strings.Builder
	fmt.Fprintf(&table, "| `holdfast bench` | server CPU per call, µs | gain | gain by round | ops/s | gain | client CPU per call, µs | p50 | p99 |\n|%s\n",
		strings.Repeat(" --- |", 9))

	for _, work := range buildWorkloads {
		if !s.only.MatchString(work) {
			continue
		}

		row, err := s.compareBuilds(ctx, builds, work)
		if err != nil {
			return err
		}
		fmt.Fprintf(&table, "| `%s` | %s |\n", work, row)
	}
	return s.publishTable("against", table.String(), method)
}

// compareBuilds runs one workload on the two clusters alternately, and returns the cells of its table row.
func (s *settings) compareBuilds(ctx context.Context, builds [2]build, work string) (string, error) {
	var results [2][]benchResult
	for runIndex := range 2 * s.rounds {
		i := (runIndex + runIndex/2) % 2 // alternate which build runs first
		fmt.Printf("round %d  %-5s  ", runIndex/2+1, [2]string{"other", "this"}[i])

		r, err := s.runBench(ctx, builds[i].generator, builds[i].cluster, work)
		if err != nil {
			return "", err
		}
		results[i] = append(results[i], r)
	}

	var gains []string
	for round := range s.rounds {
		gains = append(gains, fmt.Sprintf("%.2f", results[0][round].ServerCPU/results[1][round].ServerCPU))
	}

	other := medianResult(results[0])
	this := medianResult(results[1])
	return strings.Join([]string{
		fmt.Sprintf("%.0f → %.0f | %.2f×", other.ServerCPU, this.ServerCPU, other.ServerCPU/this.ServerCPU),
		strings.Join(gains, " "),
		fmt.Sprintf("%.0f → %.0f | %.2f×", other.PerSecond, this.PerSecond, this.PerSecond/other.PerSecond),
		fmt.Sprintf("%.0f → %.0f", other.ClientCPU, this.ClientCPU),
		formatMicros(other.P50) + " → " + formatMicros(this.P50),
		formatMicros(other.P99) + " → " + formatMicros(this.P99),
	}, " | "), nil
}

// Command overview writes the chart and the table at the top of the benchmark page. It measures nothing: it reads the figures
// from the pages in the directory given as its argument.
package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/results"
)

const (
	mainPage  = "benchmarks.md"
	chartFile = "benchmarks.svg"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: overview docs/results")
		os.Exit(2)
	}

	if err := writeOverview(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "overview:", err)
		os.Exit(1)
	}
}

func writeOverview(dir string) error {
	rows, err := readRows(dir)
	if err != nil {
		return err
	}

	if err := os.WriteFile(filepath.Join(dir, chartFile), []byte(chart(rows)), 0o644); err != nil {
		return err
	}
	return results.Write(filepath.Join(dir, mainPage), "overview", table(rows))
}

// source describes where a results page states the two figures of a comparison: Holdfast's, and that of the peer, which is the
// system it is compared with.
type source struct {
	workload, peer string
	// link is the page's file name, followed by a heading anchor if the page covers several workloads.
	link string
	// pattern is matched against the page's text and has two wildcards: "#" captures a number, and "…" matches any text.
	// The first number is Holdfast's figure, and the second is the peer's.
	pattern string
	// isLatency is set if the figures are ns/op instead of ops/s.
	isLatency bool
}

func sources() []source {
	const checks = "| check, 256 clients, a million keys | "
	const fleetAdds, fleetGets = "| add, fleet | ", "| get, fleet | "
	const fleet = mainPage + "#a-fleet-of-clients"
	return []source{
		{workload: "a fleet's writes", peer: "Valkey with WAITAOF", link: fleet, pattern: fleetAdds + "Holdfast | # …Valkey with WAITAOF | #"},
		{workload: "a fleet's writes", peer: "Valkey", link: fleet, pattern: fleetAdds + "Holdfast | # …" + fleetAdds + "Valkey | #"},
		{workload: "a fleet's reads", peer: "Valkey", link: fleet, pattern: fleetGets + "Holdfast | # …" + fleetGets + "Valkey | #"},
		{workload: "rate-limit checks", peer: "etcd", link: mainPage + "#rate-limits", pattern: checks + "holdfast | # …" + checks + "etcd | #"},
		{workload: "rate-limit checks", peer: "Redis", link: mainPage + "#rate-limits", pattern: checks + "holdfast | # …" + checks + "redis | #"},
		{workload: "sessions validated", peer: "etcd", link: mainPage + "#sessions", pattern: "linearizable, 256 clients | holdfast | # …| etcd | #"},
		{workload: "sessions validated", peer: "Redis", link: mainPage + "#sessions", pattern: "linearizable, 256 clients | holdfast | # …| redis | #"},
		{workload: "links created", peer: "etcd", link: mainPage + "#short-links", pattern: "| create | holdfast | # …| etcd | #"},
		{workload: "flags evaluated", peer: "flagd", link: mainPage + "#feature-flags", pattern: "| targeting | # ns | …| # ns", isLatency: true},
		{workload: "tasks completed", peer: "NATS JetStream", link: mainPage + "#task-queues", pattern: "| lifecycle | holdfast | # …| nats | #"},
		{workload: "counter increments", peer: "Redis", link: mainPage + "#counters", pattern: "add to a counter | # …INCR | #"},
		{workload: "emails sent", peer: "Postfix", link: "notifications.md", pattern: "`smtp-sink` at # emails/s…`smtp-source`, delivers #"},
		{workload: "MiB uploaded to a bucket", peer: "tusd", link: "files.md", pattern: "in a bucket | # MiB/s | tusd | #"},
		{workload: "activity events", peer: "PostgreSQL", link: "activity.md", pattern: "ingests # events/s and PostgreSQL #"},
		{workload: "metric samples", peer: "three Prometheus", link: "metrics.md", pattern: "ingests # samples/s…receivers ingest #"},
		{workload: "metric samples", peer: "one VictoriaMetrics", link: "metrics.md", pattern: "ingests # samples/s…VictoriaMetrics #"},
		{workload: "autocomplete lookups", peer: "Lucene", link: "autocomplete.md", pattern: "serves # lookups/s and Lucene #"},
	}
}

// row is one comparison, with the rates of Holdfast and of the peer in ops/s.
type row struct {
	source
	holdfastRate, peerRate float64
}

func (r row) ratio() float64 { return r.holdfastRate / r.peerRate }

// readRows extracts the figures of every comparison from the pages in dir.
func readRows(dir string) (rows []row, _ error) {
	wildcards := strings.NewReplacer("#", `(\d+)`, "…", `(?s:.*?)`)
	for _, s := range sources() {
		page, _, _ := strings.Cut(s.link, "#")
		text, err := os.ReadFile(filepath.Join(dir, page))
		if err != nil {
			return nil, err
		}

		found := regexp.MustCompile(wildcards.Replace(regexp.QuoteMeta(s.pattern))).FindSubmatch(text)
		if found == nil {
			return nil, fmt.Errorf("%s has no text like %q: run its benchmark, or correct the pattern", page, s.pattern)
		}
		rows = append(rows, row{s, s.rate(found[1]), s.rate(found[2])})
	}

	return rows, nil
}

// rate converts a captured figure to ops/s.
func (s source) rate(digits []byte) float64 {
	figure, _ := strconv.ParseFloat(string(digits), 64) // the pattern admits only digits
	if s.isLatency {
		return float64(time.Second) / figure
	}
	return figure
}

// table returns the Markdown overview table. It includes only comparisons from the main page, because those all come from
// one benchmark run.
func table(rows []row) string {
	var b strings.Builder
	b.WriteString("| workload | Holdfast, ops/s | baseline | baseline, ops/s | Holdfast vs. baseline |\n| --- | ---: | --- | ---: | ---: |\n")

	for _, r := range rows {
		if heading, ok := strings.CutPrefix(r.link, mainPage); ok {
			fmt.Fprintf(&b, "| [%s](%s) | %.0f | %s | %.0f | %.1f× |\n", r.workload, heading, r.holdfastRate, r.peer, r.peerRate, r.ratio())
		}
	}
	return b.String()
}

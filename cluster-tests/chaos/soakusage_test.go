//go:build soak

package chaos

import (
	"bufio"
	"bytes"
	"fmt"
	"io/fs"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// usage is a sample of a node's resource usage. Sizes are in bytes.
type usage struct {
	resident, disk, goroutines, files, cpuSeconds float64
	// raftWAL is the total size of the Raft log's write-ahead files. It is included in disk.
	raftWAL float64
}

// The Raft log recycles fixed-size write-ahead files. It has at least three: the current file, the previous one and a spare.
// It also keeps any extra file that it has needed since the node started, up to ten in total: the spare, four files for memtables,
// and five that await recycling.
const (
	walFileBytes = 32 << 20
	minRaftWAL   = 3 * walFileBytes
	maxRaftWAL   = 10 * walFileBytes
)

func (c *Cluster) usage(t *testing.T) (all []usage) {
	t.Helper()
	for _, n := range c.Nodes {
		metrics, err := n.scrapeMetrics(t)
		must(t, "read the metrics of "+n.Name, err)
		all = append(all, usage{
			resident: metrics["process_resident_memory_bytes"], disk: sizeOfTree(n.data), goroutines: metrics["go_goroutines"],
			files: metrics["process_open_fds"], cpuSeconds: metrics["process_cpu_seconds_total"], raftWAL: sizeOfRaftWAL(n.data),
		})
	}
	return all
}

// scrapeMetrics returns the samples from a node's /metrics endpoint, keyed by metric name and labels.
func (n *Node) scrapeMetrics(t *testing.T) (map[string]float64, error) {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+n.env.http+"/metrics", nil)
	if err != nil {
		return nil, err
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	metrics := make(map[string]float64)
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		name, text, _ := strings.Cut(lines.Text(), " ")
		metrics[name], _ = strconv.ParseFloat(text, 64) // comments have no value
	}

	if metrics["process_resident_memory_bytes"] == 0 {
		return nil, fmt.Errorf("the response has status %s and no samples", resp.Status)
	}
	return metrics, lines.Err()
}

// sizeOfTree returns the total size in bytes of everything under dir. It skips files that are deleted during the walk.
func sizeOfTree(dir string) (size float64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, _ error) error {
		if info != nil {
			size += float64(info.Size())
		}
		return nil
	})
	return size
}

func sizeOfRaftWAL(data string) (size float64) {
	logs, _ := filepath.Glob(filepath.Join(data, "raft", "*.log")) // the pattern is valid
	for _, path := range append(logs, filepath.Join(data, "raft", "spare")) {
		size += sizeOfTree(path)
	}
	return size
}

// gauge is a measure of resource usage that must stop growing during the soak test.
type gauge struct {
	name  string
	value func(usage) float64
}

func gauges() []gauge {
	return []gauge{
		{"memory in MB", func(u usage) float64 { return u.resident / 1e6 }},
		// The number of additional write-ahead files depends on timing at startup, so counting them could fake or hide growth.
		{"disk in MB, with three write-ahead files", func(u usage) float64 { return (u.disk - max(0, u.raftWAL-minRaftWAL)) / 1e6 }},
		{"goroutines", func(u usage) float64 { return u.goroutines }},
		{"open files", func(u usage) float64 { return u.files }},
	}
}

func (g gauge) series(samples [][]usage, node int) (values []float64) {
	for _, nodes := range samples {
		values = append(values, g.value(nodes[node]))
	}
	return values
}

// soakChart returns an SVG with a panel for each gauge, a line for each node, and a vertical line for each event.
func soakChart(samples [][]usage, events []event, minutes int) []byte {
	const margin, stepWidth, panel, gap = 50, 3, 100, 40
	colors := []string{"#0072b2", "#e69f00", "#009e73"}
	right, bottom := margin+stepWidth*len(samples), len(gauges())*(panel+gap)
	var b bytes.Buffer
	label := func(x, y int, anchor, color, text string) {
		fmt.Fprintf(&b, `<text x="%d" y="%d" text-anchor="%s" fill="%s">%s</text>`+"\n", x, y, anchor, color, text)
	}

	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="11">`, right+margin, bottom+gap)
	fmt.Fprintln(&b, `<rect width="100%" height="100%" fill="white"/>`)

	for i, e := range events {
		x := margin + stepWidth*e.step
		fmt.Fprintf(&b, `<path d="M%d %dV%d" stroke="#ddd"/>`, x, gap, bottom)
		label(x, bottom+14+12*(i%2), "middle", "#555", e.name)
	}

	for i, g := range gauges() {
		base := (i + 1) * (panel + gap)
		top := 0.0
		for node := range colors {
			top = max(top, slices.Max(g.series(samples, node)))
		}

		label(margin, base-panel-8, "start", "black", g.name)
		label(margin-6, base-panel+4, "end", "#555", fmt.Sprintf("%.0f", top))
		label(margin-6, base, "end", "#555", "0")
		fmt.Fprintf(&b, `<path d="M%d %dV%dH%d" fill="none" stroke="#555"/>`, margin, base-panel, base, right)

		for node, color := range colors {
			fmt.Fprintf(&b, `<polyline fill="none" stroke="%s" points="`, color)
			for step, value := range g.series(samples, node) {
				fmt.Fprintf(&b, "%d,%.1f ", margin+stepWidth*step, float64(base)-panel*value/top)
			}
			fmt.Fprintln(&b, `"/>`)
		}
	}

	for node, color := range colors {
		label(right-24*(len(colors)-1-node), gap-8, "end", color, fmt.Sprint("n", node+1))
	}

	label(right+4, bottom, "start", "#555", fmt.Sprint(minutes, " min"))
	fmt.Fprintln(&b, "</svg>")
	return b.Bytes()
}

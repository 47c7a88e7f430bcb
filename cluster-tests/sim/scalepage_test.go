package sim

import (
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cluster-tests/results"
)

func TestCostBySize(t *testing.T) {
	sizes := strings.Fields(os.Getenv("SCALE_NODES"))
	if len(sizes) == 0 {
		t.Skip("run with make scale")
	}

	commit := results.Commit()
	var runs []*scaleRun
	for _, size := range sizes {
		nodes, err := strconv.Atoi(size)
		if err != nil || nodes < replicas || nodes > 100 {
			t.Fatalf("SCALE_NODES has %q: use numbers from %d to 100", size, replicas)
		}

		runs = append(runs, measureScale(t, nodes, 10*nodes))
		page := fmt.Sprintf("Commit %s, %s, one run of each size.\n\n%s", commit, runtime.Version(), scaleTable(runs))

		t.Log("\n" + page)
		if out := os.Getenv("SCALE_OUT"); out != "" {
			if err := results.Write(out, "scale", page); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// scaleTable returns a table with a column for each run.
func scaleTable(runs []*scaleRun) string {
	var rows []string
	for _, r := range runs {
		for i, cell := range r.column() {
			if i == len(rows) {
				rows = append(rows, "| "+cell.label+" |")
			}
			rows[i] += " " + cell.text + " |"
		}
	}
	return strings.Join(rows, "\n") + "\n"
}

type scaleCell struct{ label, text string }

func (r *scaleRun) column() []scaleCell {
	cells := []scaleCell{{"nodes / shards", fmt.Sprintf("%d / %d", r.nodes, r.shards)}, {"---", "---:"}}
	title := func(text string) { cells = append(cells, scaleCell{label: "**" + text + "**"}) }
	add := func(label string, decimals int, v float64) {
		cells = append(cells, scaleCell{label, strconv.FormatFloat(v, 'f', decimals, 64)})
	}

	traffic := func(name string, c cost, per float64) {
		title(name)
		add("messages", 0, c[peerMessages]/per)
		add("kB", 1, c[peerBytes]/1000/per)
		add("allocations", 0, c[allocations]/per)
		add("CPU, ms", 1, c[cpuSeconds]*1000/per)
	}

	nodes := float64(r.nodes)
	event := func(name string, c cost) {
		title(name)
		add("seconds until balanced", 0, c[virtualSeconds])
		add("replicas copied", 0, c[replicasCopied])
		add("elections", 0, c[shardTerms])
		add("catalog entries", 0, c[catalogEntries])
		add("gossip per node, kB", 0, c[gossipBytes]/1000/nodes)
		add("CPU per node, s", 2, c[cpuSeconds]/nodes)
	}

	nodeSeconds := nodes * r.idle[virtualSeconds]
	traffic("Idle, per node per second", r.idle, nodeSeconds)
	add("gossip messages", 1, r.idle[gossipMessages]/nodeSeconds)
	add("gossip, kB", 1, r.idle[gossipBytes]/1000/nodeSeconds)
	traffic("One catalog change, per node", r.change, nodes)
	traffic("One `cluster status`, per node", r.status, nodes)
	event("A new cluster forms", r.form)
	event("A node joins", r.join)
	event("A node is lost", r.loss)
	title("Sizes")
	add("cluster map, kB", 1, float64(r.mapBytes)/1000)
	add("connections opened per node", 0, float64(r.connections)/nodes)
	add("most shards led by one node", 0, float64(r.maxShardsLed))
	return cells
}

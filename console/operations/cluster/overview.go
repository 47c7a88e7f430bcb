package cluster

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// Thresholds for health issues. A disk is slow if its p99 sync latency exceeds slowSyncSeconds, as in the alert rules. It is also
// slow if its median latency exceeds both minOutlierSyncSeconds and outlierFactor times the median across nodes.
const (
	slowSyncSeconds       = 0.1
	minOutlierSyncSeconds = 0.01
	outlierFactor         = 4
	maxClockErrorSeconds  = 0.5
)

func overview(r *page.Request) (any, error) {
	var d struct {
		nodeList
		Up, ShardCount int
		Requests       float64
	}

	d.Charts = graph.Draw(r, trafficCharts(r)...)
	d.loadMetrics(r)
	d.loadEvents(r, 6)
	if err := d.load(r); err != nil {
		return nil, err
	}

	for _, n := range d.Nodes {
		if !n.Down() {
			d.Up++
		}
		if n.Requests > 0 {
			d.Requests += n.Requests
		}
	}

	d.ShardCount, d.Rows = len(d.Shards)-1, firstN(sortNodes(d.Nodes, r.Get("sort")), summarySize)
	return &d, nil
}

// trafficCharts returns the request rate and latency charts of the data types. where holds additional label filters.
func trafficCharts(r *page.Request, where ...string) []graph.Chart {
	for _, area := range r.Types.DataAreas() {
		where = append(where, "area="+string(area))
	}

	return []graph.Chart{
		{Title: "Requests per second", Query: &graph.Query{Metric: metricRequests, By: "area", Where: where}},
		{Title: "Latency, p99", Format: graph.Seconds, Query: &graph.Query{Metric: metricLatency, By: "area", Where: where, Quantile: 0.99}},
	}
}

// findSlowDisks sets SlowDisk on each node.
func (s *state) findSlowDisks() {
	var medians []float64
	for _, n := range s.Nodes {
		if n.MedianSync > 0 {
			medians = append(medians, n.MedianSync)
		}
	}

	slices.Sort(medians)
	for _, n := range s.Nodes {
		n.SlowDisk = n.Sync > slowSyncSeconds || (n.MedianSync > minOutlierSyncSeconds && n.MedianSync > outlierFactor*medians[(len(medians)-1)/2])
	}
}

// verdict is the health summary at the top of a page, with advice if something is wrong.
type verdict struct {
	Class, Sentence string
	Issues          []healthIssue
	More            int // the number of issues omitted from Issues
}

// healthIssue is a problem with advice on how to fix it. Node is empty if the issue does not come from one node's metrics.
type healthIssue struct{ Text, Node string }

// Verdict combines the advice from the cluster's health check with the issues found in the nodes' metrics.
func (s *state) Verdict(r *page.Request) verdict {
	var all []healthIssue
	for _, text := range s.Status.Health.Advice {
		all = append(all, healthIssue{Text: text})
	}

	for _, n := range sortNodes(s.Nodes, "sync") {
		for _, text := range n.Issues() {
			all = append(all, healthIssue{text, n.Name})
		}
	}

	v := verdict{Class: "warn", Issues: firstN(all, summarySize), More: max(len(all)-summarySize, 0)}
	switch h := s.Status.Health; {
	case h.State == "unavailable":
		v.Class = "bad"
		v.Sentence = "Some data is unavailable."
	case slices.ContainsFunc(s.Nodes, func(n *node) bool { return n.Diverged > 0 }):
		v.Class = "bad"
		v.Sentence = "The replicas of a shard differed within the last day. Keep the data directories, and read the logs of the nodes."
	case h.State == "under_replicated":
		v.Sentence = "All data is available, but replicas are missing."
	case len(all) > 0:
		v.Sentence = "All data is available, but the cluster needs attention."
	case len(r.Missing()) > 0 || r.SilentNodes() != "":
		v.Sentence = "No problem was found, but some nodes did not respond."
	default:
		v.Class = "ok"
		v.Sentence = "All is well."
	}

	return v
}

// Issues returns a sentence of advice for each problem that the node's metrics show.
func (n *node) Issues() (list []string) {
	if n.SlowDisk {
		took := graph.Seconds(n.Sync) + " at p99"
		if n.MedianSync > 0 {
			took += " and " + graph.Seconds(n.MedianSync) + " at the median"
		}
		list = append(list, fmt.Sprintf("the disk of %s is slow, with syncs of %s: check what else uses it, or drain the node", n.Name, took))
	}

	if n.Overloaded > 0 {
		list = append(list, n.Name+" is overloaded and rejects requests: check its disk and CPU, or add nodes")
	}
	if off := math.Abs(n.Clock); off > maxClockErrorSeconds {
		list = append(list, fmt.Sprintf("the clock of %s is off by %s: check its time synchronization", n.Name, graph.Seconds(off)))
	}
	if n.BackupFailure > n.Backup {
		list = append(list, fmt.Sprintf("the last backup on %s failed: its log has the reason", n.Name))
	}

	return list
}

// backup is the newest scheduled backup. At is zero if no backup has succeeded yet.
type backup struct {
	Node string
	At   time.Time
}

// Backup returns the newest scheduled backup, or nil if no responding node has a backup schedule.
func (s *state) Backup() *backup {
	n := slices.MaxFunc(s.Nodes, func(a, b *node) int { return cmp.Compare(a.Backup, b.Backup) }) // NaN sorts first
	switch {
	case math.IsNaN(n.Backup):
		return nil
	case n.Backup == 0:
		return &backup{Node: n.Name}
	}
	return &backup{n.Name, time.Unix(int64(n.Backup), 0)}
}

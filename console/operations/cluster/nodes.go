package cluster

import (
	"cmp"
	"math"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

type nodeList struct {
	state
	Rows []*node
	Next string
}

// column is a sortable column of the node table. Nodes with the highest rank come first.
type column struct {
	Key, Title, Order string
	rank              func(*node) float64
}

var columns = []column{
	{"leads", "Leads", "descending", func(n *node) float64 { return float64(n.Leads) }},
	{"requests", "Requests/s", "descending", func(n *node) float64 { return n.Requests }},
	{"cpu", "CPU", "descending", func(n *node) float64 { return n.CPU }},
	{"sync", "Disk sync, p99", "descending", func(n *node) float64 { return n.Sync }},
	{"free", "Disk free", "ascending", func(n *node) float64 { return -n.Free }},
	{"lag", "Lag", "descending", func(n *node) float64 { return n.Lag }},
	{"clock", "Clock", "descending", func(n *node) float64 { return math.Abs(n.Clock) }},
}

// Columns returns the numeric columns of the table.
func (*nodeList) Columns() []column { return columns }

// sortNodes returns the nodes sorted by the column with the given key. For any other key, nodes with problems come first.
func sortNodes(nodes []*node, key string) []*node {
	rank := func(n *node) float64 {
		switch {
		case n.Down():
			return 2
		case n.State != "up" || len(n.Issues()) > 0:
			return 1
		}
		return 0
	}

	if i := slices.IndexFunc(columns, func(c column) bool { return c.Key == key }); i >= 0 {
		rank = columns[i].rank
	}
	return slices.SortedStableFunc(slices.Values(nodes), func(a, b *node) int { return cmp.Compare(rank(b), rank(a)) })
}

// machineCharts returns the disk and CPU charts. where holds label filters such as "node=n1".
func machineCharts(where ...string) []graph.Chart {
	return []graph.Chart{
		{Title: "Disk sync, p99", Format: graph.Seconds, Query: &graph.Query{Metric: metricSync, By: "node", Where: where, Quantile: 0.99}},
		{Title: "CPU, share of one core", Format: func(v float64) string { return page.Percent(v) }, Query: &graph.Query{Metric: metricCPU, By: "node", Where: where}},
	}
}

func listNodes(r *page.Request) (any, error) {
	var d nodeList
	d.Charts = graph.Draw(r, machineCharts()...)
	d.loadMetrics(r)
	if err := d.load(r); err != nil {
		return nil, err
	}

	d.Rows, d.Next = pageOf(r, slices.DeleteFunc(sortNodes(d.Nodes, r.Get("sort")), func(n *node) bool {
		return !r.Matches(strings.Join([]string{n.Name, n.Zone, n.State, n.Version}, " "))
	}))
	return &d, nil
}

func showNode(r *page.Request) (_ any, err error) {
	var d struct {
		state
		Node *node
	}

	nodeFilter := "node=" + r.Get("name")
	d.Charts = graph.Draw(r, slices.Concat(machineCharts(nodeFilter), trafficCharts(r, nodeFilter), []graph.Chart{
		{Title: "Memory", Format: graph.Bytes, Query: &graph.Query{Metric: metricMemory, By: "node", Where: []string{nodeFilter}}},
		{Title: "Disk free", Format: graph.Bytes, Query: &graph.Query{Metric: metricFree, By: "node", Where: []string{nodeFilter}}},
	})...)

	d.loadMetrics(r)
	d.loadEvents(r, maxEvents)
	if err := d.load(r); err != nil {
		return nil, err
	}

	if d.Node, err = d.node(r.Get("name")); err != nil {
		return nil, err
	}

	d.keepEvents(func(e *pb.ClusterEvent) bool { return e.NodeId == d.Node.NodeId })
	r.Title, d.Events = "Node "+d.Node.Name, firstN(d.Events, summarySize)
	return &d, nil
}

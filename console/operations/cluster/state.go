package cluster

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	monitorpb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// statusTimeout is how long a page waits for the status of other nodes.
	statusTimeout = page.LoadTimeout - 100*time.Millisecond
	// maxLagEntries is the number of log entries by which a voter may lag and still count as healthy.
	maxLagEntries = 1000
)

// state is the snapshot of the cluster from which one page is rendered.
type state struct {
	Status *pb.ClusterStatusResponse
	Nodes  []*node
	Shards []*shard // the catalog first
	Events []*pb.ClusterEvent
	Charts *graph.Charts

	metrics []*monitorpb.MetricResult // one result for each element of nodeMetrics
}

// node is a node's status, with totals over its replicas and its recent metrics.
type node struct {
	*pb.NodeInfo
	Replicas, Leads int     // how many shards the node hosts and how many it leads, excluding the catalog
	Size, Lag       float64 // the total bytes of its replicas, and their largest lag in entries
	SlowDisk        bool

	// These come from nodeMetrics, and are NaN if they were not measured.
	Sync, MedianSync, Requests, CPU, Memory, Free, Clock, Overloaded, Diverged, Backup, BackupFailure float64
}

// Down reports whether the node did not respond.
func (n *node) Down() bool { return n.State == "down" }

type shard struct {
	*pb.ShardStatus
	ID        uint32
	Replicas  []*replica
	Leader    *replica // nil if the shard has no leader
	Size, Lag float64  // the maximum over its replicas, in bytes and log entries
	// Problem is empty if the shard needs no attention. Class is the CSS class of its badge.
	Problem, Class string
}

type replica struct {
	*pb.ReplicaStatus
	Node string
	// Label summarizes the replica's role and state. Class is the CSS class of its badge.
	Label, Class string
}

func shardName(id uint32) string {
	if id == serve.CatalogGroup {
		return "the catalog"
	}
	return fmt.Sprint("shard ", id)
}

// load fetches the cluster status, waits for all other calls of the page, and fills in Nodes and Shards.
func (s *state) load(r *page.Request) error {
	r.GoRequired(func(ctx context.Context) (err error) {
		ctx, cancel := context.WithTimeout(ctx, statusTimeout)
		defer cancel()
		s.Status, err = pb.NewClusterClient(r.Conn).Status(ctx, &pb.ClusterStatusRequest{})
		return err
	})

	if err := r.Wait(); err != nil {
		return err
	}

	byID := make(map[string]*node)
	for _, info := range s.Status.Nodes {
		n := &node{NodeInfo: info}
		s.Nodes = append(s.Nodes, n)
		byID[n.NodeId] = n
		if n.Down() {
			r.AddUnresponsiveNodes(n.Name)
		}
	}

	slices.SortStableFunc(s.Nodes, func(a, b *node) int { return cmp.Compare(len(a.Name), len(b.Name)) }) // n2 before n10
	for _, status := range s.Status.Shards {
		s.addShard(status, byID)
	}

	slices.SortFunc(s.Shards, func(a, b *shard) int { return cmp.Compare(a.ID, b.ID) })
	s.applyMetrics()
	s.findSlowDisks()
	return nil
}

// addShard appends a shard to s.Shards, classifies its health, and adds its replicas to the totals of their nodes.
func (s *state) addShard(status *pb.ShardStatus, nodes map[string]*node) {
	sh := &shard{ShardStatus: status, ID: status.Info.Shard}
	var voters, healthyVoters uint32
	for _, r := range status.Replicas {
		n := nodes[r.NodeId]
		if n == nil { // the node was removed from the cluster
			n = &node{NodeInfo: &pb.NodeInfo{Name: r.NodeId}}
		}

		rep := &replica{ReplicaStatus: r, Node: n.Name, Label: r.State}
		switch {
		case r.NodeId == status.Info.Leader:
			sh.Leader = rep
			rep.Class = "info"
		case r.Role != "voter":
			rep.Label = r.Role
		case r.State == "unreachable":
			rep.Label = "silent"
			rep.Class = "bad"
		case r.State != "follower" || r.GetLag() > maxLagEntries:
			rep.Class = "warn"
		}

		if r.Role == "voter" {
			voters++
			if rep == sh.Leader || rep.Class == "" {
				healthyVoters++
			}
		}

		sh.Replicas, sh.Size, sh.Lag = append(sh.Replicas, rep), max(sh.Size, r.GetSizeBytes()), max(sh.Lag, r.GetLag())
		n.Size, n.Lag = n.Size+r.GetSizeBytes(), max(n.Lag, r.GetLag())

		if sh.ID != serve.CatalogGroup {
			n.Replicas++
			if rep == sh.Leader {
				n.Leads++
			}
		}
	}

	wantVoters := voters
	if sh.ID != serve.CatalogGroup {
		wantVoters = max(voters, s.Status.Settings.GetReplicas())
	}

	switch {
	case sh.Leader == nil:
		sh.Problem = "no leader"
		sh.Class = "bad"
	case healthyVoters < wantVoters:
		sh.Problem = fmt.Sprintf("%d of %d voters", healthyVoters, wantVoters)
		sh.Class = "warn"
	case sh.Splitting:
		sh.Problem = "splitting"
		sh.Class = "info"
	case sh.ID != serve.CatalogGroup && int(voters) < len(sh.Replicas):
		sh.Problem = "moving"
		sh.Class = "info"
	}

	s.Shards = append(s.Shards, sh)
}

func (s *state) node(nameOrID string) (*node, error) {
	if i := slices.IndexFunc(s.Nodes, func(n *node) bool { return n.Name == nameOrID || n.NodeId == nameOrID }); i >= 0 {
		return s.Nodes[i], nil
	}
	return nil, serve.Errorf(serve.NotFound, "no node %.80q", nameOrID)
}

func (s *state) shard(id string) (*shard, error) {
	if i := slices.IndexFunc(s.Shards, func(sh *shard) bool { return fmt.Sprint(sh.ID) == id }); i >= 0 {
		return s.Shards[i], nil
	}
	return nil, serve.Errorf(serve.NotFound, "no shard %.80q", id)
}

// On returns the shard's replica on a node, or nil.
func (sh *shard) On(node string) *replica {
	if i := slices.IndexFunc(sh.Replicas, func(r *replica) bool { return r.Node == node }); i >= 0 {
		return sh.Replicas[i]
	}
	return nil
}

// Metrics that several pages use.
const (
	metricSync     = "holdfast_raft_log_sync_seconds"
	metricRequests = "holdfast_requests_total"
	metricLatency  = "holdfast_request_seconds"
	metricCPU      = "process_cpu_seconds_total"
	metricMemory   = "process_resident_memory_bytes"
	metricFree     = "holdfast_disk_free_bytes"
)

// nodeMetrics lists the per-node metrics. Each is computed over a window whose length is the seconds field. If that is 0, the
// latest sample is used.
var nodeMetrics = []struct {
	metric   string
	where    []string
	quantile float64
	seconds  uint32
	field    func(*node) *float64
}{
	{metricSync, nil, 0.99, 60, func(n *node) *float64 { return &n.Sync }},
	{metricSync, nil, 0.5, 15, func(n *node) *float64 { return &n.MedianSync }},
	{metricRequests, nil, 0, 15, func(n *node) *float64 { return &n.Requests }},
	{metricCPU, nil, 0, 15, func(n *node) *float64 { return &n.CPU }},
	{metricMemory, nil, 0, 0, func(n *node) *float64 { return &n.Memory }},
	{metricFree, nil, 0, 0, func(n *node) *float64 { return &n.Free }},
	{"holdfast_clock_offset_seconds", nil, 0, 0, func(n *node) *float64 { return &n.Clock }},
	{"holdfast_frames_refused_total", []string{"reason=REASON_OVERLOADED"}, 0, 60, func(n *node) *float64 { return &n.Overloaded }},
	{"holdfast_shard_diverged_total", nil, 0, 24 * 3600, func(n *node) *float64 { return &n.Diverged }},
	{"holdfast_backup_last_success_timestamp_seconds", nil, 0, 0, func(n *node) *float64 { return &n.Backup }},
	{"holdfast_backup_last_failure_timestamp_seconds", nil, 0, 0, func(n *node) *float64 { return &n.BackupFailure }},
}

// loadMetrics queries nodeMetrics for all nodes in the background.
func (s *state) loadMetrics(r *page.Request) {
	queries := make([]*graph.Query, len(nodeMetrics))
	for i, m := range nodeMetrics {
		queries[i] = &graph.Query{Metric: m.metric, Where: m.where, Quantile: m.quantile, Seconds: cmp.Or(m.seconds, 15), By: "node", Points: 1, Limit: 1000}
	}

	r.Go("the metrics of the nodes", func(ctx context.Context) (err error) {
		s.metrics, err = graph.Load(ctx, r, queries...)
		return err
	})
}

// applyMetrics copies the results of loadMetrics into the fields of the nodes.
func (s *state) applyMetrics() {
	byName := make(map[string]*node)
	for _, n := range s.Nodes {
		byName[n.Name] = n
		for _, m := range nodeMetrics {
			*m.field(n) = math.NaN()
		}
	}

	for i, result := range s.metrics {
		for _, series := range result.Series {
			value := series.Latest
			if nodeMetrics[i].seconds > 0 {
				value = series.Values[0]
			}
			if n := byName[series.Name]; n != nil {
				*nodeMetrics[i].field(n) = value
			}
		}
	}
}

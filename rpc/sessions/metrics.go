package sessions

import (
	"context"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// collector collects the numbers of sessions in the shards that this node leads. Each shard has one leader, so the sum
// over all nodes is the number in the cluster.
type collector struct {
	node                   serve.Node
	active, created, ended *prometheus.Desc
}

func newCollector(n serve.Node) *collector {
	return &collector{
		node:    n,
		active:  prometheus.NewDesc("holdfast_sessions_active", "Created minus ended sessions in the shards that this node leads. The sum over all shards is the number of active sessions.", []string{"shard", "type"}, nil),
		created: prometheus.NewDesc("holdfast_sessions_created_total", "Created sessions in the shards that this node leads.", []string{"shard", "type"}, nil),
		ended:   prometheus.NewDesc("holdfast_sessions_ended_total", "Ended sessions in the shards that this node leads, by reason.", []string{"shard", "reason"}, nil),
	}
}

// countTimeout is the maximum time to wait for a shard.
const countTimeout = time.Second

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- c.active
	ch <- c.created
	ch <- c.ended
}

// Collect implements prometheus.Collector. Shards that do not answer in time are missing.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	t := c.node.Topology()
	if t == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), countTimeout)
	defer cancel()
	var asked sync.WaitGroup // concurrently, so that a shard that does not answer delays no other
	for i := range t.Shards {
		asked.Go(func() { c.collect(ctx, ch, t.Shards[i].ID) })
	}
	asked.Wait()
}

func (c *collector) collect(ctx context.Context, ch chan<- prometheus.Metric, id uint32) {
	replica, here := c.node.Replica(id)
	if !here || !replica.IsLeader() {
		return
	}
	r, _, err := replica.Query(ctx, []fsm.Call{call(sessions.OpCounts, &sessions.CountsRequest{})})
	var n sessions.Counts
	if err != nil || r[0].Err() != nil || n.Decode(r[0].Body) != nil {
		return
	}
	shard := strconv.Itoa(int(id))
	for k := sessions.Web; int(k) < len(kinds); k++ {
		ch <- prometheus.MustNewConstMetric(c.active, prometheus.GaugeValue, float64(int64(n.Active[k])), shard, kinds[k].name)
		ch <- prometheus.MustNewConstMetric(c.created, prometheus.CounterValue, float64(n.Created[k]), shard, kinds[k].name)
	}
	for reason, ended := range n.Ended {
		ch <- prometheus.MustNewConstMetric(c.ended, prometheus.CounterValue, float64(ended), shard, reason.String())
	}
}

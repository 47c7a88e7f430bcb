package sessions

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// collector exports the session counts of the shards that this node leads. Each shard has one leader, so the sum over all nodes is
// the cluster total.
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

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- c.active
	ch <- c.created
	ch <- c.ended
}

// Collect implements prometheus.Collector. It reads locally, because a linearizable read of an idle shard writes to its log.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	for id, replica := range leaderjob.LedShards(c.node) {
		c.collect(ch, id, replica)
	}
}

func (c *collector) collect(ch chan<- prometheus.Metric, id uint32, replica serve.Replica) {
	results, _, err := replica.ReadLocal([]fsm.Call{call(sessions.OpCounts, &sessions.CountsRequest{})})
	var n sessions.Counts
	if err != nil || results[0].Err() != nil || n.Decode(results[0].Body) != nil {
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

package notices

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/sessions"
	pb "github.com/holdfastdb/holdfast/rpc/pb/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// statusTimeout is the maximum time to wait for the status of a shard.
const statusTimeout = 2 * time.Second

// eachOutbox calls f, one call at a time, with the outbox of receivers[i] in each of the shards that answers.
func (s *service) eachOutbox(ctx context.Context, receivers []*pb.StoredReceiver, shards []uint32, f func(shard uint32, i int, o *pb.Outbox)) {
	if len(receivers) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	var mu sync.Mutex
	ask := func(shard uint32) {
		all := &pb.Outboxes{}
		if s.call(ctx, shard, sessions.OpOutboxes, &pb.None{}, all) != nil {
			return // a partial status is better than none
		}
		mu.Lock()
		defer mu.Unlock()
		for i, r := range receivers {
			if o := sessions.OutboxOf(all, r.Id); o != nil {
				f(shard, i, o)
			}
		}
	}
	var calls sync.WaitGroup
	for _, shard := range shards {
		calls.Go(func() { ask(shard) })
	}
	calls.Wait()
}

// ListReceivers implements the service.
func (s *service) ListReceivers(ctx context.Context, _ *pb.ListReceiversRequest) (*pb.ListReceiversResponse, error) {
	stored, shards := s.current().GetReceivers(), s.shards()
	list := make([]*pb.Receiver, len(stored))
	for i, r := range stored {
		list[i] = proto.CloneOf(r.Receiver)
		list[i].MissingShards = uint32(len(shards))
	}
	s.eachOutbox(ctx, stored, shards, func(_ uint32, i int, o *pb.Outbox) {
		r := list[i]
		r.MissingShards--
		r.Backlog += sessions.Backlog(o)
		r.Delivered += o.Delivered
		r.Dropped += o.Dropped
		if o.LastErrorAtMs > r.LastErrorAt.AsTime().UnixMilli() {
			r.LastError, r.LastErrorAt = o.LastError, serve.Timestamp(fsm.Time(o.LastErrorAtMs))
		}
	})
	return &pb.ListReceiversResponse{Receivers: list}, nil
}

// collector collects the metrics of the shards that this node leads.
type collector struct {
	s                 *service
	backlog, outcomes *prometheus.Desc
}

func newCollector(s *service) *collector {
	return &collector{
		s:        s,
		backlog:  prometheus.NewDesc("holdfast_logout_notices_backlog", "Logout notices that wait in the shards that this node leads.", []string{"shard", "receiver"}, nil),
		outcomes: prometheus.NewDesc("holdfast_logout_notices_total", "Delivered and dropped logout notices, and failed attempts, in the shards that this node leads.", []string{"shard", "receiver", "outcome"}, nil),
	}
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- c.backlog
	ch <- c.outcomes
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	stored := c.s.current().GetReceivers()
	led := slices.DeleteFunc(c.s.shards(), func(shard uint32) bool { return !c.s.leads(shard) })
	c.s.eachOutbox(context.Background(), stored, led, func(id uint32, i int, o *pb.Outbox) {
		shard, name := strconv.Itoa(int(id)), stored[i].Receiver.Name
		ch <- prometheus.MustNewConstMetric(c.backlog, prometheus.GaugeValue, float64(sessions.Backlog(o)), shard, name)
		for outcome, n := range map[string]uint64{"delivered": o.Delivered, "failed": o.Failures, "dropped": o.Dropped} {
			ch <- prometheus.MustNewConstMetric(c.outcomes, prometheus.CounterValue, float64(n), shard, name, outcome)
		}
	})
}

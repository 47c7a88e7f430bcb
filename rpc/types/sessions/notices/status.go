package notices

import (
	"context"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// statusTimeout is the maximum time to wait for the status of a shard.
const statusTimeout = 2 * time.Second

// readOutboxes returns the outboxes of each shard, or nil for a shard that does not respond in time.
func (s *service) readOutboxes(ctx context.Context) []*pb.Outboxes {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()

	shards := s.shards()
	byShard, _ := calls.Map(ctx, len(shards), shards, func(ctx context.Context, shard uint32) (*pb.Outboxes, error) {
		all, err := call[pb.Outboxes](ctx, s.Node, shard, sessions.OpOutboxes, &pb.None{})
		if err != nil {
			return nil, nil //nolint:nilerr // a partial status is better than none
		}
		return all, nil
	})
	return byShard
}

// ListReceivers implements the service.
func (s *service) ListReceivers(ctx context.Context, _ *pb.ListReceiversRequest) (*pb.ListReceiversResponse, error) {
	resp := &pb.ListReceiversResponse{}
	receivers := s.current().GetReceivers()
	if len(receivers) == 0 {
		return resp, nil
	}

	byShard := s.readOutboxes(ctx)
	statusOf := s.sender.Statuses(ctx)
	for _, stored := range receivers {
		r := proto.CloneOf(stored.Receiver)
		r.Delivery = statusOf(r.Name, r.Url)
		for _, all := range byShard {
			addOutbox(r, sessions.OutboxOf(all, stored.Id))
		}
		resp.Receivers = append(resp.Receivers, r)
	}
	return resp, nil
}

// addOutbox adds a receiver's outbox in one shard to its status. o is nil if the shard has not reported one.
func addOutbox(r *pb.Receiver, o *pb.Outbox) {
	if o == nil {
		r.MissingShards++
		return
	}

	r.Backlog += sessions.Backlog(o)
	r.Delivered += o.Delivered
	r.Dropped += o.Dropped
	if o.LastErrorAtMs > r.LastErrorAt.AsTime().UnixMilli() {
		r.LastError, r.LastErrorAt = o.LastError, serve.Timestamp(fsm.Time(o.LastErrorAtMs))
	}
}

// pausedWork implements serve.Service.PausedWork.
func (s *service) pausedWork(ctx context.Context) (held []serve.PausedWork, _ error) {
	list, err := s.ListReceivers(ctx, &pb.ListReceiversRequest{})
	for _, r := range list.GetReceivers() {
		held = append(held, serve.PausedWork{Kind: "logout receiver", Name: r.Name, Waiting: new(uint32(r.Backlog))})
	}
	return held, err
}

// collector collects the metrics of the shards that this node leads.
type collector struct {
	s                 *service
	backlog, outcomes *prometheus.Desc
}

func newCollector(s *service) *collector {
	return &collector{
		s:        s,
		backlog:  prometheus.NewDesc("holdfast_logout_notices_backlog", "Back-channel logouts that wait in the shards that this node leads.", []string{"shard", "receiver"}, nil),
		outcomes: prometheus.NewDesc("holdfast_logout_notices_total", "Delivered and dropped back-channel logouts, and failed attempts, in the shards that this node leads.", []string{"shard", "receiver", "outcome"}, nil),
	}
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- c.backlog
	ch <- c.outcomes
}

// Collect implements prometheus.Collector. It reads locally, because a linearizable read of an idle shard writes to its log.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	stored := c.s.current().GetReceivers()
	if len(stored) == 0 {
		return
	}

	for id, replica := range leaderjob.LedShards(c.s.Node) {
		all := &pb.Outboxes{}
		results, _, err := replica.ReadLocal([]fsm.Call{{Type: sessions.TypeID, Op: sessions.OpOutboxes}})
		if err != nil || results[0].Err() != nil || proto.Unmarshal(results[0].Body, all) != nil {
			continue // the replica is closing
		}

		for _, r := range stored {
			if o := sessions.OutboxOf(all, r.Id); o != nil {
				c.report(ch, strconv.Itoa(int(id)), r.Receiver.Name, o)
			}
		}
	}
}

func (c *collector) report(ch chan<- prometheus.Metric, shard, receiver string, o *pb.Outbox) {
	ch <- prometheus.MustNewConstMetric(c.backlog, prometheus.GaugeValue, float64(sessions.Backlog(o)), shard, receiver)
	for outcome, n := range map[string]uint64{"delivered": o.Delivered, "failed": o.Failures, "dropped": o.Dropped} {
		ch <- prometheus.MustNewConstMetric(c.outcomes, prometheus.CounterValue, float64(n), shard, receiver, outcome)
	}
}

package metrics

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

func checkMetric(name string) error {
	if problem := ingest.CheckName([]byte(name)); problem != "" {
		return serve.Invalidf("metric: %s", problem)
	}
	return nil
}

// databaseOf returns the database of a request, which must exist.
func (s *service) databaseOf(ctx context.Context, q *pb.MetricRequest) (database.Database, error) {
	d, err := s.Databases.FindExisting(ctx, q.Database)
	return d, cmp.Or(checkMetric(q.Metric), err)
}

func (s *service) deleteMetric(ctx context.Context, q *pb.MetricRequest) (*pb.DeletedMetricItem, error) {
	d, err := s.databaseOf(ctx, q)
	if err != nil {
		return nil, err
	}

	// A retry must not delete the samples that have arrived since.
	caller, err := serve.CallerOf(ctx, s.node, q)
	if err != nil {
		return nil, err
	}

	ref := &state.Ref{Partition: d.Partition(q.Metric)}
	shard, err := serve.ShardAt(s.node, pages.SlotOf(ref.Partition))
	if err != nil {
		return nil, err
	}

	out, err := caller.Propose(ctx, shard, serve.CallID{Number: 1}, store.Call(machine.OpDelete, ref))
	if err == nil {
		_, err = serve.Only(out)
	}
	return &pb.DeletedMetricItem{}, err
}

func (s *service) usage(ctx context.Context, q *pb.MetricDatabaseRequest) (*pb.MetricUsage, error) {
	d, err := s.Databases.FindExisting(ctx, q.Database)
	if err != nil {
		return nil, err
	}

	used, err := s.Store.UsedBytes(ctx, d)
	return &pb.MetricUsage{UsedBytes: used, QuotaBytes: s.Databases.QuotaOf(d.Name)}, err
}

func (s *service) deleteDatabase(ctx context.Context, q *pb.MetricDatabaseRequest) (*pb.DeletedMetricItem, error) {
	d, err := s.Databases.Find(ctx, q.Database)
	if err != nil {
		return nil, err
	}

	if err := s.Files.DeleteAll(ctx, q.Database); err != nil {
		return nil, err
	}
	if err := s.Databases.Delete(ctx, q.Database); err != nil {
		return nil, err
	}

	// After an error, the leaders delete the remaining metrics within hours.
	const atOnce = 32
	all, _ := s.Store.Names(ctx, d, store.Unmetered)
	var deletions errgroup.Group
	deletions.SetLimit(atOnce)

	for _, named := range all {
		deletions.Go(func() error {
			_, err := store.Do[state.Empty](ctx, s.Store, machine.OpDelete, &state.Ref{Partition: named.Partition})
			return err
		})
	}

	if err := deletions.Wait(); err != nil && serve.CodeOf(err) != fsm.NotFound {
		serve.Warnf(ctx, "no request finds its samples any more, but some stay on the disks for a few hours")
	}
	return &pb.DeletedMetricItem{}, nil
}

func (s *service) fold(ctx context.Context, q *pb.MetricRequest) (*pb.FoldedMetric, error) {
	d, err := s.databaseOf(ctx, q)
	if err != nil {
		return nil, err
	}

	var r *pb.FoldedMetric
	err = s.engine.WithSlot(ctx, d, 0, func(ctx context.Context, _ *query.Source) (err error) {
		r, err = s.leader.Fold(ctx, d, q.Metric)
		return err
	})
	if err != nil {
		return nil, err
	}
	return r, nil
}

func (s *service) putMetadata(ctx context.Context, q *pb.MetricMetadata) (*pb.MetricMetadata, error) {
	var c check.Fields
	c.Add(checkMetric(q.Metric))
	c.Add(serve.CheckLongText("help", q.Help, ingest.MaxHelp))
	c.Add(serve.CheckLongText("unit", q.Unit, ingest.MaxUnit))

	types := []string{"counter", "gauge", "histogram", "gaugehistogram", "summary", "info", "stateset", "unknown"}
	if q.Type == "" && q.Help+q.Unit != "" {
		q.Type = "unknown"
	}
	if q.Type != "" && !slices.Contains(types, q.Type) {
		c.Failf("type %.64q: use one of %s", q.Type, strings.Join(types, ", "))
	}
	if c.Err != nil {
		return nil, c.Err
	}

	d, err := s.Databases.Create(ctx, q.Database)
	if err != nil {
		return nil, err
	}
	return q, s.Writer.Override(ctx, d, q.Metric, &state.Metadata{Type: q.Type, Help: q.Help, Unit: q.Unit})
}

func (s *service) putRules(ctx context.Context, q *pb.MetricRuleFile) (*pb.MetricRuleFile, error) {
	file, err := s.Files.Put(ctx, q)
	if err == nil {
		s.Receivers.WarnIfUnheard(ctx, file)
	}
	return file, err
}

func hourOf(hour int32) *timestamppb.Timestamp {
	if hour == 0 {
		return nil
	}
	return timestamppb.New(time.UnixMilli(int64(hour) * machine.Hour))
}

func (s *service) listMetrics(ctx context.Context, q *pb.ListMetricsRequest) (*pb.MetricList, error) {
	size, err := serve.PageSize(q.PageSize)
	if err := cmp.Or(err, serve.CheckText("prefix", q.Prefix), serve.CheckText("page_token", q.PageToken)); err != nil {
		return nil, err
	}

	d, err := s.Databases.Find(ctx, q.Database)
	if err != nil {
		return nil, err
	}

	all, err := s.engine.Source(ctx, d).Names()
	r := &pb.MetricList{}
	bytes := 0
	for _, named := range all {
		name := named.Entry.GetName()
		m := named.Entry.GetMetadata()
		if name <= q.PageToken || !strings.HasPrefix(name, q.Prefix) {
			continue
		}

		if len(r.Metrics) == size || bytes >= serve.MaxPageBytes {
			r.NextPageToken = r.Metrics[len(r.Metrics)-1].Name
			break
		}

		one := &pb.MetricSummary{
			Name: name, Type: m.GetType(), Help: m.GetHelp(), Unit: m.GetUnit(), ActiveSeries: named.ActiveSeries,
			Class: s.Databases.ClassOf(d.Name, name).Name, FirstHour: hourOf(named.FirstHour), LastHour: hourOf(named.LastHour),
		}
		r.Metrics, bytes = append(r.Metrics, one), bytes+proto.Size(one)
	}

	return r, err
}

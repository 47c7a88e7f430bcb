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
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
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

// databaseOf validates the metric name and returns the request's database, or an error if that database does not exist.
func (s *service) databaseOf(ctx context.Context, req *pb.MetricRequest) (database.Database, error) {
	d, err := s.Databases.FindExisting(ctx, req.Database)
	return d, cmp.Or(checkMetric(req.Metric), err)
}

func (s *service) deleteMetric(ctx context.Context, req *pb.MetricRequest) (*pb.DeletedMetricItem, error) {
	d, err := s.databaseOf(ctx, req)
	if err != nil {
		return nil, err
	}

	ref := &state.Ref{Partition: d.Partition(req.Metric)}
	_, err = calls.DoOnce[state.Empty](ctx, s.node, serve.CallerOf(ctx, s.node), 1, pages.SlotOf(ref.Partition), store.Call(machine.OpDelete, ref))
	return &pb.DeletedMetricItem{}, err
}

func (s *service) usage(ctx context.Context, req *pb.MetricDatabaseRequest) (*pb.MetricUsage, error) {
	d, err := s.Databases.FindExisting(ctx, req.Database)
	if err != nil {
		return nil, err
	}

	used, err := s.Store.UsedBytes(ctx, d)
	return &pb.MetricUsage{UsedBytes: used, QuotaBytes: s.Databases.QuotaOf(d.Name)}, err
}

func (s *service) deleteDatabase(ctx context.Context, req *pb.DeleteMetricDatabaseRequest) (*pb.DeletedMetricItem, error) {
	// An unset variable in a script must not select the default database.
	if req.Database == "" {
		return nil, serve.Invalidf("database is required")
	}
	if _, err := database.Resolve(ctx, serve.Admin, req.Database); err != nil {
		return nil, err
	}

	d, err := s.Databases.Delete(ctx, req, s.Files.DeleteAll)
	if err != nil {
		return nil, err
	}

	// Delete the data on a best-effort basis. If this fails, the leader job deletes the remaining metrics within hours.
	const concurrency = 32
	all, _ := s.Store.MetricNames(ctx, d, store.Unmetered)
	var deletions errgroup.Group
	deletions.SetLimit(concurrency)

	for _, named := range all {
		deletions.Go(func() error {
			_, err := store.Do[state.Empty](ctx, s.Store, machine.OpDelete, &state.Ref{Partition: named.Partition})
			return err
		})
	}

	if err := deletions.Wait(); err != nil && serve.CodeOf(err) != fsm.NotFound {
		serve.Warnf(ctx, "the database is deleted, but some of its samples will stay on disk for a few hours")
	}
	return &pb.DeletedMetricItem{}, nil
}

func (s *service) compact(ctx context.Context, req *pb.MetricRequest) (*pb.FoldedMetric, error) {
	d, err := s.databaseOf(ctx, req)
	if err != nil {
		return nil, err
	}

	var resp *pb.FoldedMetric
	err = s.engine.WithSlot(ctx, d, 0, func(ctx context.Context, _ *query.Source) (err error) {
		resp, err = s.leader.Compact(ctx, d, req.Metric)
		return err
	})
	if err != nil {
		return nil, err
	}
	return resp, nil
}

func (s *service) putMetadata(ctx context.Context, req *pb.MetricMetadata) (*pb.MetricMetadata, error) {
	var c check.Fields
	c.Add(checkMetric(req.Metric))
	c.Add(serve.CheckLongText("help", req.Help, ingest.MaxHelp))
	c.Add(serve.CheckLongText("unit", req.Unit, ingest.MaxUnit))

	types := []string{"counter", "gauge", "histogram", "gaugehistogram", "summary", "info", "stateset", "unknown"}
	if req.Type == "" && req.Help+req.Unit != "" {
		req.Type = "unknown"
	}
	if req.Type != "" && !slices.Contains(types, req.Type) {
		c.Failf("type %.64q: use one of %s", req.Type, strings.Join(types, ", "))
	}
	if c.Err != nil {
		return nil, c.Err
	}

	d, err := s.Databases.GetOrCreate(ctx, req.Database)
	if err != nil {
		return nil, err
	}
	return req, s.Writer.OverrideMetadata(ctx, d, req.Metric, &state.Metadata{Type: req.Type, Help: req.Help, Unit: req.Unit})
}

func (s *service) putRules(ctx context.Context, req *pb.MetricRuleFile) (*pb.MetricRuleFile, error) {
	file, err := s.Files.Put(ctx, req)
	if err == nil {
		s.Receivers.WarnIfNoReceiver(ctx, file)
	}
	return file, err
}

// hourOf converts hours since the Unix epoch to a timestamp. It returns nil for 0, which means unset.
func hourOf(hour int32) *timestamppb.Timestamp {
	if hour == 0 {
		return nil
	}
	return timestamppb.New(time.UnixMilli(int64(hour) * machine.Hour))
}

func (s *service) listMetrics(ctx context.Context, req *pb.ListMetricsRequest) (*pb.MetricList, error) {
	size, err := serve.PageSize(req.PageSize)
	if err := cmp.Or(err, serve.CheckText("prefix", req.Prefix), serve.CheckText("page_token", req.PageToken)); err != nil {
		return nil, err
	}

	d, err := s.Databases.Find(ctx, req.Database)
	if err != nil {
		return nil, err
	}

	all, err := s.engine.Source(ctx, d).Names()
	resp := &pb.MetricList{}
	bytes := 0
	for _, named := range all {
		name := named.Entry.GetName()
		m := named.Entry.GetMetadata()
		if name <= req.PageToken || !strings.HasPrefix(name, req.Prefix) {
			continue
		}

		if len(resp.Metrics) == size || bytes >= serve.MaxPageBytes {
			resp.NextPageToken = resp.Metrics[len(resp.Metrics)-1].Name
			break
		}

		one := &pb.MetricSummary{
			Name: name, Type: m.GetType(), Help: m.GetHelp(), Unit: m.GetUnit(), ActiveSeries: named.ActiveSeries,
			Class: s.Databases.ClassOf(d.Name, name).Name, FirstHour: hourOf(named.FirstHour), LastHour: hourOf(named.LastHour),
		}
		resp.Metrics, bytes = append(resp.Metrics, one), bytes+proto.Size(one)
	}

	return resp, err
}

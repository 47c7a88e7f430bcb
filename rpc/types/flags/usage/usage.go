// Package usage records how often the variants of flags are served, and finds the flags that can be deleted.
package usage

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/tally"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	defaultDays = 30
	// leaveTimeout is how long the final flush of counts may delay the shutdown of a node.
	leaveTimeout = time.Second
)

// Service implements holdfast.flags.v1.FlagUsage, and periodically flushes this node's evaluation counts to the shards.
type Service struct {
	node    serve.Node
	flags   *store.Store
	counter *tally.Counter

	byNode, bySDK prometheus.Counter // evaluations
}

// Open starts the service, which runs until env.Table is closed.
func Open(env serve.Env, flags *store.Store) *Service {
	s := &Service{node: env.Node, flags: flags, counter: tally.New()}
	evaluations := env.NewCounterVec("holdfast_flag_evaluations_total",
		"Evaluations of flags that this node made, or that SDKs reported to it.", "source")
	s.byNode = evaluations.WithLabelValues("node")
	s.bySDK = evaluations.WithLabelValues("sdk")

	env.Go(func(ctx context.Context) {
		for sleep.For(ctx, tally.Interval) == nil {
			s.flush(ctx, tally.Interval)
		}
	})
	return s
}

// Ops returns the operations.
func (s *Service) Ops() []serve.Op {
	return []serve.Op{
		store.On[pb.UsageReport](serve.Direct("ReportUsage", state.OpReport, serve.Read, serve.Traffic, s.prepare)),
		store.On[pb.UsageRequest](serve.Handled("GetUsage", 0, serve.Read, serve.Traffic, s.getUsage)),
		store.On[pb.ListStaleRequest](serve.Handled("ListStale", 0, serve.Read, serve.Traffic, s.listStale)),
	}
}

// Count records that this node served a variant of a flag. The flag must exist.
func (s *Service) Count(id store.ID, key, variant string) {
	s.counter.Add(id.Project, id.Env, key, variant, 1)
	s.byNode.Inc()
}

// Leave flushes the buffered evaluation counts before the node shuts down.
func (s *Service) Leave(ctx context.Context) { s.flush(ctx, leaveTimeout) }

// flush sends the buffered counts to their shards. A failed report is kept for the next flush only if it definitely had no
// effect, so that no evaluation is counted twice.
func (s *Service) flush(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	s.counter.Flush(func(req *pb.UsageReport) (keep bool) {
		if ctx.Err() != nil {
			return true
		}
		_, err := serve.ExecuteDirect[pb.Acknowledged](ctx, s.node, state.TypeID, state.OpReport, req)
		return err != nil && fsm.IsSafeToRetry(err)
	})
}

// prepare validates a report and removes the flags and variants that do not exist. Reporting requires only the read role, so
// a client must not be able to create arbitrary rows or to evict the counts of real variants.
func (s *Service) prepare(req *pb.UsageReport) error {
	_, set, err := s.flags.Lookup(req.Project, req.Env)
	if err != nil {
		return err
	}
	if len(req.Served) > pb.MaxServed {
		return serve.Invalidf("the report has %d counts, the maximum is %d: split it", len(req.Served), pb.MaxServed)
	}

	req.Served = slices.DeleteFunc(req.Served, func(c *pb.Served) bool {
		flag := set.Get(eval.Name{Kind: eval.Flag, Key: c.GetKey()})
		return c.GetCount() == 0 || flag == nil || (c.Variant != "" && !slices.Contains(flag.Variants(), c.Variant))
	})

	for _, c := range req.Served {
		s.bySDK.Add(float64(c.Count))
	}
	return nil
}

// checkDays validates the requested number of days. 0 means defaultDays.
func checkDays(requested uint32) (int64, error) {
	if requested > state.RetentionDays {
		return 0, serve.Invalidf("days is %d, but usage is kept for %d days", requested, state.RetentionDays)
	}
	return int64(cmp.Or(requested, defaultDays)), nil
}

func (s *Service) getUsage(ctx context.Context, req *pb.UsageRequest) (*pb.Usage, error) {
	days, err := checkDays(req.Days)
	if err != nil {
		return nil, err
	}

	id, _, err := s.flags.Lookup(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	if _, err := s.flags.Item(id, eval.Name{Kind: eval.Flag, Key: req.Key}); err != nil {
		return nil, err
	}

	rows, err := serve.ExecuteDirect[pb.UsageRows](ctx, s.node, state.TypeID, state.OpUsage, &pb.UsageQuery{Project: id.Project, Env: id.Env, Keys: []string{req.Key}})
	if err != nil {
		return nil, err
	}

	resp := &pb.Usage{}
	for _, v := range rows.Rows[0].Variants {
		u := &pb.VariantUsage{Variant: v.Variant, LastReportedAt: serve.Timestamp(fsm.Time(v.LastMs))}
		for i, day := range v.Days {
			if int64(day) > rows.NowMs/state.Day-days {
				date := time.UnixMilli(int64(day) * state.Day).UTC().Format(time.DateOnly)
				u.Days = append(u.Days, &pb.DayUsage{Date: date, Count: float64(v.Counts[i])})
				u.Count += float64(v.Counts[i])
			}
		}

		if u.Count > 0 {
			resp.Variants = append(resp.Variants, u)
		}
	}

	slices.SortFunc(resp.Variants, func(a, b *pb.VariantUsage) int { return cmp.Compare(a.Variant, b.Variant) })
	return resp, nil
}

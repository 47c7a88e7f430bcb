// Package query runs analytics queries over a project's events, on the node that received the request. It scans the partitions one
// at a time, reads only the columns that it needs, and keeps a few bytes for each relevant event.
package query

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/serve/querylimit"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// Per-query limits.
const (
	maxEvents    = 50_000_000
	queryTimeout = time.Minute
	maxRows      = 20_000
)

const exportHint = "narrow it with from and to, or run it with DuckDB on the files of holdfast activity export"

var (
	errTooSlow = serve.Invalidf("the query takes more than a minute: %s", exportHint)
	errTooLong = serve.Invalidf("the result would have more than %d rows or 2 MiB: use filters, fewer groups or a longer interval, or %s", maxRows, exportHint)
)

// Engine runs queries. It is safe for concurrent use.
type Engine struct {
	node  serve.Node
	store *store.Store
	// memory is the memory limit of one query, in bytes.
	memory  int
	limiter *querylimit.Limiter
}

// New returns an Engine.
func New(env serve.Env, s *store.Store) *Engine {
	const minMemory, defaultMemory = 128 << 20, 1 << 30
	const concurrency, maxWaiting = 2, 128
	slots := querylimit.New(querylimit.Config{Noun: "activity queries", MaxConcurrent: concurrency, MaxPending: maxWaiting, Draining: env.Draining})
	return &Engine{node: env.Node, store: s, memory: max(cmp.Or(env.Memory, defaultMemory)/4, minMemory), limiter: slots}
}

// Cap returns the cap on running and queued queries.
func (e *Engine) Cap() serve.Cap { return e.limiter.Cap("activity_questions") }

// HealthIssues implements serve.Service.HealthIssues.
func (e *Engine) HealthIssues() []serve.HealthIssue { return e.limiter.HealthIssues() }

// consumer receives the events of a scan.
type consumer interface {
	// add is called for each event in the time range, in any order, and must not retain e. matches reports whether the event passes
	// the query's filters. Events that do not match matter only for finding session boundaries.
	add(e *event.Event, matches bool)
	// endPartition is called after each partition. At that point, all events of the partition's devices have been added.
	endPartition()
	// size returns the consumer's approximate memory usage in bytes, or an error if the result has grown too large.
	size() (int, error)
}

// analysis computes the result of one kind of query.
type analysis interface {
	consumer
	// result fills in the response into. It may take a long time, and stops when ctx is done.
	result(ctx context.Context, into *pb.ActivityAnswer) error
}

// kind describes a kind of query.
type kind struct {
	// fields are the request fields that this kind accepts in addition to the common ones.
	fields []protoreflect.Name
	plan   func(*planner, *pb.ActivityQuestion) analysis
}

func kinds() map[string]kind {
	return map[string]kind{
		pb.Trend:      {[]protoreflect.Name{"event", "interval", "zone", "group_by", "sum"}, planTrend},
		pb.Funnel:     {[]protoreflect.Name{"steps", "window_seconds", "group_by"}, planFunnel},
		pb.Paths:      {[]protoreflect.Name{"start", "depth"}, planPaths},
		pb.Experiment: {[]protoreflect.Name{"experiment_id", "control", "goal", "confidence", "weights"}, planExperiment},
		pb.Schema:     {[]protoreflect.Name{"event"}, planSchema},
	}
}

// planner validates a query and determines which columns it needs.
type planner struct {
	check.Fields
	columns event.Columns
	people  *people
	// mentionsBots is true if the query filters or groups on the bot column.
	mentionsBots bool
}

// Range is a range of event times (corrected for clock skew), in Unix milliseconds. It includes From and excludes To.
type Range struct{ From, To int64 }

// RangeOf validates the from and to fields of a request and converts them to a Range. A nil field leaves that end unbounded.
func RangeOf(c *check.Fields, from, to *timestamppb.Timestamp) Range {
	r := Range{math.MinInt64, math.MaxInt64}
	if from != nil && c.TimeCeil("from", from) > 1 { // TimeCeil clamps early times to 1, which would exclude events at time 0
		r.From = c.TimeCeil("from", from)
	}
	if to != nil {
		r.To = c.TimeCeil("to", to)
	}
	if r.From >= r.To {
		c.Failf("from must be before to")
	}
	return r
}

// Overlaps reports whether the range overlaps the closed interval [first, last].
func (r Range) Overlaps(first, last int64) bool { return last >= r.From && first < r.To }

// Query implements the Query RPC.
func (e *Engine) Query(ctx context.Context, p *project.Project, req *pb.ActivityQuestion) (*pb.ActivityAnswer, error) {
	k, known := kinds()[req.Kind]
	if !known {
		return nil, serve.Invalidf("kind %.64q: use trend, funnel, paths, experiment or schema", req.Kind)
	}

	plan := &planner{columns: event.IDColumns | event.Time | event.Bot, people: newPeople()}
	plan.rejectOtherFields(req, k)
	s := &scan{Engine: e, project: p, people: plan.people, includesBots: req.IncludeBots}
	s.Range, s.filter = RangeOf(&plan.Fields, req.From, req.To), plan.condition("", req.Filters)
	chosen := k.plan(plan, req)

	if plan.Err != nil {
		return nil, plan.Err
	}
	if plan.mentionsBots && !req.IncludeBots {
		serve.Warnf(ctx, "the events of bots are left out: set include_bots to count them")
	}

	s.columns = plan.columns
	s.consumer = chosen

	resp := &pb.ActivityAnswer{Kind: req.Kind}
	err := e.limiter.Run(ctx, queryTimeout, errTooSlow, func(ctx context.Context) error {
		if err := s.run(ctx); err != nil {
			return err
		}
		return chosen.result(ctx, resp)
	})
	if err != nil {
		return nil, err
	}

	return resp, nil
}

func (p *planner) rejectOtherFields(req *pb.ActivityQuestion, k kind) {
	allowed := append([]protoreflect.Name{"project", "kind", "from", "to", "filters", "include_bots"}, k.fields...)
	req.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		if !slices.Contains(allowed, f.Name()) {
			p.Failf("%s has no effect on a query of the kind %s: leave it out", f.Name(), req.Kind)
		}
		return true
	})
}

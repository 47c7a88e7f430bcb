// Package query answers questions about the events of a project, on the node that was asked. It reads one partition after the
// other, only the needed columns of their files, and keeps a few bytes for each event that counts.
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

// The limits of one question.
const (
	maxEvents = 50_000_000
	maxTime   = time.Minute
	maxRows   = 20_000
)

const useExport = "narrow it with from and to, or run it with DuckDB on the files of holdfast activity export"

var (
	errTooSlow = serve.Invalidf("the query takes more than a minute: %s", useExport)
	errTooLong = serve.Invalidf("the result would have more than %d rows or 2 MiB: use filters, fewer groups or a longer interval, or %s", maxRows, useExport)
)

// Engine is safe for concurrent use.
type Engine struct {
	store *store.Store
	// memory is what one question may use, in bytes.
	memory int
	turns  *querylimit.Limiter
}

// New returns an Asker.
func New(env serve.Env, s *store.Store) *Engine {
	const least, inTests = 128 << 20, 1 << 30
	const atOnce, maxWaiting = 2, 128
	slots := querylimit.New(querylimit.Config{Work: "activity queries", Slots: atOnce, MaxPending: maxWaiting, Draining: env.Draining})
	return &Engine{store: s, memory: max(cmp.Or(env.Memory, inTests)/4, least), turns: slots}
}

// Cap returns the cap on the questions that run or wait.
func (a *Engine) Cap() serve.Cap { return a.turns.Cap("activity_questions") }

// HealthIssues implements serve.Service.HealthIssues.
func (a *Engine) HealthIssues() []serve.HealthIssue { return a.turns.HealthIssues() }

// consumer gets the events of a scan.
type consumer interface {
	// add gets each event in the range, in any order, and must not keep it. matches reports whether it passes the filters of the
	// question. Other events only matter for sessions.
	add(e *event.Event, matches bool)
	// endPartition follows the events of each partition, and so all events of its devices.
	endPartition()
	// size returns about how many bytes it holds, or an error if the answer has become too long.
	size() (int, error)
}

// analysis computes the answer to one kind of question.
type analysis interface {
	consumer
	// answer may take long, and ends with ctx.
	answer(ctx context.Context, into *pb.ActivityAnswer) error
}

// kind describes a kind of question.
type kind struct {
	// fields are the ones that it has besides the common ones.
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

// planner checks a question, and finds the columns that it needs.
type planner struct {
	check.Fields
	columns event.Columns
	people  *people
	// mentionsBots is true if the question has a condition or groups on the column bot.
	mentionsBots bool
}

// Range is a range of corrected times in milliseconds. It includes From and excludes To.
type Range struct{ From, To int64 }

// RangeOf converts a range, of which either end may be nil.
func RangeOf(c *check.Fields, from, to *timestamppb.Timestamp) Range {
	r := Range{math.MinInt64, math.MaxInt64}
	if from != nil && c.TimeUp("from", from) > 1 { // earlier times become 1, but events can have 0
		r.From = c.TimeUp("from", from)
	}
	if to != nil {
		r.To = c.TimeUp("to", to)
	}
	if r.From >= r.To {
		c.Failf("from must be before to")
	}
	return r
}

// Overlaps reports whether the range has any time from first to last.
func (r Range) Overlaps(first, last int64) bool { return last >= r.From && first < r.To }

// Query implements the method of the service.
func (a *Engine) Query(ctx context.Context, p *project.Project, q *pb.ActivityQuestion) (*pb.ActivityAnswer, error) {
	k, known := kinds()[q.Kind]
	if !known {
		return nil, serve.Invalidf("kind %.64q: use trend, funnel, paths, experiment or schema", q.Kind)
	}

	plan := &planner{columns: event.IDs | event.Time | event.Bot, people: newPeople()}
	plan.refuseOtherFields(q, k)
	s := &scan{Engine: a, project: p, people: plan.people, includesBots: q.IncludeBots}
	s.Range, s.filter = RangeOf(&plan.Fields, q.From, q.To), plan.condition("", q.Filters)
	chosen := k.plan(plan, q)

	if plan.Err != nil {
		return nil, plan.Err
	}
	if plan.mentionsBots && !q.IncludeBots {
		serve.Warnf(ctx, "the events of bots are left out: set include_bots to count them")
	}

	s.columns = plan.columns
	s.consumer = chosen

	answer := &pb.ActivityAnswer{Kind: q.Kind}
	err := a.turns.Run(ctx, maxTime, errTooSlow, func(ctx context.Context) error {
		if err := s.run(ctx); err != nil {
			return err
		}
		return chosen.answer(ctx, answer)
	})
	if err != nil {
		return nil, err
	}

	return answer, nil
}

func (p *planner) refuseOtherFields(q *pb.ActivityQuestion, k kind) {
	allowed := append([]protoreflect.Name{"project", "kind", "from", "to", "filters", "include_bots"}, k.fields...)
	q.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		if !slices.Contains(allowed, f.Name()) {
			p.Failf("%s has no effect on a query of the kind %s: leave it out", f.Name(), q.Kind)
		}
		return true
	})
}

// Package query evaluates PromQL with the Prometheus engine, on the node that received the request.
//
// The engine limits only the number of samples in memory, and some of its loops cannot be interrupted. This package therefore adds
// its own limits: it estimates the cost of an expression before execution (inspect.go), and meters memory and checks for cancellation
// during execution (hooks.go).
package query

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/querylimit"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// The limits of one query.
const (
	// MaxDuration is the longest a query may run. It must be shorter than the grace period during which pages of samples remain
	// readable after compaction.
	MaxDuration = time.Minute
	maxSteps    = 11_000
	// MaxLength is the size limit of an expression, in bytes.
	MaxLength = 16 << 10
)

// bytesPerSample converts a query's memory limit into the engine's sample limit.
const bytesPerSample = 64

// subqueryStep is the default step of a subquery.
const subqueryStep = time.Minute

// ErrTimeout means that a query has taken too long.
var ErrTimeout = serve.Errorf(serve.Unavailable, "the query has taken too long: ask for fewer series, a shorter range or a longer step")

// ExecutionError is the error of a valid query that cannot be executed, for example because it needs too much memory. Its kind is
// serve.Invalid.
type ExecutionError struct{ error }

// Unwrap returns the underlying error.
func (e ExecutionError) Unwrap() error { return e.error }

func executionf(format string, args ...any) error {
	return ExecutionError{serve.Invalidf(format, args...)}
}

// Engine runs PromQL queries within concurrency, time and memory limits. It is safe for concurrent use.
type Engine struct {
	// Limiter limits the number of concurrent queries.
	Limiter *querylimit.Limiter

	engine    *promql.Engine
	databases *database.Set
	store     *store.Store
	// memory is the memory limit of one query, in bytes.
	memory int
}

// New returns an Engine that runs up to concurrency queries at a time. work is the phrase, such as "PromQL queries", that health issues
// use for these queries.
func New(env serve.Env, databases *database.Set, s *store.Store, work string, concurrency int) *Engine {
	const maxWaiting, minMemory = 512, 256 << 20
	memory := max(store.MemoryOf(env), minMemory) / 4
	return &Engine{
		Limiter:   querylimit.New(querylimit.Config{Noun: work, MaxConcurrent: concurrency, MaxPending: maxWaiting, Draining: env.Draining}),
		engine:    newEngine(memory / bytesPerSample),
		databases: databases,
		store:     s,
		memory:    memory,
	}
}

func newEngine(maxSamples int) *promql.Engine {
	return promql.NewEngine(promql.EngineOpts{
		MaxSamples: maxSamples, Timeout: 2 * MaxDuration, LookbackDelta: machine.Lookback * time.Millisecond,
		NoStepSubqueryIntervalFn: func(int64) int64 { return subqueryStep.Milliseconds() },
		EnableAtModifier:         true, EnableNegativeOffset: true, Parser: Parser(),
	})
}

// Request is a query.
type Request struct {
	Database database.Database
	Expr     string
	// Start and Step are 0 for an instant query at End.
	Start, End time.Time
	Step       time.Duration
	// Resolution is the coarsest resolution that the client accepts. If Lookback or Timeout is 0, a default applies.
	Resolution, Lookback, Timeout time.Duration
	// RawOnly restricts the query to raw samples, even for time ranges that only rollups still cover.
	RawOnly bool
}

// Result is the result of a query.
type Result struct {
	Value           parser.Value
	Warnings, Infos []string
}

// WithSlot acquires a concurrency slot and calls f with a Source for the database. A timeout of 0 means MaxDuration. After an error, f
// may still be running; see querylimit.Limiter.Run.
func (e *Engine) WithSlot(ctx context.Context, d database.Database, timeout time.Duration, f func(context.Context, *Source) error) error {
	return e.Limiter.Run(ctx, min(cmp.Or(timeout, MaxDuration), MaxDuration), ErrTimeout, func(ctx context.Context) error {
		return f(ctx, e.Source(ctx, d))
	})
}

// Run executes a query. The query sees every sample that was acknowledged before the call.
func (e *Engine) Run(ctx context.Context, req Request) (Result, error) {
	if err := req.check(); err != nil {
		return Result{}, err
	}

	var r Result
	err := e.WithSlot(ctx, req.Database, req.Timeout, func(ctx context.Context, source *Source) error {
		source.resolution = req.Resolution.Milliseconds()
		source.onlyRaw = req.RawOnly
		source.lookback = cmp.Or(req.Lookback.Milliseconds(), machine.Lookback)
		query, err := e.prepare(ctx, source, req)
		if err != nil {
			return err
		}
		source.instrument(query.Statement().(*parser.EvalStmt).Expr)

		// Do not close the query: Close returns the result's buffers to a shared pool, and the caller still needs them.
		execResult := query.Exec(ctx)
		if execResult.Err != nil {
			return cmp.Or(source.failure(), explain(execResult.Err))
		}
		const maxNotes = 10
		r.Value = execResult.Value
		r.Warnings, r.Infos = execResult.Warnings.AsStrings(req.Expr, maxNotes, maxNotes)
		return source.Meter(sizeOf(r.Value))
	})
	if err != nil {
		return Result{}, err
	}
	return r, nil
}

func (req *Request) check() error {
	switch {
	case len(req.Expr) > MaxLength:
		return serve.Invalidf("the query has more than 16 KiB")
	case req.Start.IsZero():
		return nil
	case req.End.Before(req.Start):
		return serve.Invalidf("end must not be before start")
	case req.Step < time.Millisecond:
		return serve.Invalidf("step must be at least a millisecond")
	case (req.End.UnixMilli()-req.Start.UnixMilli())/req.Step.Milliseconds() > maxSteps:
		return serve.Invalidf("the range has more than 11,000 steps: use a longer step")
	}
	return nil
}

// prepare parses the query, stores its estimated cost in source, and lowers the sample limit for expensive expressions.
func (e *Engine) prepare(ctx context.Context, source *Source, req Request) (promql.Query, error) {
	const maxNumberLen, seriesCost = 320, 2 << 10 // bytes
	query, err := req.prepareIn(ctx, e.engine, source)
	if err != nil {
		return nil, err
	}

	statement := query.Statement().(*parser.EvalStmt)
	literalLabelBytes := len(req.Expr) + maxNumberLen
	if source.cost, err = inspect(statement, literalLabelBytes); err != nil {
		return nil, err
	}

	defaultMaxSamples := float64(e.memory / bytesPerSample)
	maxSamples := defaultMaxSamples * sampleLimitFraction(statement.Expr)
	if source.cost.countValuesSteps > 0 { // with count_values, each sample can become a series
		seriesSize := seriesCost + float64(literalLabelBytes) + source.cost.generated.of(literalLabelBytes)
		matching := max(source.cost.regexpWork.of(maxNumberLen), 1)
		maxSamples = min(maxSamples, float64(e.memory)/seriesSize, maxRegexpWork/matching)
	}
	if maxSamples == defaultMaxSamples {
		return query, nil
	}

	// The sample limit is an engine option rather than a query option, so a lower limit needs its own engine.
	return req.prepareIn(ctx, newEngine(int(maxSamples)), source)
}

func (req *Request) prepareIn(ctx context.Context, engine *promql.Engine, source *Source) (query promql.Query, err error) {
	options := promql.NewPrometheusQueryOpts(false, req.Lookback, nil)
	if req.Start.IsZero() {
		query, err = engine.NewInstantQuery(ctx, source, options, req.Expr, req.End)
	} else {
		query, err = engine.NewRangeQuery(ctx, source, options, req.Expr, req.Start, req.End, req.Step)
	}

	if err != nil {
		return nil, serve.Invalidf("%.1000v", err)
	}
	return query, nil
}

// explain converts an engine error to an ExecutionError.
func explain(err error) error {
	if _, ok := errors.AsType[promql.ErrTooManySamples](err); ok {
		return executionf("the query would hold too many samples: ask for fewer series or a longer step, or raise --memory")
	}
	return executionf("%.1000v", err)
}

// sizeOf estimates the memory of a result in bytes.
func sizeOf(v parser.Value) (size int) {
	const pointSize, seriesSize = 16, 64
	switch v := v.(type) {
	case promql.Matrix:
		for _, s := range v {
			size += seriesSize + int(s.Metric.ByteSize()) + pointSize*cap(s.Floats)
			for _, p := range s.Histograms {
				size += p.H.Size()
			}
		}
	case promql.Vector:
		for _, s := range v {
			size += seriesSize + int(s.Metric.ByteSize())
		}
	}

	return size
}

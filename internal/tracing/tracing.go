// Package tracing records the OpenTelemetry spans of a node. docs/operations/tracing.md lists them.
//
// A frame or log entry batches many requests, so a context carries a list of parent spans ([ParentSpans]) instead of one current
// span. Each step of the work is recorded once under each parent.
//
// Spans contain only fixed names and numbers. In particular, they omit error messages, which may quote user data.
package tracing

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"
)

// MaxParentSpans limits the number of ParentSpans in a context and the number of span links of a Raft log entry.
const MaxParentSpans = 128

const (
	keyShard    = attribute.Key("holdfast.shard")
	keyProtocol = attribute.Key("holdfast.protocol")
	keyCode     = attribute.Key("holdfast.code")
	keyIndex    = attribute.Key("holdfast.entry.index")
	keyCommands = attribute.Key("holdfast.entry.commands")
)

// Tracer records spans. A nil Tracer records nothing.
type Tracer struct{ requests, steps trace.Tracer }

// New returns a tracer. The sampler of the requests provider decides which requests are traced. The steps provider records
// their child spans, and must sample everything.
func New(requests, steps trace.TracerProvider) *Tracer {
	const scope = "github.com/holdfastdb/holdfast/internal/tracing"
	return &Tracer{requests.Tracer(scope), steps.Tracer(scope)}
}

// ParentSpans holds the parent spans of a piece of work: one for each sampled request that the work serves.
type ParentSpans []trace.SpanContext

type parentSpansKey struct{}

// Context returns a context that carries c as its parent spans. If c is empty, it returns ctx.
func (c ParentSpans) Context(ctx context.Context) context.Context {
	if len(c) == 0 {
		return ctx
	}
	return context.WithValue(ctx, parentSpansKey{}, c[:min(len(c), MaxParentSpans)])
}

// ParentSpans returns the parent spans of a context. They must not be changed.
func (t *Tracer) ParentSpans(ctx context.Context) ParentSpans {
	if t == nil {
		return nil
	}
	c, _ := ctx.Value(parentSpansKey{}).(ParentSpans)
	return c
}

// Step is one stage of request processing, recorded as one span under each parent span. It is nil if there are no parent spans.
type Step []trace.Span

// StartStep starts a span with the given name and shard under each of the ParentSpans in ctx.
func (t *Tracer) StartStep(ctx context.Context, name string, shard uint32) Step {
	var s Step
	for _, caller := range t.ParentSpans(ctx) {
		_, span := t.steps.Start(contextWithParent(caller), name, trace.WithAttributes(keyShard.Int64(int64(shard))))
		s = append(s, span)
	}
	return s
}

func contextWithParent(parent trace.SpanContext) context.Context {
	return trace.ContextWithSpanContext(context.Background(), parent)
}

// Context returns a context in which newly started steps become children of s.
func (s Step) Context(ctx context.Context) context.Context {
	var c ParentSpans
	for _, span := range s {
		c = append(c, span.SpanContext())
	}
	return c.Context(ctx)
}

// End ends the step's spans, and marks them as failed if err is not nil. The error's text is not recorded.
func (s Step) End(err error) {
	for _, span := range s {
		endSpan(span, err != nil)
	}
}

func endSpan(span trace.Span, failed bool) {
	if failed {
		span.SetStatus(codes.Error, "")
	}
	span.End()
}

// Entry describes a Raft log entry, as seen by the leader that proposed it. If the entry was not applied, Index, Committed and Applied
// are zero.
type Entry struct {
	Shard                        uint32
	Index                        uint64
	Commands                     int
	Proposed, Committed, Applied time.Time
}

// RecordEntry records a log entry as a trace of its own. The entry and the spans that wait for it link to each other.
func (t *Tracer) RecordEntry(e Entry, waiting Step) {
	if len(waiting) == 0 {
		return
	}

	links := make([]trace.Link, min(len(waiting), MaxParentSpans))
	for i := range links {
		links[i].SpanContext = waiting[i].SpanContext()
	}

	ctx, entry := t.steps.Start(context.Background(), "entry", trace.WithTimestamp(e.Proposed), trace.WithLinks(links...),
		trace.WithAttributes(keyShard.Int64(int64(e.Shard)), keyCommands.Int(e.Commands)))
	for _, span := range waiting {
		span.AddLink(trace.Link{SpanContext: entry.SpanContext()})
	}

	if e.Index != 0 {
		entry.SetAttributes(keyIndex.Int64(int64(e.Index)))
		_, replicate := t.steps.Start(ctx, "replicate", trace.WithTimestamp(e.Proposed))
		replicate.End(trace.WithTimestamp(e.Committed))
		_, apply := t.steps.Start(ctx, "apply", trace.WithTimestamp(e.Committed))
		apply.End(trace.WithTimestamp(e.Applied))
	}

	endSpan(entry, e.Index == 0)
}

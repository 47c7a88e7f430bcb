package tracing

import (
	"slices"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/codes"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

func newTracer() (*Tracer, *tracetest.SpanRecorder) {
	spans := tracetest.NewSpanRecorder()
	provider := sdk.NewTracerProvider(sdk.WithSpanProcessor(spans), sdk.WithSampler(sdk.AlwaysSample()))
	return New(provider, provider), spans
}

func callers(n byte) (c ParentSpans) {
	for i := range n {
		c = append(c, trace.NewSpanContext(trace.SpanContextConfig{
			TraceID: trace.TraceID{1, i}, SpanID: trace.SpanID{2, i}, TraceFlags: trace.FlagsSampled, Remote: true,
		}))
	}
	return c
}

func TestUntracedWorkDoesNotAllocate(t *testing.T) {
	on, _ := newTracer()
	for _, tracer := range []*Tracer{nil, on} {
		if got := testing.AllocsPerRun(100, func() {
			ctx := tracer.Begin(tracer.Extract(t.Context()), "x")
			step := tracer.StartStep(ctx, "x", 1)
			tracer.Inject(step.Context(ctx))
			tracer.RecordEntry(Entry{}, step)
			step.End(nil)
		}); got != 0 {
			t.Errorf("tracer %v: got %v allocations, want 0", tracer, got)
		}
	}
}

func TestFailedEntryLinksCallersAndHasNoApplySpan(t *testing.T) {
	tracer, spans := newTracer()
	want := callers(3)
	tracer.RecordEntry(Entry{Proposed: time.Now()}, tracer.StartStep(want.Context(t.Context()), "propose", 1))

	ended := spans.Ended()
	if len(ended) != 1 || ended[0].Status().Code != codes.Error || ended[0].Parent().IsValid() {
		t.Fatalf("got %v, want one failed span without a parent", tracetest.SpanStubsFromReadOnlySpans(ended))
	}

	if got := ended[0].Links(); !slices.EqualFunc(got, want, func(l sdk.Link, c trace.SpanContext) bool { return l.SpanContext.TraceID() == c.TraceID() }) {
		t.Errorf("got the links %v, want one into each trace of %v", got, want)
	}
}

func TestInjectPropagatesAtMostMaxParentSpans(t *testing.T) {
	tracer, _ := newTracer()
	sent, _ := metadata.FromOutgoingContext(tracer.Inject(callers(200).Context(t.Context())))
	got := tracer.ParentSpans(tracer.Extract(metadata.NewIncomingContext(t.Context(), sent)))
	if want := callers(MaxParentSpans); !slices.EqualFunc(got, want, trace.SpanContext.Equal) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestExtractAcceptsHeaderOfAnySize(t *testing.T) {
	tracer, _ := newTracer()
	for size, want := range map[int]int{0: 0, 23: 0, 47: 1, 1 << 20: MaxParentSpans} {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(parentSpansHeader, strings.Repeat("x", size)))
		if got := len(tracer.ParentSpans(tracer.Extract(ctx))); got != want {
			t.Errorf("%d bytes: got %d callers, want %d", size, got, want)
		}
	}
}

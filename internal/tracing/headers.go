package tracing

import (
	"context"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

// Header is the header of W3C Trace Context in HTTP and gRPC. Nodes ignore tracestate and baggage, which are free text.
const Header = "traceparent"

func parse(traceparent string) trace.SpanContext {
	return trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), propagation.MapCarrier{Header: traceparent}))
}

const (
	// parentSpansHeader is the gRPC metadata key in which calls between nodes carry the trace ID and span ID of each parent span.
	parentSpansHeader = "holdfast-callers-bin"
	traceIDBytes      = len(trace.TraceID{})
	parentSpanBytes   = traceIDBytes + len(trace.SpanID{})
)

// Inject returns a context whose outgoing metadata propagates the ParentSpans of ctx to another node.
func (t *Tracer) Inject(ctx context.Context) context.Context {
	var b []byte
	for _, c := range t.ParentSpans(ctx) {
		traceID := c.TraceID()
		spanID := c.SpanID()
		b = append(append(b, traceID[:]...), spanID[:]...)
	}

	if b == nil {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, parentSpansHeader, string(b))
}

// Extract returns a context with the parent spans that another node has sent.
func (t *Tracer) Extract(ctx context.Context) context.Context {
	if t == nil {
		return ctx
	}

	var callers ParentSpans
	for _, value := range metadata.ValueFromIncomingContext(ctx, parentSpansHeader) {
		for b := []byte(value); len(b) >= parentSpanBytes && len(callers) < MaxParentSpans; b = b[parentSpanBytes:] {
			callers = append(callers, trace.NewSpanContext(trace.SpanContextConfig{
				TraceID: trace.TraceID(b), SpanID: trace.SpanID(b[traceIDBytes:]), TraceFlags: trace.FlagsSampled, Remote: true,
			}))
		}
	}
	return callers.Context(ctx)
}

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
	// callersHeader is the gRPC metadata key in which calls between nodes carry the trace ID and span ID of each parent span.
	callersHeader = "holdfast-callers-bin"
	traceIDBytes  = len(trace.TraceID{})
	callerBytes   = traceIDBytes + len(trace.SpanID{})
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
	return metadata.AppendToOutgoingContext(ctx, callersHeader, string(b))
}

// Extract returns a context with the parent spans that another node has sent.
func (t *Tracer) Extract(ctx context.Context) context.Context {
	if t == nil {
		return ctx
	}

	var callers ParentSpans
	for _, value := range metadata.ValueFromIncomingContext(ctx, callersHeader) {
		for b := []byte(value); len(b) >= callerBytes && len(callers) < MaxParentSpans; b = b[callerBytes:] {
			callers = append(callers, trace.NewSpanContext(trace.SpanContextConfig{
				TraceID: trace.TraceID(b), SpanID: trace.SpanID(b[traceIDBytes:]), TraceFlags: trace.FlagsSampled, Remote: true,
			}))
		}
	}
	return callers.Context(ctx)
}

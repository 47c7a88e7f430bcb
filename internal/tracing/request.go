package tracing

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"
)

// Request is a client request. Its span is created only in Begin, once the request is authorized and its operation is known,
// so unauthenticated clients cannot create spans and no client can choose span names.
type Request struct {
	protocol  string
	parent    trace.SpanContext
	arrivedAt time.Time
	begun     atomic.Bool
	span      atomic.Pointer[trace.Span] // nil unless it is sampled
}

type requestKey struct{}

// Accept records the arrival of a request. An invalid traceparent is ignored. The caller must call End or EndCall.
func Accept(ctx context.Context, protocol, traceparent string) (context.Context, *Request) {
	r := &Request{protocol: protocol, parent: parse(traceparent), arrivedAt: time.Now()}
	return context.WithValue(ctx, requestKey{}, r), r
}

// Request returns the request that Accept has added to a context, or nil.
func (t *Tracer) Request(ctx context.Context) *Request {
	if t == nil {
		return nil
	}
	r, _ := ctx.Value(requestKey{}).(*Request)
	return r
}

// Begin starts the span of the context's request, and returns the context in which to start child spans. Only the first call for a
// request has an effect.
func (t *Tracer) Begin(ctx context.Context, operation string) context.Context {
	r := t.Request(ctx)
	if r == nil || r.begun.Swap(true) {
		return ctx
	}

	_, span := t.requests.Start(contextWithParent(r.parent), operation, trace.WithSpanKind(trace.SpanKindServer),
		trace.WithTimestamp(r.arrivedAt), trace.WithAttributes(keyProtocol.String(r.protocol)))
	if span.SpanContext().IsSampled() {
		r.span.Store(&span)
	}
	return r.ParentSpans().Context(ctx)
}

// sampledSpan returns the request's span, or nil. Like all methods of Request, it accepts a nil receiver.
func (r *Request) sampledSpan() trace.Span {
	if r != nil {
		if span := r.span.Load(); span != nil {
			return *span
		}
	}
	return nil
}

// ParentSpans returns the request's span if it is sampled.
func (r *Request) ParentSpans() ParentSpans {
	if span := r.sampledSpan(); span != nil {
		return ParentSpans{span.SpanContext()}
	}
	return nil
}

// End ends the request with a protocol-specific status code. failed indicates a server error rather than a client error.
func (r *Request) End(code string, failed bool) {
	if span := r.sampledSpan(); span != nil {
		span.SetAttributes(keyCode.String(code))
		endSpan(span, failed)
	}
}

// EndCall ends the request with a gRPC status code.
func (r *Request) EndCall(code codes.Code) {
	switch code {
	case codes.Unknown, codes.DeadlineExceeded, codes.Unimplemented, codes.Internal, codes.Unavailable, codes.DataLoss:
		r.End(code.String(), true)
	default:
		r.End(code.String(), false)
	}
}

// Observe adds a value to a histogram. If the request is sampled, its trace becomes the exemplar.
func (r *Request) Observe(histogram prometheus.Observer, value float64) {
	if span := r.sampledSpan(); span != nil {
		if h, ok := histogram.(prometheus.ExemplarObserver); ok {
			h.ObserveWithExemplar(value, prometheus.Labels{"trace_id": span.SpanContext().TraceID().String()})
			return
		}
	}

	histogram.Observe(value)
}

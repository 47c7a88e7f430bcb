// Package otelholdfast traces the calls of a client and the tasks of a worker with OpenTelemetry. Programs that do not
// import it do not link OpenTelemetry.
//
//	tracer := otelholdfast.New(otel.GetTracerProvider())
//	c, err := client.Dial(ctx, client.Config{Addrs: addrs, Tracer: tracer})
//	...
//	worker.Use(tracer.Middleware)
//
// A call gets a span if its context is already part of a trace, and the client passes that trace on to the cluster. An enqueued
// task stores the trace too, and [Tracer.Middleware] continues it in the worker, so one trace covers a request and the background
// work that it causes.
//
// Spans never contain keys, payloads or error messages. For workers and their middleware, see package [queues].
package otelholdfast

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/holdfastdb/holdfast/client/queues"
)

// Tracer records spans with OpenTelemetry. Set it as client.Config.Tracer. It is safe for concurrent use.
type Tracer struct{ tracer trace.Tracer }

// New returns a tracer that records spans with a provider.
func New(provider trace.TracerProvider) *Tracer {
	return &Tracer{provider.Tracer("github.com/holdfastdb/holdfast/client/otelholdfast")}
}

// Start starts a span for a call if ctx is already part of a trace. The client's background calls therefore create no spans.
func (t *Tracer) Start(ctx context.Context, name string) (_ context.Context, end func(error)) {
	if !trace.SpanContextFromContext(ctx).IsValid() {
		return ctx, func(error) {}
	}
	ctx, span := t.tracer.Start(ctx, name, trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(attribute.String("db.system.name", "holdfast")))
	return ctx, func(err error) { finish(span, err == nil) }
}

// Traceparent returns the traceparent of the context's span, or "".
func (*Tracer) Traceparent(ctx context.Context) string {
	headers := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, headers)
	return headers["traceparent"]
}

// Middleware runs each attempt of a task in a child span of the span that enqueued the task. Pass it to [queues.Worker.Use].
func (t *Tracer) Middleware(next queues.Handler) queues.Handler {
	return func(ctx context.Context, task *queues.Task) error {
		ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier(task.TraceContext))
		ctx, span := t.tracer.Start(ctx, "process "+task.Queue, trace.WithSpanKind(trace.SpanKindConsumer), trace.WithAttributes(
			attribute.String("messaging.system", "holdfast"), attribute.String("messaging.destination.name", task.Queue),
			attribute.String("messaging.message.id", task.ID), attribute.String("holdfast.task.type", task.Type),
			attribute.Int("holdfast.task.attempt", task.Attempt),
		))

		ok := false // stays false if the handler panics
		defer func() { finish(span, ok) }()

		err := next(ctx, task)
		ok = err == nil
		return err
	}
}

func finish(span trace.Span, ok bool) {
	if !ok {
		span.SetStatus(codes.Error, "")
	}
	span.End()
}

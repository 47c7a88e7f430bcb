package otelholdfast_test

import (
	"context"
	"fmt"
	"log"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/otelholdfast"
	"github.com/holdfastdb/holdfast/client/queues"
)

// The handler of a task continues the trace of the request that enqueued it.
func Example() {
	ctx := context.Background()
	tracer := otelholdfast.New(otel.GetTracerProvider())
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}, Tracer: tracer})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// In a service, the HTTP or gRPC instrumentation puts the trace of a request into its context.
	headers := propagation.MapCarrier{"traceparent": "00-000000000000000000000000000000a1-00000000000000b2-01"}
	requestCtx := propagation.TraceContext{}.Extract(ctx, headers)
	if _, err := c.Queues().Enqueue(requestCtx, "traced-mail", "welcome", nil, nil); err != nil {
		log.Fatal(err)
	}

	w := c.Queues().NewWorker([]string{"traced-mail"}, nil)
	w.Use(tracer.Middleware)
	w.Handle("welcome", func(ctx context.Context, _ *queues.Task) error {
		fmt.Println("trace", trace.SpanContextFromContext(ctx).TraceID())
		return nil
	})
	if _, err := w.RunOne(ctx); err != nil {
		log.Fatal(err)
	}
	// Prints: trace 000000000000000000000000000000a1
}

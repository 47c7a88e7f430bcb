package otelholdfast_test

import (
	"context"
	"log"

	"go.opentelemetry.io/otel"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/otelholdfast"
	"github.com/holdfastdb/holdfast/client/queues"
)

func Example() {
	ctx := context.Background()
	tracer := otelholdfast.New(otel.GetTracerProvider())
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}, Tracer: tracer})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	w := c.Queues().NewWorker(queues.WorkerConfig{Queues: []string{"mail"}})
	w.Use(tracer.Middleware)
	w.HandleDefault(func(context.Context, *queues.Task) error { return nil })
	log.Print(w.Run(ctx))
}

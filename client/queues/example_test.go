package queues_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
)

// Enqueue a task, and run it in a worker.
func Example() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Queues().Enqueue(ctx, queues.NewTask{Queue: "mail", Type: "welcome", Payload: []byte(`{"to":"ann"}`)})
	if err != nil {
		log.Fatal(err)
	}

	type mail struct{ To string }
	w := c.Queues().NewWorker(queues.WorkerConfig{Queues: []string{"mail"}})
	w.Handle("welcome", queues.JSON(func(_ context.Context, _ *queues.Task, m mail) error {
		fmt.Println("welcome,", m.To)
		stop() // a real worker runs until it gets a signal
		return nil
	}))
	if err := w.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Prints: welcome, ann
}

// A unique key rejects duplicates of a task while the first one is unfinished.
func ExampleQueues_Enqueue() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	reminder := queues.NewTask{Queue: "reminders", Delay: time.Hour, UniqueKey: "cart-17"}
	if _, err := c.Queues().Enqueue(ctx, reminder); err != nil {
		log.Fatal(err)
	}
	_, err = c.Queues().Enqueue(ctx, reminder)
	if duplicate, ok := errors.AsType[*queues.DuplicateError](err); ok {
		outcome, err := c.Queues().Cancel(ctx, duplicate.Holder)
		fmt.Println(outcome.State, err)
	}
	// Prints: cancelled <nil>
}

// A task of a workflow reads the result of the task on which it depends.
func ExampleQueues_Submit() {
	ctx, stop := context.WithTimeout(context.Background(), time.Minute)
	defer stop()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	q := c.Queues()

	_, err = q.Submit(ctx, fmt.Sprint("report-", time.Now().UnixNano()), []queues.NewTask{
		{Name: "orders", Queue: "reports", Type: "count"},
		{Name: "summary", Queue: "reports", Type: "print", DependsOn: []string{"orders"}},
	})
	if err != nil {
		log.Fatal(err)
	}

	w := q.NewWorker(queues.WorkerConfig{Queues: []string{"reports"}})
	w.Handle("count", func(_ context.Context, t *queues.Task) error {
		t.Result = []byte("42")
		return nil
	})
	w.Handle("print", func(ctx context.Context, t *queues.Task) error {
		orders, err := q.Dependency(ctx, t, "orders")
		if err != nil {
			return err
		}

		fmt.Printf("%s orders\n", orders.Result)
		stop()
		return nil
	})
	if err := w.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Prints: 42 orders
}

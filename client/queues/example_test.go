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

	type mail struct{ To string }
	_, err = c.Queues().EnqueueJSON(ctx, "welcome-mail", "welcome", mail{To: "ann"}, nil)
	if err != nil {
		log.Fatal(err)
	}

	w := c.Queues().NewWorker([]string{"welcome-mail"}, nil)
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
func ExampleService_Enqueue() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	opts := &queues.EnqueueOptions{Delay: time.Hour, UniqueKey: "cart-17"}
	if _, err := c.Queues().Enqueue(ctx, "cart-reminders", "remind", []byte("ann"), opts); err != nil {
		log.Fatal(err)
	}
	_, err = c.Queues().Enqueue(ctx, "cart-reminders", "remind", []byte("ann"), opts)
	if duplicate, ok := errors.AsType[*queues.DuplicateError](err); ok {
		outcome, err := c.Queues().Cancel(ctx, duplicate.Holder)
		fmt.Println(outcome.State, err)
	}
	// Prints: cancelled <nil>
}

// A task of a workflow reads the result of the task on which it depends.
func ExampleService_SubmitWorkflow() {
	ctx, stop := context.WithTimeout(context.Background(), time.Minute)
	defer stop()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	q := c.Queues()

	_, err = q.SubmitWorkflow(ctx, "order-report-march", []queues.NewTask{
		{Name: "orders", Queue: "order-reports", Type: "count"},
		{Name: "summary", Queue: "order-reports", Type: "print", Options: queues.EnqueueOptions{DependsOn: []string{"orders"}}},
	})
	if err != nil {
		log.Fatal(err)
	}

	w := q.NewWorker([]string{"order-reports"}, nil)
	w.Handle("count", func(_ context.Context, t *queues.Task) error {
		t.Result = []byte("42")
		return nil
	})
	w.Handle("print", func(ctx context.Context, t *queues.Task) error {
		orders, err := q.GetDependency(ctx, t, "orders")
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

// Enqueue several tasks with one call, and list them.
func ExampleService_EnqueueBatch() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Queues().EnqueueBatch(ctx, "thumbnail-batch", []queues.NewTask{
		{Type: "resize", Payload: []byte("cat.png")},
		{Type: "resize", Payload: []byte("dog.png"), Options: queues.EnqueueOptions{Delay: time.Hour}},
	})
	if err != nil {
		log.Fatal(err)
	}

	for task, err := range c.Queues().List(ctx, "thumbnail-batch", &queues.ListOptions{Type: "resize"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s is %s\n", task.Payload, task.State)
	}
	// Prints:
	// cat.png is ready
	// dog.png is scheduled
}

// Read a schedule, change it and put it back.
func ExampleService_PutSchedule() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	q := c.Queues()

	_, err = q.PutSchedule(ctx, "nightly-cleanup", queues.ScheduleConfig{
		Cron: "30 2 * * *",
		Task: queues.NewTask{Queue: "nightly-chores", Type: "cleanup"},
	}, nil)
	if err != nil {
		log.Fatal(err)
	}

	schedule, err := q.GetSchedule(ctx, "nightly-cleanup")
	if err != nil {
		log.Fatal(err)
	}

	schedule.Zone = "Europe/Berlin"
	schedule, err = q.PutSchedule(ctx, schedule.Name, schedule.ScheduleConfig, nil)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(schedule.Task.Type, "at", schedule.Cron, "in", schedule.Zone)
	// Prints: cleanup at 30 2 * * * in Europe/Berlin
}

// Step through the attempts of a task, as a test would.
func ExampleWorker_RunOne() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// Without a backoff, a task is ready again as soon as it has failed.
	opts := &queues.EnqueueOptions{Backoff: &queues.Backoff{Initial: new(time.Duration(0))}}
	if _, err := c.Queues().Enqueue(ctx, "card-charges", "charge", nil, opts); err != nil {
		log.Fatal(err)
	}

	w := c.Queues().NewWorker([]string{"card-charges"}, nil)
	w.Handle("charge", func(_ context.Context, t *queues.Task) error {
		if t.Attempt == 1 {
			return errors.New("the bank is unavailable")
		}
		return nil
	})

	for {
		task, err := w.RunOne(ctx)
		if err != nil {
			log.Fatal(err)
		}
		if task == nil {
			break
		}
		fmt.Println("after attempt", task.Attempt, "the task is", task.State)
	}
	// Prints:
	// after attempt 1 the task is ready
	// after attempt 2 the task is completed
}

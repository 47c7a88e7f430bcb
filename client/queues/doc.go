// Package queues runs background tasks: a producer enqueues a task, and a worker in any process runs it and retries it until it
// succeeds. To get a [Service], call client.Client.Queues.
//
//	type Welcome struct{ To string }
//
//	// In the producer. The first task creates the queue.
//	id, err := c.Queues().EnqueueJSON(ctx, "mail", "welcome", Welcome{To: "ann"}, nil)
//
//	// In the worker.
//	w := c.Queues().NewWorker([]string{"mail"}, nil)
//	w.Handle("welcome", queues.JSON(func(ctx context.Context, t *queues.Task, m Welcome) error {
//		return send(ctx, m.To) // nil completes the task, and an error retries it
//	}))
//	err = w.Run(ctx) // until ctx is done
//
// # Guarantees
//
// One call of Enqueue adds at most one task, however often the client has to resend it. To deduplicate separate calls, set
// [EnqueueOptions.UniqueKey].
//
// Delivery is at least once: a task can run again, for example if its worker crashes, but only one run can complete it. Handlers
// should therefore be idempotent. A task that fails is retried with exponential backoff. After its last attempt, it stays in its
// queue in the state [Dead], which serves as the dead-letter queue.
//
// Durations are rounded up to whole milliseconds, so a computed delay, such as the result of time.Until, needs no rounding.
//
// # Where to go next
//
//   - [EnqueueOptions] has delays, priorities, retries, FIFO groups and fairness between customers.
//   - [Handler] describes how a handler controls retries. [Worker.RunOne] runs a single task, which suits tests.
//   - [Service.Get], [Service.List] and [Service.Await] read tasks and their results.
//   - [Service.PutSchedule] enqueues a task periodically (a cron job).
//   - [Service.SubmitWorkflow] enqueues tasks that depend on each other.
//   - [Service.GetQueue] returns statistics, and [Service.ConfigureQueue] sets defaults and concurrency limits.
//   - [Service.Redrive] retries dead tasks, and [Service.StartJob] changes any tasks in bulk.
//   - [Service.Lease] and [Service.Complete] are for programs that do not use a Worker.
package queues

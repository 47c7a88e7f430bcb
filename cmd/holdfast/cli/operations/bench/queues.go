package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	benchQueues = 8
	// benchTaskLease is the lease duration. If a lease response is lost, the verification waits this long for the task to reappear.
	benchTaskLease     = 10 * time.Second
	verifyTimeout      = time.Minute
	deleteTimeout      = 20 * time.Second
	benchRetryInterval = 100 * time.Millisecond
)

// TaskCounts reports what happened to the tasks of a benchmark run, including those of the warm-up.
type TaskCounts struct {
	Enqueued   int `json:"enqueued"`   // tasks whose enqueue was acknowledged
	Completed  int `json:"completed"`  // completed at least once, whether or not the enqueue was acknowledged
	Lost       int `json:"lost"`       // the enqueue was acknowledged, but the task was never completed
	Duplicates int `json:"duplicates"` // completed more than once
}

func (n *TaskCounts) addTo(t *cli.Table) {
	t.Header = append(t.Header, "enqueued", "completed", "lost", "duplicates")
	t.Rows[0] = append(t.Rows[0], strconv.Itoa(n.Enqueued), strconv.Itoa(n.Completed), strconv.Itoa(n.Lost), strconv.Itoa(n.Duplicates))
}

func (n *TaskCounts) violation() error {
	if n.Lost+n.Duplicates == 0 {
		return nil
	}
	return fmt.Errorf("%d acknowledged tasks were lost, and %d were completed more than once", n.Lost, n.Duplicates)
}

// queueBench runs tasks and records what happens to each. It identifies a task by a serial number in its payload rather than by its
// id, so that it also detects an enqueue that was applied twice.
type queueBench struct {
	api        *queues.Service
	names      []string
	stderr     io.Writer
	keepQueues bool // the verification failed, so the queues are kept

	mu          sync.Mutex
	records     []taskRecord   // by serial number
	unconfirmed []*queues.Task // leased tasks whose Complete call has an unknown outcome
}

type taskRecord struct{ acknowledged, completed, duplicate bool }

func newQueueBench(cl *client.Client, n int, stderr io.Writer) *queueBench {
	return &queueBench{api: cl.Queues(), names: userNames(n), stderr: stderr}
}

// benchQueue enqueues, leases and completes tasks. Each workload key (see --keys) selects a queue.
func benchQueue(_ context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	r.tasks = newQueueBench(cl, r.keys, r.stderr)
	return r.tasks.lifecycle, r.tasks.cleanup, nil
}

// lifecycle enqueues a task, and leases and completes the first task of the same queue.
func (b *queueBench) lifecycle(ctx context.Context, _, key int) error {
	queue := b.names[key%len(b.names)]
	if _, err := b.enqueue(ctx, queue); err != nil {
		return err
	}

	tasks, err := b.api.Lease(ctx, queue, &queues.LeaseOptions{Duration: benchTaskLease})
	if err != nil {
		return err
	}
	if len(tasks) == 0 {
		return fmt.Errorf("queue %s had no ready task after an enqueue", queue)
	}
	return b.complete(ctx, tasks[0])
}

func (b *queueBench) enqueue(ctx context.Context, queue string) (id string, err error) {
	b.mu.Lock()
	serial := len(b.records)
	b.records = append(b.records, taskRecord{})
	b.mu.Unlock()

	id, err = b.api.Enqueue(ctx, queue, "bench", []byte(strconv.Itoa(serial)), nil)

	b.mu.Lock()
	defer b.mu.Unlock()
	b.records[serial].acknowledged = err == nil
	return id, err
}

func (b *queueBench) complete(ctx context.Context, t *queues.Task) error {
	_, err := b.api.Complete(ctx, t)
	b.mu.Lock()
	defer b.mu.Unlock()

	if err != nil {
		if !errors.Is(err, queues.ErrLeaseLost) {
			b.unconfirmed = append(b.unconfirmed, t)
		}
		return err
	}

	serial, err := strconv.Atoi(string(t.Payload))
	if err != nil || serial < 0 || serial >= len(b.records) {
		return fmt.Errorf("task %s has a payload that the benchmark did not send", t.ID)
	}

	r := &b.records[serial]
	r.duplicate = r.completed
	r.completed = true
	return nil
}

// verify completes the remaining tasks and counts the outcomes of all tasks of the run. Call it after the load has ended.
func (b *queueBench) verify(ctx context.Context) (*TaskCounts, error) {
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()

	b.keepQueues = true
	if err := retry(ctx, func() error { return b.drain(ctx) }); err != nil {
		return nil, err
	}

	var n TaskCounts
	for _, r := range b.records {
		if r.acknowledged {
			n.Enqueued++
		}

		if r.completed {
			n.Completed++
		} else if r.acknowledged {
			n.Lost++
		}

		if r.duplicate {
			n.Duplicates++
		}
	}

	b.keepQueues = n.violation() != nil
	return &n, nil
}

// drain leases and completes one batch of tasks from each queue. It returns nil if no task is unfinished and the outcome of every
// completion is known.
func (b *queueBench) drain(ctx context.Context) error {
	// Retry the completions with an unknown outcome. Complete is idempotent, so one that did take effect succeeds again.
	pending := b.unconfirmed
	b.unconfirmed = nil
	if err := b.completeAll(ctx, pending); err != nil {
		return err
	}

	return forEachConcurrently(ctx, len(b.names), func(_ context.Context, i int) error { // use the outer ctx, so that one queue's error does not cancel the other Lease calls
		tasks, err := b.api.Lease(ctx, b.names[i], &queues.LeaseOptions{Max: setupConcurrency, Duration: benchTaskLease})
		if err != nil {
			return err
		}

		if err := b.completeAll(ctx, tasks); err != nil {
			return err
		}

		q, err := b.api.GetQueue(ctx, b.names[i])
		if err != nil {
			return err
		}
		if n := q.Backlog + q.Depth.Retrying; n > 0 {
			return fmt.Errorf("queue %s has %d unfinished tasks", q.Name, n)
		}
		return nil
	})
}

// completeAll completes the tasks concurrently. It continues after an error, and returns the first error.
func (b *queueBench) completeAll(ctx context.Context, tasks []*queues.Task) error {
	var g errgroup.Group
	g.SetLimit(setupConcurrency)
	for _, t := range tasks {
		g.Go(func() error { return b.complete(ctx, t) })
	}
	return g.Wait()
}

// cleanup deletes the queues. A failure is only a warning, because exit code 1 is reserved for a failed verification.
func (b *queueBench) cleanup(ctx context.Context) error {
	if b.keepQueues {
		fmt.Fprintf(b.stderr, "the benchmark's queues are kept for inspection; the first is %s\n", b.names[0])
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()

	if err := forEachConcurrently(ctx, len(b.names), func(ctx context.Context, i int) error { return b.delete(ctx, b.names[i]) }); err != nil {
		fmt.Fprintf(b.stderr, "the benchmark's queues are not deleted yet (%v); see holdfast queue list --prefix bench-\n", err)
	}
	return nil
}

func (b *queueBench) delete(ctx context.Context, queue string) error {
	// A queue that never had a task does not exist, and its deletion would print a warning.
	if q, err := b.api.GetQueue(ctx, queue); err == nil && q.Totals.Enqueued == 0 {
		return nil
	}
	if _, err := b.api.StartJob(ctx, &queuespb.JobRequest{Queue: queue, Action: "delete", All: true}); err != nil {
		return err
	}

	return retry(ctx, func() error { // the queue cannot be deleted until the job is done
		if err := b.api.DeleteQueue(ctx, queue, nil); !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return nil
	})
}

// retry calls try until it succeeds. If ctx ends first, it returns the last error.
func retry(ctx context.Context, try func() error) error {
	for {
		if err := try(); err == nil || sleep.For(ctx, benchRetryInterval) != nil {
			return err
		}
	}
}

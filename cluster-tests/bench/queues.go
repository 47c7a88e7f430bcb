package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/internal/load"
)

const (
	payloadBytes      = 100
	workerBatch       = 500  // tasks that a worker asks for at a time
	workerConcurrency = 1000 // tasks that a worker handles at a time
	shortBacklog      = 1000
	leaseBatch        = 100 // tasks per Lease call when measuring lease latency
	duePerSecond      = 200
	taskTimeout       = 30 * time.Second
)

// taskQueue is a Holdfast or NATS queue.
type taskQueue interface {
	// enqueue returns when the task is durable.
	enqueue(ctx context.Context, payload []byte) error
	// work handles tasks concurrently until ctx is done or fetching tasks fails.
	work(ctx context.Context, handle handler) error
}

// handler processes a task. complete acknowledges the task, and returns once the cluster has confirmed that.
type handler func(payload []byte, complete func() error)

// payloadWithNumber returns a payload that begins with n. The rest is random, so that it cannot be compressed.
func payloadWithNumber(n int64) []byte {
	b := make([]byte, payloadBytes)
	binary.BigEndian.PutUint64(b, uint64(n))
	_, _ = rand.Read(b[8:]) // never fails
	return b
}

func payloadNumber(payload []byte) int64 { return int64(binary.BigEndian.Uint64(payload)) }

type holdfastQueue struct {
	api  *queues.Service
	name string
}

func (p *holdfastPeer) queue(name string) holdfastQueue {
	return holdfastQueue{p.client.Queues(), name}
}

func (q holdfastQueue) enqueue(ctx context.Context, payload []byte) error {
	_, err := q.api.Enqueue(ctx, q.name, "", payload, nil)
	return err
}

// work implements taskQueue. It does not use queues.Worker, whose handlers cannot see when a completion is confirmed.
func (q holdfastQueue) work(ctx context.Context, handle handler) error {
	var running errgroup.Group
	running.SetLimit(workerConcurrency)

	opts := &queues.LeaseOptions{Max: workerBatch}
	for {
		tasks, err := q.api.Lease(ctx, q.name, opts)
		if err == nil && len(tasks) == 0 {
			err = q.api.Wait(ctx, q.name, opts)
		}
		if err != nil {
			return errors.Join(err, running.Wait())
		}

		for _, t := range tasks {
			running.Go(func() error {
				handle(t.Payload, func() error { return q.complete(ctx, t) })
				return nil
			})
		}
	}
}

func (q holdfastQueue) complete(ctx context.Context, t *queues.Task) error {
	_, err := q.api.Complete(ctx, t)
	return err
}

// fill enqueues n tasks in batches. They become due at the given time, or immediately if that time is zero. Each payload begins
// with the due time in Unix milliseconds.
func (q holdfastQueue) fill(ctx context.Context, n int, due time.Time) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(4)

	for ; n > 0; n -= workerBatch {
		tasks := make([]queues.NewTask, min(n, workerBatch))
		for i := range tasks {
			tasks[i] = queues.NewTask{Payload: payloadWithNumber(due.UnixMilli()), Options: queues.EnqueueOptions{RunAt: due}}
		}

		g.Go(func() error {
			_, err := q.api.EnqueueBatch(ctx, q.name, tasks)
			return err
		})
	}
	return g.Wait()
}

// withWorkers calls measure while a worker runs on each queue. If a worker fails, the measurement stops with its error.
func withWorkers(ctx context.Context, handle handler, measure func(context.Context) error, from ...taskQueue) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var workers sync.WaitGroup
	defer workers.Wait()
	defer cancel(nil)

	for _, q := range from {
		workers.Go(func() { cancel(q.work(ctx, handle)) })
	}

	err := measure(ctx)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// measureQueues compares throughput with NATS JetStream, and then measures Holdfast with scheduled tasks and with a large backlog.
func (s *settings) measureQueues(ctx context.Context) error {
	if s.backlog < shortBacklog || s.burst < 1 {
		return fmt.Errorf("-backlog must be at least %d, and -burst at least 1", shortBacklog)
	}

	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	var b strings.Builder
	fmt.Fprintf(&b, "| workload, %d clients | system | ops/s | p50 | p99 | errors | Holdfast vs. baseline |\n|%s\n", manyCallers, strings.Repeat(" --- |", 7))
	if err := s.compareQueues(ctx, h, &b); err != nil {
		return err
	}

	for _, measure := range []func(context.Context, *holdfastPeer) (string, error){s.measureDispatch, s.measureBurst, s.measureBacklog} {
		text, err := measure(ctx, h)
		if err != nil {
			return err
		}
		fmt.Println("holdfast ", text)
		fmt.Fprintf(&b, "\n%s\n", text)
	}

	fmt.Fprintf(&b, "\n%s; table: %d rounds of %v each, medians; Holdfast with %d shards, NATS %s.\n",
		s.origin, s.rounds, s.duration, s.shards, server.VERSION)
	fmt.Print("\n", b.String())
	if s.out != "" {
		return writeSection(s.out, "queues", b.String())
	}
	return nil
}

func (s *settings) compareQueues(ctx context.Context, h *holdfastPeer, table *strings.Builder) error {
	n, err := startNATS(ctx, s.dir)
	if err != nil {
		return err
	}
	defer n.close()

	own := h.queue("tasks")
	peer, err := n.queue(ctx, "tasks")
	if err != nil {
		return err
	}

	compare := func(ctx context.Context, what string, work func(taskQueue) load.OpFunc) error {
		return s.compare(ctx, table, trial{what, "nats", 1, work(peer)}, trial{what, "holdfast", 1, work(own)})
	}

	var l lifecycles
	if err := withWorkers(ctx, l.handle, func(ctx context.Context) error { return compare(ctx, "lifecycle", l.work) }, own, peer); err != nil {
		return err
	}

	return compare(ctx, "enqueue", func(q taskQueue) load.OpFunc {
		return func(ctx context.Context, _, _ int) error { return q.enqueue(ctx, payloadWithNumber(0)) }
	})
}

// lifecycles measures the full lifecycle of tasks: each caller enqueues a task and waits until a worker has completed it.
type lifecycles struct {
	serial  atomic.Int64
	waiting sync.Map // number in the payload -> chan error
}

func (l *lifecycles) work(q taskQueue) load.OpFunc {
	return func(ctx context.Context, _, _ int) error {
		n := l.serial.Add(1)
		done := make(chan error, 1)
		l.waiting.Store(n, done)
		defer l.waiting.Delete(n)

		if err := q.enqueue(ctx, payloadWithNumber(n)); err != nil {
			return err
		}

		select {
		case err := <-done:
			return err
		case <-time.After(taskTimeout):
			return fmt.Errorf("a task was not completed within %v", taskTimeout)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (l *lifecycles) handle(payload []byte, complete func() error) {
	err := complete()
	if done, ok := l.waiting.LoadAndDelete(payloadNumber(payload)); ok {
		done.(chan error) <- err
	}
}

// dispatchDelays runs a worker, and returns the delay between each task's due time and its arrival, in ascending order. produce must
// enqueue tasks with fill, and return their number and the last due time.
func dispatchDelays(ctx context.Context, q holdfastQueue, produce func(context.Context) (int, time.Time, error)) ([]time.Duration, error) {
	var mu sync.Mutex
	var delays []time.Duration

	var failure error
	var handled atomic.Int64
	handle := func(payload []byte, complete func() error) {
		d := time.Since(time.UnixMilli(payloadNumber(payload)))
		err := complete()
		mu.Lock()
		defer mu.Unlock()
		delays, failure = append(delays, d), cmp.Or(failure, err)
		handled.Add(1)
	}

	err := withWorkers(ctx, handle, func(ctx context.Context) error {
		n, due, err := produce(ctx)
		for ; err == nil && int(handled.Load()) < max(n, 1); err = ctx.Err() {
			if time.Since(due) > 4*taskTimeout {
				return fmt.Errorf("only %d of %d due tasks arrived", handled.Load(), n)
			}
			time.Sleep(50 * time.Millisecond)
		}
		return err
	}, q)

	slices.Sort(delays)
	return delays, cmp.Or(err, failure)
}

// measureDispatch measures how soon after its due time a scheduled task reaches a waiting worker.
func (s *settings) measureDispatch(ctx context.Context, h *holdfastPeer) (string, error) {
	q := h.queue("timers")
	delays, err := dispatchDelays(ctx, q, func(ctx context.Context) (int, time.Time, error) {
		// No task is due until the last one has been enqueued, so the worker is woken by timers only, never by an enqueue.
		due := func() time.Time { return time.Now().Add(s.duration + time.Second).Truncate(time.Millisecond) }
		l := load.Workload{Concurrency: 32, Duration: s.duration, PerSecond: duePerSecond}
		r := l.Run(ctx, func(ctx context.Context, _, _ int) error { return q.fill(ctx, 1, due()) })
		return int(r.Ops), due(), r.SampleError
	})
	if err != nil {
		return "", err
	}

	n := len(delays)
	return fmt.Sprintf("Dispatch latency, from a task's due time until a waiting worker receives it: min %s, p50 %s, p99 %s, max %s (%d tasks at %d/s).",
		formatLatency(delays[0]), formatLatency(delays[n/2]), formatLatency(delays[n*99/100]), formatLatency(delays[n-1]), n, duePerSecond), nil
}

// measureBurst measures how long it takes to dispatch -burst tasks that are all due at the same time.
func (s *settings) measureBurst(ctx context.Context, h *holdfastPeer) (string, error) {
	// Enqueue a tenth of the tasks to estimate how long the whole burst takes to enqueue. The burst is due after twice that time.
	begin := time.Now()
	if err := h.queue("estimate").fill(ctx, s.burst/10, begin.Add(24*time.Hour)); err != nil {
		return "", err
	}

	due := time.Now().Add(20*time.Since(begin) + 4*time.Second).Truncate(time.Second)
	q := h.queue("burst")
	note := ""
	delays, err := dispatchDelays(ctx, q, func(ctx context.Context) (int, time.Time, error) {
		err := q.fill(ctx, s.burst, due)
		if over := time.Since(due); over > 0 {
			note = fmt.Sprintf(" This includes %s in which they were still being enqueued.", formatLatency(over))
		}
		return s.burst, due, err
	})
	if err != nil {
		return "", err
	}

	return fmt.Sprintf("Of %d tasks that are due at the same moment, the last reaches the worker after %.2f s, while the worker completes the others.%s",
		s.burst, delays[len(delays)-1].Seconds(), note), nil
}

// measureBacklog compares the latency of leases from a short and a long queue. It leases tasks in batches, because the cost of
// leasing a single task would be negligible next to the disk sync.
func (s *settings) measureBacklog(ctx context.Context, h *holdfastPeer) (string, error) {
	both := []holdfastQueue{h.queue("short"), h.queue("long")}
	if err := both[0].fill(ctx, shortBacklog, time.Time{}); err != nil {
		return "", err
	}

	begin := time.Now()
	if err := both[1].fill(ctx, s.backlog, time.Time{}); err != nil {
		return "", err
	}

	filled := time.Since(begin)
	var times [2][]float64
	for begin = time.Now(); times[1] == nil || time.Since(begin) < s.warmup+s.duration; {
		for i, q := range both {
			d, err := q.timeLease(ctx)
			if err != nil {
				return "", err
			}
			times[i] = append(times[i], float64(d))
		}

		if time.Since(begin) < s.warmup {
			clear(times[:])
		}
	}

	few := median(times[0])
	many := median(times[1])
	return fmt.Sprintf("Leasing %d tasks takes %s from a queue of %d, and %s from a queue of %d: %.2f× (medians of %d leases). Filling the long queue in batches takes %.1f s.",
		leaseBatch, formatLatency(time.Duration(few)), shortBacklog, formatLatency(time.Duration(many)), s.backlog, many/few, len(times[1]), filled.Seconds()), nil
}

// timeLease returns the latency of one Lease call. It then completes the tasks and enqueues as many new ones, so that the queue
// keeps its length.
func (q holdfastQueue) timeLease(ctx context.Context) (time.Duration, error) {
	begin := time.Now()
	tasks, err := q.api.Lease(ctx, q.name, &queues.LeaseOptions{Max: leaseBatch})
	took := time.Since(begin)
	if err != nil {
		return 0, err
	}
	if len(tasks) != leaseBatch {
		return 0, fmt.Errorf("leased %d tasks from queue %s, want %d", len(tasks), q.name, leaseBatch)
	}
	if err := inParallel(leaseBatch, func(i int) error { return q.complete(ctx, tasks[i]) }); err != nil {
		return 0, err
	}
	return took, q.fill(ctx, leaseBatch, time.Time{})
}

package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// workerFixture is a fixture with a cluster and two SDKs on different hosts: a producer and a consumer. Workers use the consumer.
type workerFixture struct {
	*Cluster
	t        *testing.T
	producer *queues.Service
	consumer *client.Client
}

// withWorker runs a test in virtual time. The cluster has a shard for each node.
func withWorker(t *testing.T, nodes int, test func(s *workerFixture)) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: nodes, Shards: uint32(nodes), TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		s := &workerFixture{Cluster: c, t: t}
		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()

		s.must(c.Start(ctx))
		t.Cleanup(func() { s.must(c.Stop()) })

		dial := func(ip string) *client.Client {
			sdk, err := c.Dial(ctx, ip)
			s.must(err)
			t.Cleanup(func() { _ = sdk.Close() })
			return sdk
		}

		s.producer, s.consumer = dial(clientIPs[0]).Queues(), dial(clientIPs[1])
		test(s)
	})
}

func (s *workerFixture) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *workerFixture) enqueue(queue, taskType string, payload []byte, opts *queues.EnqueueOptions) string {
	s.t.Helper()
	id, err := s.producer.Enqueue(s.t.Context(), queue, taskType, payload, opts)
	s.must(err)
	return id
}

// fill enqueues n tasks and returns the id of the last one.
func (s *workerFixture) fill(queue string, n int) string {
	s.t.Helper()
	results, err := s.producer.EnqueueBatch(s.t.Context(), queue, make([]queues.NewTask, n))
	s.must(err)
	return results[n-1].ID
}

// worker returns a worker for the queue "q".
func (s *workerFixture) worker(opts queues.WorkerOptions, h queues.Handler) *queues.Worker {
	return s.workerFor([]string{"q"}, opts, h)
}

func (s *workerFixture) workerFor(names []string, opts queues.WorkerOptions, h queues.Handler) *queues.Worker {
	opts.Logger = slog.New(slog.DiscardHandler)
	w := s.consumer.Queues().NewWorker(names, &opts)
	w.HandleDefault(h)
	return w
}

// run starts a worker. It stops at the end of the test, or when stop is called.
func (s *workerFixture) run(w *queues.Worker) (stop func() error) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	var err error
	running.Go(func() { err = w.Run(ctx) })
	s.t.Cleanup(running.Wait)

	return func() error {
		cancel()
		running.Wait()
		return err
	}
}

// expect waits until a task has the given state and attempt number, and returns the task. It fails the test on a timeout.
func (s *workerFixture) expect(id string, state queues.State, attempt int, within time.Duration) *queues.Task {
	s.t.Helper()
	for deadline := time.Now().Add(within); ; time.Sleep(100 * time.Millisecond) {
		task, err := s.producer.Get(s.t.Context(), id)
		s.must(err)
		if task.State == state && task.Attempt == attempt {
			return task
		}
		if time.Now().After(deadline) {
			s.t.Fatalf("task of type %q: got %s with attempt %d and error %q, want %s with attempt %d", task.Type, task.State, task.Attempt, task.Error, state, attempt)
		}
	}
}

// disconnect drops all traffic between the worker's host and a server, without closing their connections.
func (s *workerFixture) disconnect(from *server) {
	s.net.Cut(network.Link{From: clientIPs[1], To: from.ip})
	s.net.Cut(network.Link{From: from.ip, To: clientIPs[1]})
}

func (s *workerFixture) leaderOf(queue string) *server {
	return s.leader(s.consumer.Conn().(*conn.Conn).ShardOf(queue))
}

func sleepingHandler(d time.Duration) queues.Handler {
	return func(ctx context.Context, _ *queues.Task) error { return sleep.For(ctx, d) }
}

// blockingHandler returns a handler that blocks until its context is canceled, and a function that checks the cause of cancellation.
func (s *workerFixture) blockingHandler() (h queues.Handler, expectCause func(error)) {
	var cause atomic.Pointer[error]
	cause.Store(new(error))

	h = func(ctx context.Context, _ *queues.Task) error {
		<-ctx.Done()
		cause.Store(new(context.Cause(ctx)))
		return ctx.Err()
	}

	return h, func(want error) {
		s.t.Helper()
		if got := *cause.Load(); !errors.Is(got, want) {
			s.t.Errorf("the handler's context: got the cause %v, want %v", got, want)
		}
	}
}

func TestWorkerMapsHandlerOutcomeToTaskState(t *testing.T) {
	errHandler := errors.New("broken")
	badFollowUps := []queues.NewTask{{Options: queues.EnqueueOptions{Priority: 11}}}
	cases := map[string]struct {
		do      func(*queues.Task) error
		state   queues.State
		attempt int
		text    string
	}{
		"success":       {func(*queues.Task) error { return nil }, queues.Completed, 1, ""},
		"changed task":  {func(t *queues.Task) error { *t = queues.Task{}; return nil }, queues.Completed, 1, ""},
		"error":         {func(*queues.Task) error { return errHandler }, queues.Retrying, 1, "broken"},
		"binary error":  {func(*queues.Task) error { return errors.New(strings.Repeat("a\xff", 1<<18)) }, queues.Retrying, 1, "a?"},
		"nil pointer":   {func(*queues.Task) error { return (*url.Error)(nil) }, queues.Retrying, 1, "panic"},
		"panic":         {func(*queues.Task) error { panic("boom") }, queues.Retrying, 1, "panic: boom"},
		"goexit":        {func(*queues.Task) error { runtime.Goexit(); return nil }, queues.Retrying, 1, "Goexit"},
		"permanent":     {func(*queues.Task) error { return fmt.Errorf("send: %w", queues.Permanent(errHandler)) }, queues.Dead, 1, "send: broken"},
		"retry after":   {func(*queues.Task) error { return queues.RetryAfter(errHandler, 0) }, queues.Dead, 3, "broken"},
		"postpone":      {func(*queues.Task) error { return queues.Postpone(time.Hour) }, queues.Scheduled, 0, ""},
		"endless delay": {func(*queues.Task) error { return queues.Postpone(1<<63 - 1) }, queues.Retrying, 1, "delay was rejected"},
		"full result":   {func(t *queues.Task) error { t.Result = make([]byte, 256<<10); return nil }, queues.Completed, 1, ""},
		"large result":  {func(t *queues.Task) error { t.Result = make([]byte, 1<<20); return nil }, queues.Dead, 1, "at most 262144"},
		"bad follow-up": {func(t *queues.Task) error { t.FollowUps = badFollowUps; return nil }, queues.Dead, 1, "priority"},
	}

	withWorker(t, 1, func(s *workerFixture) {
		s.run(s.worker(queues.WorkerOptions{Concurrency: 1}, func(_ context.Context, t *queues.Task) error {
			return cases[string(t.Payload)].do(t)
		}))

		for name, want := range cases {
			opts := &queues.EnqueueOptions{MaxAttempts: 3, Backoff: &queues.Backoff{Initial: new(time.Hour)}}
			id := s.enqueue("q", strings.ReplaceAll(name, " ", "-"), []byte(name), opts)
			if got := s.expect(id, want.state, want.attempt, time.Second).Error; !strings.Contains(got, want.text) {
				s.t.Errorf("%s: got the error %.200q, want one with %q", name, got, want.text)
			}
		}
	})
}

func TestWorkerRoutesByTypeThroughMiddleware(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		w := s.worker(queues.WorkerOptions{}, nil)
		for _, mark := range []byte("12") {
			w.Use(func(next queues.Handler) queues.Handler {
				return func(ctx context.Context, t *queues.Task) error {
					t.Result = append(t.Result, mark)
					return next(ctx, t)
				}
			})
		}

		w.Handle("echo", queues.JSON(func(_ context.Context, t *queues.Task, text string) error {
			t.Result = append(t.Result, text...)
			return nil
		}))

		other := s.enqueue("q", "other", nil, nil)
		s.run(w)

		id := s.enqueue("q", "echo", []byte(`"3"`), nil)
		if got := s.expect(id, queues.Completed, 1, time.Second).Result; string(got) != "123" {
			s.t.Errorf("got the result %q, want 123", got)
		}

		s.expect(s.enqueue("q", "echo", []byte("{"), nil), queues.Dead, 1, time.Second)
		s.expect(other, queues.Ready, 0, 0)
	})
}

func TestWorkerPassesTraceToFollowUps(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		s.run(s.worker(queues.WorkerOptions{}, func(_ context.Context, t *queues.Task) error {
			t.FollowUps = []queues.NewTask{{Queue: "next"}}
			return nil
		}))

		s.enqueue("q", "", nil, &queues.EnqueueOptions{TraceContext: map[string]string{"traceparent": "x"}})
		time.Sleep(2 * time.Second)

		tasks, err := s.producer.Lease(s.t.Context(), "next", &queues.LeaseOptions{Max: 2})
		if len(tasks) != 1 || tasks[0].TraceContext["traceparent"] != "x" {
			s.t.Errorf("got %+v, %v, want one task with the trace", tasks, err)
		}
	})
}

func TestWorkersSharePeriodicTask(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		var runs atomic.Int32
		for range 3 {
			opts := queues.WorkerOptions{Schedules: map[string]queues.ScheduleConfig{"tick": {Cron: "@every 5s"}}}
			s.run(s.worker(opts, func(context.Context, *queues.Task) error { runs.Add(1); return nil }))
		}

		time.Sleep(16 * time.Second)
		if n := runs.Load(); n != 3 && n != 4 {
			s.t.Errorf("got %d runs, want 3 or 4", n)
		}
	})
}

func TestWorkerRespectsConcurrencyLimit(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		s.fill("a", 20)
		s.fill("b", 2)

		var started atomic.Int32
		s.run(s.workerFor([]string{"empty", "a", "b"}, queues.WorkerOptions{Concurrency: 7}, func(ctx context.Context, _ *queues.Task) error {
			started.Add(1)
			return sleep.For(ctx, 2*time.Second)
		}))

		for _, want := range []int32{7, 14, 21, 22} {
			time.Sleep(time.Second)
			if got := started.Load(); got != want {
				s.t.Errorf("got %d started tasks, want %d", got, want)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestWorkerServesQueuesRoundRobinOrInStrictOrder(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		for strict, want := range map[bool][]string{true: {"aaabbb"}, false: {"ababab", "bababa"}} {
			s.fill("b", 3)
			s.fill("a", 3)
			got := ""
			opts := queues.WorkerOptions{Concurrency: 1, StrictOrder: strict}
			stop := s.run(s.workerFor([]string{"a", "b"}, opts, func(_ context.Context, t *queues.Task) error { got += t.Queue; return nil }))
			time.Sleep(time.Second)

			s.must(stop())
			if !slices.Contains(want, got) {
				s.t.Errorf("strict order %v: got %s, want one of %v", strict, got, want)
			}
		}
	})
}

func TestWorkerServesMoreQueuesThanConnectionHasStreams(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		var names []string
		for i := range 270 {
			names = append(names, fmt.Sprint("q", i))
		}

		var runs atomic.Int32
		s.run(s.workerFor(names, queues.WorkerOptions{}, func(context.Context, *queues.Task) error { runs.Add(1); return nil }))
		time.Sleep(time.Second)

		_, err := s.consumer.Queues().GetQueue(s.t.Context(), "q0") // needs a stream
		s.must(err)

		for _, name := range names {
			s.fill(name, 1)
		}

		time.Sleep(3 * time.Second)
		if got := int(runs.Load()); got != len(names) {
			s.t.Errorf("got %d runs, want %d", got, len(names))
		}
	})
}

func TestWorkerKeepsLeaseOfLongTask(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		s.run(s.worker(queues.WorkerOptions{Lease: time.Second}, sleepingHandler(5*time.Second)))
		s.expect(s.fill("q", 1), queues.Completed, 1, 6*time.Second)
	})
}

func TestWorkerStopsCancelledTaskAndFreesItsGroup(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		h, expectCause := s.blockingHandler()
		s.run(s.worker(queues.WorkerOptions{Lease: 9 * time.Second, StopTimeout: new(time.Duration(0))}, h))
		first := s.enqueue("q", "", nil, &queues.EnqueueOptions{Group: "g"})
		second := s.enqueue("q", "", nil, &queues.EnqueueOptions{Group: "g"})
		s.expect(first, queues.Running, 1, time.Second)

		_, err := s.producer.Cancel(s.t.Context(), first)
		s.must(err)
		s.expect(second, queues.Running, 1, 4*time.Second)
		expectCause(queues.ErrCancelled)
	})
}

func TestWorkerReportsTimeoutAsFailure(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		h, expectCause := s.blockingHandler()
		s.run(s.worker(queues.WorkerOptions{Lease: time.Second}, h))
		id := s.enqueue("q", "", nil, &queues.EnqueueOptions{Timeout: 3 * time.Second, Backoff: &queues.Backoff{Initial: new(time.Hour)}})
		s.expect(id, queues.Retrying, 1, 4*time.Second)
		expectCause(context.DeadlineExceeded)
	})
}

func TestWorkerStopsHandlerBeforeOthersCanLeaseItsTask(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		h, expectCause := s.blockingHandler()
		s.run(s.worker(queues.WorkerOptions{Lease: 3 * time.Second}, h))
		s.fill("q", 1)
		time.Sleep(1500 * time.Millisecond)
		s.disconnect(s.leaderOf("q"))
		s.must(s.producer.Wait(s.t.Context(), "q", nil))
		expectCause(queues.ErrLeaseLost)
	})
}

func TestWorkerStopFinishesOrReleasesTasks(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		h, expectCause := s.blockingHandler()
		w := s.worker(queues.WorkerOptions{Lease: time.Second, StopTimeout: new(5 * time.Second)}, h)
		w.Handle("short", sleepingHandler(4*time.Second))

		long := s.fill("q", 1)
		short := s.enqueue("q", "short", nil, nil)
		stop := s.run(w)
		time.Sleep(time.Second)
		s.must(stop())
		s.expect(short, queues.Completed, 1, 0)
		s.expect(long, queues.Ready, 0, 0)
		expectCause(queues.ErrStopped)
	})
}

func TestWorkerStopDoesNotWaitForStuckHandler(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		id := s.fill("q", 1)
		stop := s.run(s.worker(queues.WorkerOptions{StopTimeout: new(time.Duration(0))}, func(context.Context, *queues.Task) error {
			<-s.t.Context().Done()
			return nil
		}))

		time.Sleep(time.Second)
		if err := stop(); !errors.Is(err, queues.ErrStopped) {
			s.t.Errorf("got %v, want ErrStopped", err)
		}

		s.expect(id, queues.Ready, 0, 0)
	})
}

func TestWorkerReleasesLeaseThatArrivesDuringStop(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		id, err := s.consumer.Queues().Enqueue(s.t.Context(), "q", "", nil, nil) // also opens the stream
		s.must(err)
		s.net.Cut(network.Link{From: s.leaderOf("q").ip, To: clientIPs[1]})

		stop := s.run(s.worker(queues.WorkerOptions{}, sleepingHandler(0)))
		s.expect(id, queues.Running, 1, time.Second)
		time.AfterFunc(time.Second, s.net.HealAll)
		s.must(stop())
		s.expect(id, queues.Ready, 0, 0)
	})
}

func TestWorkerCompletesTaskAfterOutage(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		id := s.fill("q", 1)
		s.run(s.worker(queues.WorkerOptions{Lease: time.Minute}, sleepingHandler(2*time.Second)))
		time.Sleep(time.Second)

		node := s.leaderOf("q")
		node.kill()
		time.Sleep(30 * time.Second) // longer than the client's timeout; a busy loop would stop the virtual clock
		node.start()

		time.Sleep(10 * time.Second)
		if fence := s.expect(id, queues.Completed, 1, 0).Fence; fence != 1 {
			s.t.Errorf("got %d leases, want 1", fence)
		}

		s.expect(s.fill("q", 1), queues.Completed, 1, 5*time.Second)
	})
}

func TestWorkerServesOtherQueuesWhileShardIsUnreachable(t *testing.T) {
	withWorker(t, 3, func(s *workerFixture) {
		other := "q"
		for i := 0; s.leaderOf(other) == s.leaderOf("q") || s.leaderOf(other) == nil || s.leaderOf("q") == nil; i++ {
			time.Sleep(10 * time.Second) // until leadership is balanced
			other = fmt.Sprint("q", i)
		}

		s.fill("q", 100)
		last := s.fill(other, 10)
		s.run(s.workerFor([]string{"q", other}, queues.WorkerOptions{StrictOrder: true, Concurrency: 2}, sleepingHandler(200*time.Millisecond)))
		time.Sleep(500 * time.Millisecond)
		s.disconnect(s.leaderOf("q"))
		s.expect(last, queues.Completed, 1, 3*time.Second)
	})
}

func TestWorkerFindsNewLeaderWhileIdle(t *testing.T) {
	withWorker(t, 3, func(s *workerFixture) {
		time.Sleep(10 * time.Second) // until leadership is balanced
		s.run(s.worker(queues.WorkerOptions{}, sleepingHandler(0)))
		time.Sleep(time.Second)
		s.leaderOf("q").powerCut(100)
		time.Sleep(3 * time.Second)
		s.expect(s.fill("q", 1), queues.Completed, 1, 7*time.Second)
	})
}

func TestWorkerReturnsErrorsThatRetriesCannotFix(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
		defer cancel()

		for _, names := range [][]string{{}, {"q", ""}} {
			if err := s.workerFor(names, queues.WorkerOptions{}, sleepingHandler(0)).Run(ctx); !errors.Is(err, client.ErrInvalid) {
				s.t.Errorf("queues %q: got %v, want ErrInvalid", names, err)
			}
		}

		for _, opts := range []queues.WorkerOptions{
			{Concurrency: -1}, {Lease: 30}, {StopTimeout: new(-time.Second)},
			{Schedules: map[string]queues.ScheduleConfig{"tick": {Cron: "often"}}},
		} {
			if err := s.worker(opts, sleepingHandler(0)).Run(ctx); !errors.Is(err, client.ErrInvalid) {
				s.t.Errorf("%+v: got %v, want ErrInvalid", opts, err)
			}
		}

		time.AfterFunc(time.Second, func() { _ = s.consumer.Close() })
		if err := s.worker(queues.WorkerOptions{}, sleepingHandler(0)).Run(ctx); !errors.Is(err, client.ErrClosed) {
			s.t.Errorf("got %v, want ErrClosed", err)
		}
	})
}

func TestWorkerGivesHungTaskOnlyOneSlot(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		var started atomic.Int32
		stop := s.run(s.worker(queues.WorkerOptions{Concurrency: 2}, func(_ context.Context, task *queues.Task) error {
			if task.Type == "hung" {
				started.Add(1)
				<-s.t.Context().Done()
			}
			return nil
		}))

		s.enqueue("q", "hung", nil, &queues.EnqueueOptions{Timeout: time.Second})
		time.Sleep(2 * time.Minute)
		s.expect(s.enqueue("q", "", nil, nil), queues.Completed, 1, time.Second)
		if n := started.Load(); n != 1 {
			t.Errorf("the hung handler was started %d times, want once", n)
		}

		s.enqueue("q", "hung", nil, &queues.EnqueueOptions{Timeout: time.Second})
		time.Sleep(2 * time.Minute)
		if err := stop(); !strings.Contains(fmt.Sprint(err), "all its handlers ignore their context") {
			t.Errorf("with all slots taken, Run returned %v", err)
		}
	})
}

func TestWorkerCompletesTaskAfterOutageLongerThanLease(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		s.run(s.worker(queues.WorkerOptions{Lease: 5 * time.Second}, sleepingHandler(2*time.Second)))
		id := s.enqueue("q", "", nil, &queues.EnqueueOptions{MaxAttempts: 1})
		s.expect(id, queues.Running, 1, time.Second)

		node := s.leaderOf("q")
		node.kill()
		time.Sleep(time.Minute)
		node.start()
		s.expect(id, queues.Completed, 1, 10*time.Second)
	})
}

func TestWorkerDoesNotTakeOverScheduleOfAnotherQueue(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		cleanup := map[string]queues.ScheduleConfig{"cleanup": {Cron: "@daily"}}
		s.run(s.worker(queues.WorkerOptions{Schedules: cleanup}, sleepingHandler(0)))
		time.Sleep(time.Second)

		err := s.workerFor([]string{"other"}, queues.WorkerOptions{Schedules: cleanup}, sleepingHandler(0)).Run(s.t.Context())
		if !errors.Is(err, client.ErrConflict) {
			t.Errorf("got %v, want a conflict", err)
		}
	})
}

func TestUnsetBackoffFieldsUseDefaults(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		s.run(s.worker(queues.WorkerOptions{}, func(context.Context, *queues.Task) error { return errors.New("broken") }))
		id := s.enqueue("q", "", nil, &queues.EnqueueOptions{Backoff: &queues.Backoff{Max: new(5 * time.Minute)}})
		time.Sleep(2 * time.Second)
		s.expect(id, queues.Retrying, 2, 0)
	})
}

func TestRunOneStopsLikeRun(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		h, expectCause := s.blockingHandler()
		w := s.worker(queues.WorkerOptions{Lease: time.Second}, h)
		id := s.fill("q", 1)

		// The handler outlives its first lease, so only heartbeats keep the attempt from being used up.
		ctx, cancel := context.WithTimeout(s.t.Context(), 5*time.Second)
		defer cancel()
		if task, err := w.RunOne(ctx); !errors.Is(err, context.DeadlineExceeded) {
			s.t.Errorf("got %+v, %v, want the error of the context", task, err)
		}

		expectCause(queues.ErrStopped)
		s.expect(id, queues.Ready, 0, 0)
	})
}

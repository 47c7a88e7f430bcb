package sdk_test

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"iter"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
)

// newQueue returns a queues client and a queue name that is not in use.
func newQueue(t *testing.T) (*queues.Service, string) {
	return cluster.ClientFor(t).Queues(), "sdk/" + rand.Text()
}

func itemsOf[T any](t *testing.T, list iter.Seq2[T, error]) (items []T) {
	t.Helper()
	for item, err := range list {
		if err != nil {
			t.Fatal(err)
		}
		items = append(items, item)
	}
	return items
}

// leasedTask enqueues a task and leases it.
func leasedTask(t *testing.T, q *queues.Service, queue string, opts *queues.EnqueueOptions) *queues.Task {
	t.Helper()
	if _, err := q.Enqueue(t.Context(), queue, "", nil, opts); err != nil {
		t.Fatal(err)
	}

	tasks, err := q.Lease(t.Context(), queue, &queues.LeaseOptions{Duration: time.Hour})
	if len(tasks) != 1 {
		t.Fatalf("got %d tasks, %v, want 1", len(tasks), err)
	}
	return tasks[0]
}

func TestLargestPayloadFitsInRequestsAndResponses(t *testing.T) {
	q, name := newQueue(t)
	payload := make([]byte, 256<<10)
	if _, err := q.Enqueue(t.Context(), name, "", payload, nil); err != nil {
		t.Fatal(err)
	}

	tasks, err := q.Lease(t.Context(), name, nil)
	if len(tasks) != 1 || len(tasks[0].Payload) != len(payload) {
		t.Fatalf("got %d tasks, %v, want one with the whole payload", len(tasks), err)
	}

	tasks[0].Result = payload[:100<<10]
	tasks[0].FollowUps = []queues.NewTask{{Payload: payload}}
	if _, err := q.Complete(t.Context(), tasks[0]); err != nil {
		t.Error(err)
	}
}

func TestEnqueueBatchSplitsLargeBatchAndKeepsOrder(t *testing.T) {
	q, name := newQueue(t)
	tasks := make([]queues.NewTask, 700)
	tasks[1].Payload, tasks[2].Payload = make([]byte, 256<<10), make([]byte, 1<<20)
	tasks[3].Options.Priority = -1
	tasks[4].Options.UniqueKey, tasks[650].Options.UniqueKey = "k", "k"
	results, err := q.EnqueueBatch(t.Context(), name, tasks)
	if !errors.Is(err, client.ErrInvalid) {
		t.Errorf("got %v, want the first error, ErrInvalid", err)
	}

	rejected := map[int]error{2: client.ErrInvalid, 3: client.ErrInvalid, 650: queues.ErrDuplicate}
	var got, want []string
	for i, r := range results {
		if !errors.Is(r.Err, rejected[i]) {
			t.Fatalf("task %d: got %v, want %v", i, r.Err, rejected[i])
		}
		if r.Err == nil {
			want = append(want, r.ID)
		}
	}

	for _, task := range itemsOf(t, q.List(t.Context(), name, nil)) {
		got = append(got, task.ID)
	}

	if !slices.Equal(got, want) {
		t.Errorf("got the tasks %v, want %v", got, want)
	}
}

func TestQueuesReturnTypedErrors(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	unique := &queues.EnqueueOptions{UniqueKey: "k"}
	task := leasedTask(t, q, name, unique)

	_, err := q.Enqueue(ctx, name, "", nil, unique)
	if d, ok := errors.AsType[*queues.DuplicateError](err); !ok || d.Holder != task.ID || !errors.Is(err, client.ErrConflict) {
		t.Errorf("a duplicate: got %v, want a conflict that reports task %s as the holder of the unique key", err, task.ID)
	}

	if _, err := q.Release(ctx, task, &queues.ReleaseOptions{Delay: time.Hour}); err != nil {
		t.Fatal(err)
	}
	if _, err := q.Complete(ctx, task); !errors.Is(err, queues.ErrLeaseLost) {
		t.Errorf("Complete after Release: got %v, want ErrLeaseLost", err)
	}
	if o, err := q.Retry(ctx, task.ID); o.State != queues.Ready {
		t.Errorf("Retry: got %v, %v, want ready", o, err)
	}
	if err := q.Delete(ctx, task.ID); err != nil {
		t.Fatal(err)
	}

	for id, want := range map[string]error{task.ID: client.ErrNotFound, "x": client.ErrInvalid} {
		if _, err := q.Get(ctx, id); !errors.Is(err, want) {
			t.Errorf("task %s: got %v, want %v", id, err, want)
		}
	}
}

func TestTasksOfLargestFairnessKeyCanBeCounted(t *testing.T) {
	q, name := newQueue(t)
	for _, key := range []string{"ann", "bob", "bob"} {
		if _, err := q.Enqueue(t.Context(), name, "", nil, &queues.EnqueueOptions{FairnessKey: key}); err != nil {
			t.Fatal(err)
		}
	}

	want := []queues.FairnessKeyStats{{FairnessKey: "bob", Ready: 2}, {FairnessKey: "ann", Ready: 1}}
	if got, err := q.GetQueue(t.Context(), name); err != nil || !slices.Equal(got.LargestFairnessKeys, want) {
		t.Errorf("got %+v, %v, want the keys %v", got, err, want)
	}
	if n, err := q.Count(t.Context(), name, &queues.ListOptions{FairnessKey: "bob"}); n != 2 {
		t.Errorf("got %d tasks, %v, want 2", n, err)
	}
}

func TestQueuesCanBeManaged(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	if _, err := q.ConfigureQueue(ctx, name, queues.QueueConfig{MaxAttempts: new(1), Timeout: new(2 * time.Hour)}); err != nil {
		t.Fatal(err)
	}

	task := leasedTask(t, q, name, nil)
	if o, err := q.Fail(ctx, task, errors.New("broken")); o.State != queues.Dead || task.Timeout != 2*time.Hour {
		t.Fatalf("got %v, %v and the timeout %v, want dead and 2h", o, err, task.Timeout)
	}

	if job, err := q.Discard(ctx, &queuespb.JobRequest{Queue: name, ErrorContains: "other"}); err != nil || job.Changed != 0 {
		t.Errorf("Discard: got %v, %v, want no change", job, err)
	}

	job, err := q.Redrive(ctx, &queuespb.JobRequest{Queue: name, ErrorContains: "broken"})
	if err != nil {
		t.Fatal(err)
	}

	if job, err := q.GetJob(ctx, name, job.JobId); job.GetChanged() != 1 {
		t.Errorf("Redrive: got %v, %v, want one change", job, err)
	}

	_, err = q.PauseQueue(ctx, name, nil)
	if list := itemsOf(t, q.ListQueues(ctx, &queues.ListQueuesOptions{Prefix: name})); len(list) != 1 || !list[0].Paused {
		t.Errorf("Pause: got %v, %v, want one paused queue", list, err)
	}

	if _, err := q.ResumeQueue(ctx, name, nil); err != nil {
		t.Fatal(err)
	}
	if queue, err := q.GetQueue(ctx, name); err != nil || queue.Paused || queue.Backlog != 1 {
		t.Errorf("Resume: got %v, %v, want an unpaused queue with a backlog of 1", queue, err)
	}

	if err := q.DeleteQueue(ctx, name, nil); !errors.Is(err, client.ErrConflict) {
		t.Errorf("DeleteQueue with a task: got %v, want ErrConflict", err)
	}

	err = q.DeleteQueue(ctx, name, &queues.DeleteQueueOptions{Force: true})
	if list := itemsOf(t, q.ListQueues(ctx, &queues.ListQueuesOptions{Prefix: name})); err != nil || len(list) != 0 {
		t.Errorf("DeleteQueue with Force: got %v, %v, want no queue", list, err)
	}
}

func TestQueuesManageSchedules(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()

	opts := &queues.PreviewScheduleOptions{Zone: "Asia/Tokyo", After: time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC), Count: 1}
	times, err := q.PreviewSchedule(ctx, "0 9 * * *", opts)
	if want := time.Date(2030, 1, 2, 0, 0, 0, 0, time.UTC); len(times) != 1 || !times[0].Equal(want) {
		t.Errorf("Preview: got %v, %v, want %v", times, err, want)
	}

	if _, err := q.PutSchedule(ctx, name, queues.ScheduleConfig{Cron: "@yearly", CatchUp: new(3)}, nil); err != nil {
		t.Fatal(err)
	}

	_, err = q.PauseSchedule(ctx, name)
	list := itemsOf(t, q.ListSchedules(ctx, &queues.ListSchedulesOptions{Prefix: name}))
	if len(list) != 1 || !list[0].Paused || *list[0].CatchUp != 3 {
		t.Errorf("got %v, %v, want one paused schedule that catches up 3 times", list, err)
	}

	if s, err := q.ResumeSchedule(ctx, name); err != nil || s.Paused {
		t.Errorf("ResumeSchedule: got %v, %v, want an unpaused schedule", s, err)
	}
	if err := q.DeleteSchedule(ctx, name); err != nil {
		t.Fatal(err)
	}
	if _, err := q.GetSchedule(ctx, name); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("a deleted schedule: got %v, want ErrNotFound", err)
	}
}

func TestQueuesCancelWorkflow(t *testing.T) {
	q, name := newQueue(t)
	if _, err := q.SubmitWorkflow(t.Context(), name, []queues.NewTask{{Name: "a", Queue: name}}); err != nil {
		t.Fatal(err)
	}

	if _, err := q.CancelWorkflow(t.Context(), name); err != nil {
		t.Fatal(err)
	}

	eventually(t, "the task is cancelled", func() bool {
		w, err := q.GetWorkflow(t.Context(), name)
		return err == nil && w.Tasks[0].State == queues.Cancelled
	})
}

func TestJobWithIDsAffectsOnlyGivenTasks(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	grouped := queues.NewTask{Options: queues.EnqueueOptions{Group: "g"}}
	added, err := q.EnqueueBatch(ctx, name, []queues.NewTask{{}, grouped, grouped})
	if err != nil {
		t.Fatal(err)
	}

	noIDs := &queuespb.JobRequest{Queue: name, Action: "delete", Group: "g"}
	if _, err := q.StartJobFor(ctx, noIDs, nil); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("no ids: got %v, want ErrInvalid", err)
	}

	oneID := &queuespb.JobRequest{Queue: name, Action: "cancel"}
	if job, err := q.StartJobFor(ctx, oneID, []string{added[0].ID}); job.GetChanged() != 1 {
		t.Errorf("one id: got %v, %v, want one change", job, err)
	}

	for opts, want := range map[queues.ListOptions]int{{}: 3, {State: queues.Cancelled}: 1, {Group: "g"}: 2, {State: queues.Dead}: 0} {
		if got, err := q.Count(ctx, name, &opts); got != want || err != nil {
			t.Errorf("Count(%+v): got %d, %v, want %d", opts, got, err, want)
		}
	}
}

func TestRunOneReturnsTaskAsStoredAfterItsAttempt(t *testing.T) {
	cases := map[string]struct {
		handlerErr func() error
		state      queues.State
		attempt    int
		result     string
		errorText  string
	}{
		"success":   {handlerErr: func() error { return nil }, state: queues.Completed, attempt: 1, result: "middleware, payload"},
		"error":     {handlerErr: func() error { return errors.New("broken") }, state: queues.Retrying, attempt: 1, errorText: "broken"},
		"panic":     {handlerErr: func() error { panic("boom") }, state: queues.Retrying, attempt: 1, errorText: "panic: boom"},
		"permanent": {handlerErr: func() error { return queues.Permanent(io.EOF) }, state: queues.Dead, attempt: 1, errorText: "EOF"},
		"postponed": {handlerErr: func() error { return queues.Postpone(time.Hour) }, state: queues.Scheduled},
	}

	for caseName, tc := range cases {
		t.Run(caseName, func(t *testing.T) {
			q, name := newQueue(t)
			opts := &queues.EnqueueOptions{Backoff: &queues.Backoff{Initial: new(time.Hour)}}
			id, err := q.EnqueueJSON(t.Context(), name, "echo", "payload", opts)
			if err != nil {
				t.Fatal(err)
			}

			w := q.NewWorker([]string{name}, &queues.WorkerOptions{Logger: slog.New(slog.DiscardHandler)})
			w.Use(func(next queues.Handler) queues.Handler {
				return func(ctx context.Context, task *queues.Task) error {
					task.Result = []byte("middleware, ")
					return next(ctx, task)
				}
			})
			w.Handle("echo", queues.JSON(func(_ context.Context, task *queues.Task, text string) error {
				task.Result = append(task.Result, text...)
				return tc.handlerErr()
			}))

			task, err := w.RunOne(t.Context())
			if err != nil || task == nil {
				t.Fatalf("got %v, %v, want a task", task, err)
			}
			if task.ID != id || task.State != tc.state || task.Attempt != tc.attempt {
				t.Errorf("got task %s %s with attempt %d, want %s %s with %d", task.ID, task.State, task.Attempt, id, tc.state, tc.attempt)
			}
			if string(task.Result) != tc.result || !strings.Contains(task.Error, tc.errorText) {
				t.Errorf("got the result %q and the error %q, want %q and %q", task.Result, task.Error, tc.result, tc.errorText)
			}
		})
	}
}

func TestRunOneRunsOneReadyTaskThatWorkerCanHandle(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	added, err := q.EnqueueBatch(ctx, name, []queues.NewTask{
		{Type: "unknown"},
		{Type: "known", Options: queues.EnqueueOptions{Delay: time.Hour}},
		{Type: "known"},
		{Type: "known"},
	})
	if err != nil {
		t.Fatal(err)
	}

	runs := 0
	w := q.NewWorker([]string{name + "/empty", name}, nil)
	w.Handle("known", func(context.Context, *queues.Task) error {
		runs++
		return nil
	})

	for i, want := range added[2:] {
		if task, err := w.RunOne(ctx); task == nil || task.ID != want.ID || runs != i+1 {
			t.Fatalf("got %+v, %v after %d runs, want task %s after %d", task, err, runs, want.ID, i+1)
		}
	}
	if task, err := w.RunOne(ctx); task != nil || err != nil {
		t.Errorf("without a ready task: got %+v, %v, want nil, nil", task, err)
	}
}

func TestRunOneReturnsErrorIfItCannotLease(t *testing.T) {
	q, name := newQueue(t)
	if _, err := q.NewWorker([]string{name}, nil).RunOne(t.Context()); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("without handlers: got %v, want ErrInvalid", err)
	}

	w := q.NewWorker([]string{name, ""}, nil)
	w.HandleDefault(func(context.Context, *queues.Task) error { return nil })
	if _, err := w.RunOne(t.Context()); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("with an invalid queue: got %v, want ErrInvalid", err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := w.RunOne(ctx); !errors.Is(err, context.Canceled) || !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("with a canceled context: got %v, want context.Canceled and ErrUnavailable", err)
	}
}

func TestEnqueueJSONRejectsPayloadThatCannotBeEncoded(t *testing.T) {
	q, name := newQueue(t)
	if _, err := q.EnqueueJSON(t.Context(), name, "", make(chan int), nil); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

package sdk_test

import (
	"crypto/rand"
	"errors"
	"iter"
	"slices"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
)

// newQueue returns a queues client and a queue name that is not in use.
func newQueue(t *testing.T) (*queues.Queues, string) {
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
func leasedTask(t *testing.T, q *queues.Queues, task queues.NewTask) *queues.Task {
	t.Helper()
	if _, err := q.Enqueue(t.Context(), task); err != nil {
		t.Fatal(err)
	}

	tasks, err := q.Lease(t.Context(), queues.LeaseRequest{Queue: task.Queue, Duration: time.Hour})
	if len(tasks) != 1 {
		t.Fatalf("got %d tasks, %v, want 1", len(tasks), err)
	}
	return tasks[0]
}

func TestEnqueueBatchSplitsLargeBatchAndKeepsOrder(t *testing.T) {
	q, name := newQueue(t)
	tasks := make([]queues.NewTask, 700)
	tasks[1].Payload, tasks[2].Payload = make([]byte, 200_000), make([]byte, 1<<20)
	tasks[3].Priority = -1
	tasks[4].UniqueKey, tasks[650].UniqueKey = "k", "k"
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

	for _, task := range itemsOf(t, q.Tasks(t.Context(), queues.Filter{Queue: name})) {
		got = append(got, task.ID)
	}

	if !slices.Equal(got, want) {
		t.Errorf("got the tasks %v, want %v", got, want)
	}
}

func TestQueuesReturnTypedErrors(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	unique := queues.NewTask{Queue: name, UniqueKey: "k"}
	task := leasedTask(t, q, unique)

	_, err := q.Enqueue(ctx, unique)
	if d, ok := errors.AsType[*queues.DuplicateError](err); !ok || d.Holder != task.ID || !errors.Is(err, client.ErrConflict) {
		t.Errorf("a duplicate: got %v, want a conflict that reports task %s as the holder of the unique key", err, task.ID)
	}

	if _, err := q.Release(ctx, task, time.Hour); err != nil {
		t.Fatal(err)
	}
	if _, err := q.Complete(ctx, task); !errors.Is(err, queues.ErrLeaseLost) {
		t.Errorf("Complete after Release: got %v, want ErrLeaseLost", err)
	}
	if o, err := q.Retry(ctx, task.ID); o.State != queues.Ready {
		t.Errorf("Retry: got %v, %v, want ready", o, err)
	}
	if err := q.DeleteTask(ctx, task.ID); err != nil {
		t.Fatal(err)
	}

	for id, want := range map[string]error{task.ID: client.ErrNotFound, "x": client.ErrInvalid} {
		if _, err := q.Task(ctx, id); !errors.Is(err, want) {
			t.Errorf("task %s: got %v, want %v", id, err, want)
		}
	}
}

func TestQueuesCanBeManaged(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	if _, err := q.Configure(ctx, name, queues.Settings{MaxAttempts: new(1), Timeout: new(2 * time.Hour)}); err != nil {
		t.Fatal(err)
	}

	task := leasedTask(t, q, queues.NewTask{Queue: name})
	if o, err := q.Fail(ctx, task, errors.New("broken")); o.State != queues.Dead || task.Timeout != 2*time.Hour {
		t.Fatalf("got %v, %v and the timeout %v, want dead and 2h", o, err, task.Timeout)
	}

	if job, err := q.Discard(ctx, queues.Filter{Queue: name, ErrorContains: "other"}); err != nil || job.Changed != 0 {
		t.Errorf("Discard: got %v, %v, want no change", job, err)
	}

	job, err := q.Redrive(ctx, queues.Filter{Queue: name, ErrorContains: "broken"})
	if err != nil {
		t.Fatal(err)
	}

	if job, err := q.Job(ctx, name, job.JobId); job.GetChanged() != 1 {
		t.Errorf("Redrive: got %v, %v, want one change", job, err)
	}

	err = q.Pause(ctx, name, "")
	if list := itemsOf(t, q.List(ctx, name)); len(list) != 1 || !list[0].Paused {
		t.Errorf("Pause: got %v, %v, want one paused queue", list, err)
	}

	err = q.Resume(ctx, name, "")
	if queue, _ := q.Queue(ctx, name); queue.GetPaused() || queue.GetBacklog() != 1 {
		t.Errorf("Resume: got %v, %v, want an unpaused queue with a backlog of 1", queue, err)
	}

	if err := q.DeleteQueue(ctx, name); !errors.Is(err, client.ErrConflict) {
		t.Errorf("DeleteQueue with a task: got %v, want ErrConflict", err)
	}
}

func TestQueuesManageSchedules(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()

	times, err := q.Preview(ctx, "0 9 * * *", "Asia/Tokyo", time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC), 1)
	if want := time.Date(2030, 1, 2, 0, 0, 0, 0, time.UTC); len(times) != 1 || !times[0].Equal(want) {
		t.Errorf("Preview: got %v, %v, want %v", times, err, want)
	}

	if _, err := q.PutSchedule(ctx, queues.NewSchedule{Name: name, Cron: "@yearly", CatchUp: new(3)}); err != nil {
		t.Fatal(err)
	}

	_, err = q.PauseSchedule(ctx, name)
	if list := itemsOf(t, q.Schedules(ctx, name)); len(list) != 1 || !list[0].Paused || list[0].CatchUp != 3 {
		t.Errorf("got %v, %v, want one paused schedule that catches up 3 times", list, err)
	}

	if s, err := q.ResumeSchedule(ctx, name); err != nil || s.Paused {
		t.Errorf("ResumeSchedule: got %v, %v, want an unpaused schedule", s, err)
	}
	if err := q.DeleteSchedule(ctx, name); err != nil {
		t.Fatal(err)
	}
	if _, err := q.Schedule(ctx, name); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("a deleted schedule: got %v, want ErrNotFound", err)
	}
}

func TestQueuesCancelWorkflow(t *testing.T) {
	q, name := newQueue(t)
	if _, err := q.Submit(t.Context(), name, []queues.NewTask{{Name: "a", Queue: name}}); err != nil {
		t.Fatal(err)
	}

	if _, err := q.CancelWorkflow(t.Context(), name); err != nil {
		t.Fatal(err)
	}

	eventually(t, "the task is cancelled", func() bool {
		w, err := q.Workflow(t.Context(), name)
		return err == nil && w.Tasks[0].State == string(queues.Cancelled)
	})
}

func TestStartJobForAffectsOnlyGivenTasks(t *testing.T) {
	q, name := newQueue(t)
	ctx := t.Context()
	all := queues.Filter{Queue: name}
	added, err := q.EnqueueBatch(ctx, name, []queues.NewTask{{}, {Group: "g"}, {Group: "g"}})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := q.StartJobFor(ctx, queues.DeleteTasks, all, nil); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("no ids: got %v, want ErrInvalid", err)
	}
	if job, err := q.StartJobFor(ctx, queues.CancelTasks, all, []string{added[0].ID}); job.GetChanged() != 1 {
		t.Errorf("one id: got %v, %v, want one change", job, err)
	}

	for f, want := range map[queues.Filter]int{
		all: 3, {Queue: name, State: queues.Cancelled}: 1, {Queue: name, Group: "g"}: 2, {Queue: name, State: queues.Dead}: 0,
	} {
		if got, err := q.Count(ctx, f); got != want || err != nil {
			t.Errorf("Count(%+v): got %d, %v, want %d", f, got, err, want)
		}
	}
}

package holdfasttest_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
)

// recorder records a fatal failure instead of failing the test.
type recorder struct {
	testing.TB
	message string
}

func (r *recorder) Fatalf(format string, args ...any) {
	r.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

// wantFailure checks that assert fails with a message that contains all parts.
func wantFailure(t *testing.T, assert func(testing.TB), parts ...string) {
	t.Helper()
	r := &recorder{TB: t}
	var wg sync.WaitGroup
	wg.Go(func() { assert(r) })
	wg.Wait()

	for _, part := range parts {
		if !strings.Contains(r.message, part) {
			t.Errorf("got the failure %q, want one with %q", r.message, part)
		}
	}
}

// must returns value, and panics on an error.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// onBothClusters runs a test on a cluster of its own and on the shared one.
func onBothClusters(t *testing.T, test func(*testing.T, *holdfasttest.Cluster)) {
	t.Run("own", func(t *testing.T) { test(t, holdfasttest.Start(t, 1)) })
	t.Run("shared", func(t *testing.T) { test(t, shared) })
}

var quiet = &queues.WorkerOptions{Logger: slog.New(slog.DiscardHandler)}

type welcome struct {
	To string
	ID int64
}

func TestRequireEnqueuedReturnsTheMatchingTask(t *testing.T) {
	onBothClusters(t, func(t *testing.T, cluster *holdfasttest.Cluster) {
		q := cluster.ClientFor(t).Queues()
		queue := holdfasttest.Name(t)
		cluster.RequireNotEnqueued(t, queue, "welcome", nil)

		ann := must(q.EnqueueJSON(t.Context(), queue, "welcome", welcome{To: "ann", ID: 1 << 60}, nil))
		bob := must(q.Enqueue(t.Context(), queue, "welcome", []byte("bob"), &queues.EnqueueOptions{Delay: day}))
		bill := must(q.Enqueue(t.Context(), queue, "bill", nil, nil))

		for _, tc := range []struct {
			taskType string
			opts     *holdfasttest.TaskOptions
			want     string
		}{
			{"bill", nil, bill},
			{"welcome", &holdfasttest.TaskOptions{State: queues.Scheduled}, bob},
			{"welcome", &holdfasttest.TaskOptions{Payload: []byte("bob")}, bob},
			{"welcome", &holdfasttest.TaskOptions{JSON: map[string]any{"ID": int64(1 << 60), "To": "ann"}}, ann},
		} {
			if got := cluster.RequireEnqueued(t, queue, tc.taskType, tc.opts).ID; got != tc.want {
				t.Errorf("got task %s for %s with %+v, want %s", got, tc.taskType, tc.opts, tc.want)
			}
		}

		cluster.RequireNotEnqueued(t, queue, "reminder", nil)
		cluster.RequireNotEnqueued(t, queue, "bill", &holdfasttest.TaskOptions{State: queues.Completed})
		cluster.RequireNotEnqueued(t, queue, "welcome", &holdfasttest.TaskOptions{JSON: welcome{To: "ann", ID: 1<<60 + 1}})

		wantFailure(t, func(t testing.TB) { cluster.RequireEnqueued(t, queue, "welcome", nil) }, `want one task of type "welcome"`, "found 2")
		wantFailure(t, func(t testing.TB) { cluster.RequireNotEnqueued(t, queue, "bill", nil) },
			`want no task of type "bill"`, "found 1:\n  type \"bill\", payload ``: ready")
	})
}

func TestAssertionsWorkDuringCleanup(t *testing.T) {
	onBothClusters(t, func(t *testing.T, cluster *holdfasttest.Cluster) {
		name := holdfasttest.Name(t)
		t.Cleanup(func() {
			cluster.RequireNotEnqueued(t, name, "welcome", nil)
			cluster.RequireNotSent(t, name, name, nil)
		})
	})
}

func TestRequireEnqueuedSaysWhatTheQueueHasInstead(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	must(cluster.Client().Queues().EnqueueJSON(t.Context(), "mail", "welcome", welcome{To: "ann"}, nil))

	wantFailure(t, func(t testing.TB) {
		cluster.RequireEnqueued(t, "mail", "welcome", &holdfasttest.TaskOptions{JSON: json.RawMessage(`{"To":"bob"}`)})
	}, "with JSON `{\"To\":\"bob\"}`, found 0", "payload `{\"To\":\"ann\",\"ID\":0}`: ready")
	wantFailure(t, func(t testing.TB) { cluster.RequireEnqueued(t, "mial", "welcome", nil) }, `queue "mial", found 0. The queue has: nothing`)
	wantFailure(t, func(t testing.TB) {
		cluster.RequireNotEnqueued(t, "mail", "welcome", &holdfasttest.TaskOptions{JSON: func() {}})
	}, "encode TaskOptions.JSON")
}

func TestWorkOneRunsFollowUpsInOtherQueues(t *testing.T) {
	onBothClusters(t, func(t *testing.T, cluster *holdfasttest.Cluster) {
		q := cluster.ClientFor(t).Queues()
		var names []string // enough to span shards
		for range 6 {
			names = append(names, holdfasttest.Name(t))
		}

		w := q.NewWorker(names, quiet)
		w.Handle("step", queues.JSON(func(_ context.Context, task *queues.Task, i int) error {
			if i+1 < len(names) {
				task.FollowUps = []queues.NewTask{{Queue: names[i+1], Type: "step", Payload: fmt.Append(nil, i+1)}}
			}
			return nil
		}))

		must(q.EnqueueJSON(t.Context(), names[0], "step", 0, nil))
		for _, name := range names {
			if task := cluster.WorkOne(t, w); task.Queue != name || task.State != queues.Completed {
				t.Fatalf("got a %s task of queue %s, want a completed one of %s", task.State, task.Queue, name)
			}
		}
	})
}

func TestWorkOneSaysWhenTasksBecomeReady(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	q := cluster.Client().Queues()
	w := q.NewWorker([]string{"mail", "sms"}, quiet)
	workOne := func(t testing.TB) { cluster.WorkOne(t, w) }
	wantFailure(t, workOne, "run a task", "the worker has no handlers")

	w.Handle("welcome", func(context.Context, *queues.Task) error { return errors.New("mailbox full") })
	backoff := &queues.Backoff{Initial: new(90 * time.Minute), Jitter: new(0.0)}
	must(q.Enqueue(t.Context(), "mail", "welcome", nil, &queues.EnqueueOptions{MaxAttempts: 2, Backoff: backoff}))
	if task := cluster.WorkOne(t, w); task.State != queues.Retrying || task.Error != "mailbox full" {
		t.Fatalf("got state %s and error %q, want a retry after the handler's error", task.State, task.Error)
	}
	wantFailure(t, workOne, "no task is ready", "retrying, ready in 1h", `attempt 1, error "mailbox full"`, `Queue "sms" has: nothing`)

	cluster.Advance(90 * time.Minute)
	if task := cluster.WorkOne(t, w); task.State != queues.Dead || task.Attempt != 2 {
		t.Fatalf("got state %s after attempt %d, want dead after 2", task.State, task.Attempt)
	}

	must(q.Enqueue(t.Context(), "sms", "code", nil, nil))
	wantFailure(t, workOne, `type "code"`, "A ready task needs a worker with its handler")
}

func TestWorkOneFailsOnSharedClusterWithoutTask(t *testing.T) {
	t.Parallel() // it waits for five seconds
	w := shared.ClientFor(t).Queues().NewWorker([]string{holdfasttest.Name(t)}, quiet)
	w.HandleDefault(func(context.Context, *queues.Task) error { return nil })
	wantFailure(t, func(t testing.TB) { shared.WorkOne(t, w) }, "no task is ready", "has: nothing")
}

func TestRequireSentWaitsForDueDeliveries(t *testing.T) {
	onBothClusters(t, func(t *testing.T, cluster *holdfasttest.Cluster) {
		notify := cluster.ClientFor(t).Notifications()
		template := holdfasttest.Name(t)
		must(notify.PutTemplate(t.Context(), template, notifications.TemplateConfig{
			Channels: []notifications.Channel{notifications.InApp, notifications.Email},
			Content:  []notifications.Content{{Title: "Hello", Body: "Hi"}},
		}))

		ann, bob, eve := holdfasttest.Name(t), holdfasttest.Name(t), holdfasttest.Name(t)
		cluster.RequireNotSent(t, template, ann, nil)
		wantFailure(t, func(t testing.TB) { cluster.RequireSent(t, template, ann, nil) }, "found 0. The user's log has: nothing")

		job := must(notify.Send(t.Context(), template, []string{ann, bob}, nil)).JobID
		wantFailure(t, func(t testing.TB) { cluster.RequireNotSent(t, template, bob, nil) }, "want no notification", "found 1", "in_app ")
		if got := cluster.RequireSent(t, template, ann, &holdfasttest.NotificationOptions{Channel: notifications.InApp}).JobID; got != job {
			t.Errorf("got a notification of job %s, want %s", got, job)
		}
		cluster.RequireNotSent(t, "another", ann, nil)

		byEmail := &holdfasttest.NotificationOptions{Channel: notifications.Email}
		cluster.RequireNotSent(t, template, ann, byEmail)
		wantFailure(t, func(t testing.TB) { cluster.RequireSent(t, template, ann, byEmail) }, "on channel email, found 0", "email skipped (no_")

		must(notify.Send(t.Context(), template, []string{ann}, nil))
		wantFailure(t, func(t testing.TB) { cluster.RequireSent(t, template, ann, nil) }, "want one notification", "found 2")

		must(notify.Send(t.Context(), template, []string{eve}, &notifications.SendOptions{At: cluster.Now().Add(90 * time.Minute)}))
		cluster.RequireNotSent(t, template, eve, nil)
		wantFailure(t, func(t testing.TB) { cluster.RequireSent(t, template, eve, nil) }, "found 0", "in_app pending", "due in 1h")
	})
}

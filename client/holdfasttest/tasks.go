package holdfasttest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
)

// TaskOptions narrows down the tasks that [Cluster.RequireEnqueued] and [Cluster.RequireNotEnqueued] look for.
type TaskOptions struct {
	// State is the task's current state. By default, all tasks match, including finished ones.
	State queues.State
	// Payload, if not nil, is the exact payload.
	Payload []byte
	// JSON, if not nil, is the value that was passed to EnqueueJSON, or another one with the same encoding. The order of fields and
	// white space do not matter.
	JSON any
}

// RequireEnqueued returns the task of a type in a queue. It fails the test unless exactly one task matches, so it also detects duplicates.
//
// The cluster adds some tasks in the background, such as follow-ups in other queues. A cluster from Start finishes that work first. On
// the shared cluster of Main, a missing task is awaited for five seconds.
func (c *Cluster) RequireEnqueued(t testing.TB, queue, taskType string, opts *TaskOptions) *queues.Task {
	t.Helper()
	want := newTaskFilter(t, queue, taskType, opts)
	cl := c.dialSettled(t)
	defer cl.Close()

	var all, matches []*queues.Task
	c.retryIfShared(t, func() bool {
		t.Helper()
		all = listTasks(t, cl, queue)
		matches = filter(all, want.matches)
		return len(matches) > 0
	})

	if len(matches) != 1 {
		t.Fatalf("holdfasttest: want one task %s, found %d. The queue has:%s", want, len(matches), lines(all, c.describeTask))
	}
	return matches[0]
}

// RequireNotEnqueued fails the test if a queue has a matching task of a type. A cluster from Start first finishes its background work. On
// the shared cluster of Main, a follow-up or a task of a workflow may still be on its way to the queue.
func (c *Cluster) RequireNotEnqueued(t testing.TB, queue, taskType string, opts *TaskOptions) {
	t.Helper()
	want := newTaskFilter(t, queue, taskType, opts)
	cl := c.dialSettled(t)
	defer cl.Close()

	if matches := filter(listTasks(t, cl, queue), want.matches); len(matches) > 0 {
		t.Fatalf("holdfasttest: want no task %s, found %d:%s", want, len(matches), lines(matches, c.describeTask))
	}
}

// WorkOne runs one attempt of a ready task with [queues.Worker.RunOne], and returns the task as it is stored afterwards. It fails the
// test if the worker finds no ready task, after waiting for background work as [Cluster.RequireEnqueued] does.
//
// A handler that fails does not fail the test: check the task's State and Error.
func (c *Cluster) WorkOne(t testing.TB, w *queues.Worker) *queues.Task {
	t.Helper()
	cl := c.dialSettled(t)
	defer cl.Close()

	var task *queues.Task
	c.retryIfShared(t, func() bool {
		t.Helper()
		var err error
		if task, err = w.RunOne(contextOf(t)); err != nil {
			t.Fatalf("holdfasttest: run a task: %v", err)
		}
		return task != nil
	})
	if task != nil {
		return task
	}

	var found strings.Builder
	for _, queue := range w.Queues() {
		tasks := listTasks(t, cl, queue)
		fmt.Fprintf(&found, "\nQueue %q has:%s", queue, lines(tasks, c.describeTask))

		if len(filter(tasks, func(task *queues.Task) bool { return task.State == queues.Ready })) > 0 {
			found.WriteString("\nA ready task needs a worker with its handler and labels, and a queue that is neither paused nor at a limit.")
		}
	}
	t.Fatalf("holdfasttest: no task is ready for the worker.%s", &found)
	return nil
}

func listTasks(t testing.TB, cl *client.Client, queue string) []*queues.Task {
	t.Helper()
	tasks, err := client.Collect(cl.Queues().List(contextOf(t), queue, nil))
	if err != nil {
		t.Fatalf("holdfasttest: list the tasks of queue %q: %v", queue, err)
	}
	return tasks
}

// describeTask returns a line for a failure message.
func (c *Cluster) describeTask(task *queues.Task) string {
	text := fmt.Sprintf("type %q, payload %#.200q: %s", task.Type, task.Payload, task.State)
	if task.State == queues.Scheduled || task.State == queues.Retrying {
		text += fmt.Sprintf(", ready in %v", c.until(task.RunAt))
	}
	if task.Error != "" {
		text += fmt.Sprintf(", attempt %d, error %.200q", task.Attempt, task.Error)
	}
	return text
}

// until returns the time from the cluster's time to at, rounded up to a second so that advancing by it reaches at.
func (c *Cluster) until(at time.Time) time.Duration {
	return (at.Sub(c.Now()) + time.Second - 1).Truncate(time.Second)
}

// taskFilter selects tasks of a queue.
type taskFilter struct {
	TaskOptions
	queue, taskType string
	encodedJSON     []byte // nil unless JSON is set
}

func newTaskFilter(t testing.TB, queue, taskType string, opts *TaskOptions) taskFilter {
	t.Helper()
	f := taskFilter{queue: queue, taskType: taskType}
	if opts != nil {
		f.TaskOptions = *opts
	}

	if f.JSON != nil {
		var err error
		if f.encodedJSON, err = json.Marshal(f.JSON); err != nil {
			t.Fatalf("holdfasttest: encode TaskOptions.JSON: %v", err)
		}
	}
	return f
}

func (f taskFilter) matches(task *queues.Task) bool {
	switch {
	case task.Type != f.taskType:
		return false
	case f.State != "" && task.State != f.State:
		return false
	case f.Payload != nil && !bytes.Equal(task.Payload, f.Payload):
		return false
	}
	return f.JSON == nil || equalJSON(task.Payload, f.encodedJSON)
}

func (f taskFilter) String() string {
	text := fmt.Sprintf("of type %q in queue %q", f.taskType, f.queue)
	if f.State != "" {
		text += fmt.Sprintf(" in state %s", f.State)
	}
	if f.Payload != nil {
		text += fmt.Sprintf(" with payload %#.200q", f.Payload)
	}
	if f.JSON != nil {
		text += fmt.Sprintf(" with JSON %#.200q", f.encodedJSON)
	}
	return text
}

// equalJSON reports whether a and b are valid JSON with the same value.
func equalJSON(a, b []byte) bool {
	var values [2]any
	for i, text := range [][]byte{a, b} {
		d := json.NewDecoder(bytes.NewReader(text))
		d.UseNumber() // large ids that differ can round to the same float64
		if !json.Valid(text) || d.Decode(&values[i]) != nil {
			return false
		}
	}
	return reflect.DeepEqual(values[0], values[1])
}

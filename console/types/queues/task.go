package queues

import (
	"encoding/base64"
	"slices"
	"time"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

type taskView struct {
	Task     *pb.Task
	Revealed bool // the user asked to see the payload
	Family   *family
}

func showTask(r *page.Request) (any, error) {
	r.Title = "Task " + r.Get("id")
	revealed := r.Get("payload") == "show"
	task, err := page.Load(r, pb.NewTasksClient(r.Conn).GetTask, &pb.TaskRequest{TaskId: r.Get("id"), OmitPayload: !revealed})
	if err != nil {
		return nil, err
	}

	if revealed {
		r.Live = "" // no live updates, so that the payload is read only once per user request
	}
	return &taskView{Task: task, Revealed: revealed, Family: familyOf(r, task)}, nil
}

// event is an entry in a task's timeline. If the event finished an attempt, Ran is the duration of that attempt.
type event struct {
	*pb.Transition
	Ran time.Duration
}

// Events returns the timeline, newest first.
func (d *taskView) Events() []event {
	events := make([]event, len(d.Task.Timeline))
	for i, x := range d.Task.Timeline {
		if events[i].Transition = x; i > 0 && events[i-1].Event == "leased" {
			events[i].Ran = x.At.AsTime().Sub(events[i-1].At.AsTime())
		}
	}

	slices.Reverse(events)
	return events
}

// payloadText formats a payload for display: binary data as base64, JSON indented, and other text unchanged.
func payloadText(b []byte) string {
	if !utf8.Valid(b) || slices.Contains(b, 0) {
		return "base64: " + base64.StdEncoding.EncodeToString(b)
	}
	return page.JSON(b)
}

func retryTask(r *page.Request) (page.Done, error) {
	id := r.Get("id")
	outcome, err := pb.NewTasksClient(r.Conn).Retry(r.Context(), &pb.TaskRequest{TaskId: id})
	return page.Done{Message: "Task " + id + " is " + outcome.GetState(), Command: page.Command("queue", "retry", id)}, err
}

func planEndLease(r *page.Request) (page.Plan, error) {
	id := r.Get("id")
	return page.Plan{
		Title: "End the lease of task " + id, Command: page.Command("queue", "retry", id, "--force"), Button: "End the lease",
		Steps: []string{"The task is due again at once. Do this only if its worker is dead: otherwise it runs twice at the same time."},
	}, nil
}

func endLease(r *page.Request) (page.Done, error) {
	_, err := pb.NewTasksClient(r.Conn).Retry(r.Context(), &pb.TaskRequest{TaskId: r.Get("id"), Force: true})
	return page.Done{Message: "Ended the lease of task " + r.Get("id")}, err
}

func planCancelTask(r *page.Request) (page.Plan, error) {
	id := r.Get("id")
	return page.Plan{Title: "Cancel task " + id, Steps: []string{taskActions["cancel"].effect}, Command: page.Command("queue", "cancel", id), Button: "Cancel the task"}, nil
}

func cancelTask(r *page.Request) (page.Done, error) {
	_, err := pb.NewTasksClient(r.Conn).Cancel(r.Context(), &pb.TaskRequest{TaskId: r.Get("id")})
	return page.Done{Message: "Cancelled task " + r.Get("id")}, err
}

func planDeleteTask(r *page.Request) (page.Plan, error) {
	id := r.Get("id")
	return page.Plan{Title: "Discard task " + id, Steps: []string{taskActions["delete"].effect}, Command: page.Command("queue", "delete", id), Button: "Discard"}, nil
}

func deleteTask(r *page.Request) (page.Done, error) {
	_, err := pb.NewTasksClient(r.Conn).DeleteTask(r.Context(), &pb.TaskRequest{TaskId: r.Get("id")})
	return page.Done{Message: "Discarded task " + r.Get("id"), To: page.URL("tasks", "queue", r.Text("queue"), "state", r.Get("state"))}, err
}

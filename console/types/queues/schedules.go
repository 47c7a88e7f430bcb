package queues

import (
	"context"
	"net/url"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// nextRuns is the number of upcoming runs that the page of a schedule lists.
const nextRuns = 10

func listSchedules(r *page.Request) (any, error) {
	req := &pb.ListSchedulesRequest{Prefix: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor")}
	return page.Load(r, pb.NewSchedulesClient(r.Conn).ListSchedules, req)
}

type scheduleView struct {
	*pb.Schedule
	Runs []time.Time // in the schedule's zone
}

func showSchedule(r *page.Request) (any, error) {
	d, client := &scheduleView{}, pb.NewSchedulesClient(r.Conn)
	r.Title += " " + r.Text("name")

	r.GoRequired(func(ctx context.Context) (err error) {
		if d.Schedule, err = client.GetSchedule(ctx, &pb.ScheduleRequest{Name: r.Text("name")}); err != nil || d.Paused || d.NextRunAt == nil {
			return err
		}

		zone, err := time.LoadLocation(d.Zone)
		if err != nil {
			return err
		}

		d.Runs = []time.Time{d.NextRunAt.AsTime().In(zone)}
		later, err := client.Preview(ctx, &pb.PreviewRequest{Cron: d.Cron, Zone: d.Zone, After: d.NextRunAt, Next: nextRuns - 1})
		for _, text := range later.GetTimes() {
			at, err := time.Parse(time.RFC3339, text)
			if err != nil {
				return err
			}
			d.Runs = append(d.Runs, at)
		}

		return err
	})

	return d, r.Wait()
}

func pauseSchedule(r *page.Request) (page.Done, error) {
	_, err := pb.NewSchedulesClient(r.Conn).PauseSchedule(r.Context(), &pb.ScheduleRequest{Name: r.Text("name")})
	return schedulePauseOutcome(r.Text("name"), "Paused ", "pause", "resume"), err
}

func resumeSchedule(r *page.Request) (page.Done, error) {
	_, err := pb.NewSchedulesClient(r.Conn).ResumeSchedule(r.Context(), &pb.ScheduleRequest{Name: r.Text("name")})
	return schedulePauseOutcome(r.Text("name"), "Resumed ", "resume", "pause"), err
}

func runSchedule(r *page.Request) (page.Done, error) {
	name := r.Text("name")
	task, err := pb.NewSchedulesClient(r.Conn).RunSchedule(r.Context(), &pb.ScheduleRequest{Name: name})
	return page.Done{
		Message: "Enqueued task " + task.GetTaskId(), Command: form.Command("queue schedule run", nil, name), To: page.URL("task", "id", task.GetTaskId()),
	}, err
}

// schedulePauseOutcome returns the outcome of pausing or resuming a schedule. Its undo form submits the opposite verb.
func schedulePauseOutcome(name, message, verb, opposite string) page.Done {
	return page.Done{
		Message: message + name, Command: form.Command("queue schedule "+verb, nil, name),
		Undo: &page.Form{Path: "schedule-" + opposite, Values: url.Values{"name": {name}}},
	}
}

func planDeleteSchedule(r *page.Request) (page.Plan, error) {
	name := r.Text("name")
	return page.Plan{
		Title: "Delete the recurring task " + name, Steps: []string{"It enqueues no more tasks. Existing tasks stay."},
		Command: form.Command("queue schedule delete", nil, name), Button: "Delete", Name: name,
	}, nil
}

func deleteSchedule(r *page.Request) (page.Done, error) {
	_, err := pb.NewSchedulesClient(r.Conn).DeleteSchedule(r.Context(), &pb.ScheduleRequest{Name: r.Text("name")})
	return page.Done{Message: "Deleted " + r.Text("name"), To: "schedules"}, err
}

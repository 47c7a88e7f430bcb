package queues

import (
	"context"
	"fmt"
	"iter"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Schedule is a stored schedule. schedules.proto describes its fields.
type Schedule = pb.Schedule

// NewSchedule describes a recurring task (a cron job). The cluster enqueues one task for each occurrence.
type NewSchedule struct {
	Name string
	// Cron has five fields as in crontab, a name such as "@daily", or an interval such as "@every 90s".
	Cron string
	// Zone is an IANA time zone. The default is UTC.
	Zone string
	// Task is the task to enqueue. Its queue defaults to "default", and its type to Name.
	Task NewTask
	// CatchUp is the maximum number of missed occurrences to enqueue after an outage. The most recent ones are chosen. The default
	// is 1.
	CatchUp *int
}

func (q *Queues) schedules() pb.SchedulesClient { return pb.NewSchedulesClient(q.c.Retrying()) }

// PutSchedule creates or replaces a schedule. A paused schedule stays paused, and the next run time is kept if Cron and Zone are
// unchanged.
func (q *Queues) PutSchedule(ctx context.Context, s NewSchedule) (*Schedule, error) {
	return q.putSchedule(ctx, s, false)
}

// putSchedule implements PutSchedule. If keepQueue is true, it fails when a schedule with this name already exists for a different
// queue.
func (q *Queues) putSchedule(ctx context.Context, s NewSchedule, keepQueue bool) (*Schedule, error) {
	return q.schedules().PutSchedule(ctx, &pb.PutScheduleRequest{
		Name: s.Name, Cron: s.Cron, Zone: s.Zone, Task: s.Task.proto(), CatchUp: optional(s.CatchUp, clampUint32), KeepQueue: keepQueue,
	})
}

// Schedule returns a schedule.
func (q *Queues) Schedule(ctx context.Context, name string) (*Schedule, error) {
	return q.schedules().GetSchedule(ctx, &pb.ScheduleRequest{Name: name})
}

// DeleteSchedule deletes a schedule. Tasks that it has already enqueued are not affected.
func (q *Queues) DeleteSchedule(ctx context.Context, name string) error {
	_, err := q.schedules().DeleteSchedule(ctx, &pb.ScheduleRequest{Name: name})
	return err
}

// PauseSchedule stops a schedule from enqueuing tasks until ResumeSchedule is called.
func (q *Queues) PauseSchedule(ctx context.Context, name string) (*Schedule, error) {
	return q.schedules().PauseSchedule(ctx, &pb.ScheduleRequest{Name: name})
}

// ResumeSchedule resumes a schedule at its next occurrence. Occurrences during the pause are skipped.
func (q *Queues) ResumeSchedule(ctx context.Context, name string) (*Schedule, error) {
	return q.schedules().ResumeSchedule(ctx, &pb.ScheduleRequest{Name: name})
}

// RunSchedule enqueues the task of a schedule now, even if the schedule is paused, and returns the task's id. The scheduled times
// do not change.
func (q *Queues) RunSchedule(ctx context.Context, name string) (id string, err error) {
	resp, err := q.schedules().RunSchedule(ctx, &pb.ScheduleRequest{Name: name})
	return resp.GetTaskId(), convertError(err)
}

// Schedules yields the schedules whose names begin with prefix, ordered by name. It stops after the first error.
func (q *Queues) Schedules(ctx context.Context, prefix string) iter.Seq2[*Schedule, error] {
	return conn.Pages("", func(token string) ([]*Schedule, string, error) {
		resp, err := q.schedules().ListSchedules(ctx, &pb.ListSchedulesRequest{Prefix: prefix, PageToken: token})
		return resp.GetSchedules(), resp.GetNextPageToken(), err
	})
}

// Preview returns the next n occurrences of a cron expression. If after is zero, it starts from now.
func (q *Queues) Preview(ctx context.Context, cron, zone string, after time.Time, n int) ([]time.Time, error) {
	resp, err := q.schedules().Preview(ctx, &pb.PreviewRequest{Cron: cron, Zone: zone, After: conn.Timestamp(after), Next: clampUint32(n)})
	if err != nil {
		return nil, err
	}

	times := make([]time.Time, len(resp.Times))
	for i, text := range resp.Times {
		if times[i], err = time.Parse(time.RFC3339, text); err != nil {
			return nil, fmt.Errorf("holdfast: invalid response: %w", err)
		}
	}
	return times, nil
}

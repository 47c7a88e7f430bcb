package queues

import (
	"context"
	"fmt"
	"iter"
	"time"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// ScheduleConfig describes a recurring task (a cron job). The cluster enqueues one task for each occurrence.
type ScheduleConfig struct {
	// Cron is required. It has five fields as in crontab, a name such as "@daily", or an interval such as "@every 90s".
	Cron string
	// Zone is an IANA time zone, such as "Europe/Berlin". The default is UTC.
	Zone string
	// Task is the task to enqueue. Its queue defaults to "default", and its type to the name of the schedule. It cannot have the
	// options RunAt, ExpiresAt and DependsOn.
	Task NewTask
	// CatchUp is the maximum number of missed occurrences to enqueue after an outage, up to 1,000. The most recent ones are chosen.
	// The default is 1.
	CatchUp *int
}

// Schedule is a stored schedule.
type Schedule struct {
	Name string
	ScheduleConfig

	Paused bool
	// Restored reports that the schedule is paused only because it was restored from a backup.
	Restored bool

	NextRunAt time.Time
	// LastRunAt is zero before the first occurrence.
	LastRunAt time.Time
	// SkippedRuns counts the occurrences that were skipped because the task's unique key was taken or they were beyond CatchUp.
	// LastSkippedAt is the latest of them.
	SkippedRuns   int64
	LastSkippedAt time.Time

	UpdatedAt time.Time
	// Author is the principal that last put the schedule, such as "key:shop".
	Author string
}

// PutScheduleOptions has the optional arguments of [Service.PutSchedule].
type PutScheduleOptions struct {
	// KeepQueue makes the call fail with a client.ErrConflict if the schedule exists for a different queue. All services share the
	// names of schedules, so such a schedule probably belongs to another service.
	KeepQueue bool
}

// PutSchedule creates or replaces a schedule. A paused schedule stays paused, and the next run time is kept if Cron and Zone are
// unchanged, so every process of a service may call it at startup.
func (s *Service) PutSchedule(ctx context.Context, name string, config ScheduleConfig, opts *PutScheduleOptions) (*Schedule, error) {
	req := config.proto(name)
	req.KeepQueue = orZero(opts).KeepQueue
	return scheduleResult(s.schedules().PutSchedule(ctx, req))
}

// GetSchedule returns a schedule.
func (s *Service) GetSchedule(ctx context.Context, name string) (*Schedule, error) {
	return scheduleResult(s.schedules().GetSchedule(ctx, &queuespb.ScheduleRequest{Name: name}))
}

// ListSchedulesOptions selects schedules.
type ListSchedulesOptions struct {
	// Prefix selects the schedules whose names begin with it.
	Prefix string
}

// ListSchedules yields schedules, ordered by name.
func (s *Service) ListSchedules(ctx context.Context, opts *ListSchedulesOptions) iter.Seq2[*Schedule, error] {
	prefix := orZero(opts).Prefix
	return conn.Convert(conn.Pages("", func(token string) ([]*queuespb.Schedule, string, error) {
		resp, err := s.schedules().ListSchedules(ctx, &queuespb.ListSchedulesRequest{Prefix: prefix, PageToken: token})
		return resp.GetSchedules(), resp.GetNextPageToken(), err
	}), scheduleOf)
}

// DeleteSchedule deletes a schedule. Tasks that it has already enqueued are not affected.
func (s *Service) DeleteSchedule(ctx context.Context, name string) error {
	_, err := s.schedules().DeleteSchedule(ctx, &queuespb.ScheduleRequest{Name: name})
	return err
}

// PauseSchedule stops a schedule from enqueuing tasks until ResumeSchedule is called.
func (s *Service) PauseSchedule(ctx context.Context, name string) (*Schedule, error) {
	return scheduleResult(s.schedules().PauseSchedule(ctx, &queuespb.ScheduleRequest{Name: name}))
}

// ResumeSchedule resumes a schedule at its next occurrence. Occurrences during the pause are skipped.
func (s *Service) ResumeSchedule(ctx context.Context, name string) (*Schedule, error) {
	return scheduleResult(s.schedules().ResumeSchedule(ctx, &queuespb.ScheduleRequest{Name: name}))
}

// RunSchedule enqueues the task of a schedule now, even if the schedule is paused, and returns the task's id. The scheduled times
// do not change.
func (s *Service) RunSchedule(ctx context.Context, name string) (id string, err error) {
	resp, err := s.schedules().RunSchedule(ctx, &queuespb.ScheduleRequest{Name: name})
	return resp.GetTaskId(), convertError(err)
}

// PreviewScheduleOptions has the optional arguments of [Service.PreviewSchedule].
type PreviewScheduleOptions struct {
	// Zone is an IANA time zone. The default is UTC.
	Zone string
	// After is the time after which the occurrences begin. The default is now.
	After time.Time
	// Count is the number of occurrences, at most 1,000. The default is 5.
	Count int
}

// PreviewSchedule returns the next occurrences of a cron expression. It stores nothing.
func (s *Service) PreviewSchedule(ctx context.Context, cron string, opts *PreviewScheduleOptions) ([]time.Time, error) {
	o := orZero(opts)
	req := &queuespb.PreviewRequest{Cron: cron, Zone: o.Zone, After: conn.Timestamp(o.After), Next: clampUint32(o.Count)}
	resp, err := s.schedules().Preview(ctx, req)
	if err != nil {
		return nil, err
	}

	times := make([]time.Time, len(resp.Times))
	for i, text := range resp.Times {
		if times[i], err = time.Parse(time.RFC3339, text); err != nil {
			return nil, fmt.Errorf("%w: invalid response: %w", conn.ErrInternal, err)
		}
	}
	return times, nil
}

func (s *Service) schedules() queuespb.SchedulesClient {
	return queuespb.NewSchedulesClient(s.c.Retrying())
}

func (c ScheduleConfig) proto(name string) *queuespb.PutScheduleRequest {
	return &queuespb.PutScheduleRequest{
		Name:    name,
		Cron:    c.Cron,
		Zone:    c.Zone,
		Task:    c.Task.proto(),
		CatchUp: optional(c.CatchUp, clampUint32),
	}
}

func scheduleResult(s *queuespb.Schedule, err error) (*Schedule, error) {
	if err != nil {
		return nil, err
	}
	return scheduleOf(s), nil
}

func scheduleOf(s *queuespb.Schedule) *Schedule {
	return &Schedule{
		Name:           s.Name,
		ScheduleConfig: ScheduleConfig{Cron: s.Cron, Zone: s.Zone, Task: newTaskOf(s.Task), CatchUp: new(int(s.CatchUp))},
		Paused:         s.Paused,
		Restored:       s.Restored,
		NextRunAt:      conn.TimeOf(s.NextRunAt),
		LastRunAt:      conn.TimeOf(s.LastRunAt),
		SkippedRuns:    int64(s.SkippedRuns),
		LastSkippedAt:  conn.TimeOf(s.LastSkippedAt),
		UpdatedAt:      conn.TimeOf(s.UpdatedAt),
		Author:         s.Author,
	}
}

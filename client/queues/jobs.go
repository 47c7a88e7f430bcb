package queues

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// StartJob starts a bulk operation on the tasks of a queue that exist now and match the filters of a [queuespb.JobRequest]. Queue and
// Action ("retry", "cancel" or "delete") are required, and so is All if no filter is set. TaskIds is a client.ErrInvalid; use
// [Service.StartJobFor] to select tasks by id.
//
// A small job is done when StartJob returns. A larger job continues in the background, and GetJob returns its progress.
func (s *Service) StartJob(ctx context.Context, req *queuespb.JobRequest) (*queuespb.Job, error) {
	if err := rejectTaskIDs(req); err != nil {
		return nil, err
	}
	return s.queues().StartJob(ctx, req)
}

// StartJobFor is like [Service.StartJob], but the job acts only on the tasks with the given ids, at most 1,000. It needs no other
// filter. A nil or empty list of ids is a client.ErrInvalid.
func (s *Service) StartJobFor(ctx context.Context, req *queuespb.JobRequest, ids []string) (*queuespb.Job, error) {
	if err := rejectTaskIDs(req); err != nil {
		return nil, err
	}
	if len(ids) == 0 { // the job would select tasks regardless of their id
		return nil, fmt.Errorf("%w: the list of task ids is empty", conn.ErrInvalid)
	}

	withIDs := &queuespb.JobRequest{TaskIds: ids}
	proto.Merge(withIDs, req)
	return s.queues().StartJob(ctx, withIDs)
}

// Redrive starts a job that retries the dead tasks that match a [queuespb.JobRequest]. Only Queue is required. It is
// [Service.StartJob] with the action "retry" and the state Dead.
func (s *Service) Redrive(ctx context.Context, req *queuespb.JobRequest) (*queuespb.Job, error) {
	if err := rejectTaskIDs(req); err != nil {
		return nil, err
	}
	return s.queues().Redrive(ctx, req)
}

// Discard is like [Service.Redrive], but deletes the dead tasks.
func (s *Service) Discard(ctx context.Context, req *queuespb.JobRequest) (*queuespb.Job, error) {
	if err := rejectTaskIDs(req); err != nil {
		return nil, err
	}
	return s.queues().Discard(ctx, req)
}

// rejectTaskIDs rejects a request that has TaskIds. Otherwise a program that collects ids in that field would work until the day it
// finds none: a nil list is not a filter, so the job would then select tasks regardless of their id.
func rejectTaskIDs(req *queuespb.JobRequest) error {
	if req.GetTaskIds() != nil {
		return fmt.Errorf("%w: pass task ids to StartJobFor, not in TaskIds", conn.ErrInvalid)
	}
	return nil
}

// GetJob returns the progress of a job as a [queuespb.Job], or a client.ErrNotFound. A finished job is kept for a day.
func (s *Service) GetJob(ctx context.Context, queue, id string) (*queuespb.Job, error) {
	return s.queues().GetJob(ctx, &queuespb.GetJobRequest{Queue: queue, JobId: id})
}

// StopJob ends a job early, and returns its progress as a [queuespb.Job].
func (s *Service) StopJob(ctx context.Context, queue, id string) (*queuespb.Job, error) {
	return s.queues().StopJob(ctx, &queuespb.GetJobRequest{Queue: queue, JobId: id})
}

// ResumeRestored resumes the queues and schedules that a restore has paused, and returns how many it resumed. Those that were
// already paused at the time of the backup stay paused. After an error, call it again to resume the rest.
func (s *Service) ResumeRestored(ctx context.Context) (queues, schedules int, err error) {
	for queue, err := range s.ListQueues(ctx, nil) {
		if err != nil {
			return queues, 0, err
		}
		if !queue.Restored {
			continue
		}

		if _, err := s.ResumeQueue(ctx, queue.Name, nil); err != nil {
			return queues, 0, err
		}
		queues++
	}

	for schedule, err := range s.ListSchedules(ctx, nil) {
		if err != nil {
			return queues, schedules, err
		}
		if !schedule.Restored {
			continue
		}

		if _, err := s.ResumeSchedule(ctx, schedule.Name); err != nil {
			return queues, schedules, err
		}
		schedules++
	}

	return queues, schedules, nil
}

// CancelRestored cancels the tasks that were due before dueBefore in all queues that a restore has paused, and returns how many it
// cancelled. Call it before ResumeRestored, so that workers do not repeat work that the original cluster has done. After an error,
// call it again to cancel the rest. Queues listed in except are skipped.
func (s *Service) CancelRestored(ctx context.Context, dueBefore time.Time, except ...string) (cancelled int, _ error) {
	const pollInterval = 100 * time.Millisecond
	for queue, err := range s.ListQueues(ctx, nil) {
		if err != nil {
			return cancelled, err
		}
		if !queue.Restored || slices.Contains(except, queue.Name) {
			continue
		}

		// Force the cancellation: running tasks were leased to workers of the original cluster, so there is no need to wait for the
		// leases to expire.
		req := &queuespb.JobRequest{Queue: queue.Name, Action: "cancel", DueBefore: timestamppb.New(dueBefore), Force: true}
		job, err := s.StartJob(ctx, req)
		for err == nil && !job.Done {
			_ = sleep.For(ctx, pollInterval) // if ctx has ended, the next call fails
			job, err = s.GetJob(ctx, job.Queue, job.JobId)
		}
		if err != nil {
			return cancelled, err
		}
		cancelled += int(job.Changed)
	}

	return cancelled, nil
}

package queues

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// The statistics of a queue, and the progress of a bulk operation on tasks. queues.proto describes their fields.
type (
	Queue = pb.Queue
	Job   = pb.Job
)

func (q *Queues) api() pb.QueuesClient { return pb.NewQueuesClient(q.c.Retrying()) }

// Queue returns the settings and statistics of a queue. A queue that was never used is empty.
func (q *Queues) Queue(ctx context.Context, name string) (*Queue, error) {
	return q.api().GetQueue(ctx, &pb.QueueRequest{Queue: name})
}

// List yields the queues whose names begin with prefix, ordered by name. It stops after the first error.
func (q *Queues) List(ctx context.Context, prefix string) iter.Seq2[*Queue, error] {
	return conn.Pages("", func(token string) ([]*Queue, string, error) {
		resp, err := q.api().ListQueues(ctx, &pb.ListQueuesRequest{Prefix: prefix, PageToken: token})
		return resp.GetQueues(), resp.GetNextPageToken(), err
	})
}

// Settings are changes to a queue. Fields that are nil keep their value.
type Settings struct {
	// These are the defaults for new tasks, and for finished tasks that are retried; see NewTask.
	MaxAttempts *int
	Backoff     *Backoff
	Timeout     *time.Duration
	// MaxRunning limits the number of running tasks across all workers. 0 means no limit.
	MaxRunning *int
	// MaxRunningByType limits the running tasks of individual types. Types that are not in the map keep their limit.
	MaxRunningByType map[string]int
	// MaxRunningPerKey limits the running tasks that share a NewTask.FairnessKey.
	MaxRunningPerKey *int
	// RatePolicy is the name of a rate-limit policy. Leasing a task takes one token from it. Empty means none. With the scope
	// "client", each queue has its own limit. With the scope "resource", all queues of the policy share one limit.
	RatePolicy *string
	// Retention is how long finished tasks are kept, except dead and failed ones. The default is a day.
	Retention *time.Duration
	// DeadRetention is how long dead and failed tasks are kept. The default, 0, keeps them until they are deleted.
	DeadRetention *time.Duration
}

// Configure changes the settings of a queue.
func (q *Queues) Configure(ctx context.Context, queue string, s Settings) (*Queue, error) {
	byType := make(map[string]uint32)
	for taskType, n := range s.MaxRunningByType {
		byType[taskType] = clampUint32(n)
	}

	seconds := time.Duration.Seconds
	return q.api().Configure(ctx, &pb.ConfigureRequest{
		Queue: queue, MaxAttempts: optional(s.MaxAttempts, clampUint32), Backoff: s.Backoff.proto(), Timeout: optional(s.Timeout, seconds),
		MaxRunning: optional(s.MaxRunning, clampUint32), MaxRunningByType: byType, RatePolicy: s.RatePolicy,
		Retention: optional(s.Retention, seconds), DeadRetention: optional(s.DeadRetention, seconds),
		MaxRunningPerKey: optional(s.MaxRunningPerKey, clampUint32),
	})
}

// DeleteQueue deletes the settings and statistics of a queue without tasks.
func (q *Queues) DeleteQueue(ctx context.Context, name string) error {
	_, err := q.api().DeleteQueue(ctx, &pb.DeleteQueueRequest{Queue: name})
	return err
}

// Pause stops leasing tasks of one type, or all tasks if taskType is empty. Tasks can still be enqueued and completed.
func (q *Queues) Pause(ctx context.Context, queue, taskType string) error {
	_, err := q.api().Pause(ctx, &pb.PauseRequest{Queue: queue, Type: taskType})
	return err
}

// Resume undoes Pause.
func (q *Queues) Resume(ctx context.Context, queue, taskType string) error {
	_, err := q.api().Resume(ctx, &pb.PauseRequest{Queue: queue, Type: taskType})
	return err
}

// ResumeRestored resumes the queues and schedules that a restore has paused, and returns how many it resumed. Those that were
// already paused at the time of the backup stay paused. After an error, call it again to resume the rest.
func (q *Queues) ResumeRestored(ctx context.Context) (queues, schedules int, err error) {
	for queue, err := range q.List(ctx, "") {
		if queue.GetRestored() {
			if err = q.Resume(ctx, queue.Queue, ""); err == nil {
				queues++
			}
		}

		if err != nil {
			return queues, 0, err
		}
	}

	for s, err := range q.Schedules(ctx, "") {
		if s.GetRestored() {
			if _, err = q.ResumeSchedule(ctx, s.Name); err == nil {
				schedules++
			}
		}

		if err != nil {
			return queues, schedules, err
		}
	}

	return queues, schedules, nil
}

// CancelRestored cancels the tasks that were due before dueBefore in all queues that a restore has paused, and returns how many it
// cancelled. Call it before ResumeRestored, so that workers do not repeat work that the original cluster has done. After an error,
// call it again to cancel the rest. Queues listed in except are skipped.
func (q *Queues) CancelRestored(ctx context.Context, dueBefore time.Time, except ...string) (cancelled int, _ error) {
	const pollInterval = 100 * time.Millisecond
	for queue, err := range q.List(ctx, "") {
		if err != nil {
			return cancelled, err
		}
		if !queue.Restored || slices.Contains(except, queue.Queue) {
			continue
		}

		// Force the cancellation: running tasks were leased to workers of the original cluster, so there is no need to wait for the
		// leases to expire.
		req := &pb.JobRequest{Queue: queue.Queue, Action: string(CancelTasks), DueBefore: timestamppb.New(dueBefore), Force: true}
		job, err := q.api().StartJob(ctx, req)
		for err == nil && !job.Done {
			_ = sleep.For(ctx, pollInterval) // if ctx has ended, the next call fails
			job, err = q.Job(ctx, job.Queue, job.JobId)
		}
		if err != nil {
			return cancelled, err
		}
		cancelled += int(job.Changed)
	}

	return cancelled, nil
}

// Filter selects the tasks of a queue that match all fields that are set. Queue is required.
type Filter struct {
	Queue                       string
	State                       State
	Type, Group, ErrorContains  string
	CreatedAfter, CreatedBefore time.Time
	// All confirms that a job applies to every task of the queue. It is required if no other filter is set.
	All bool
}

// Tasks yields the matching tasks, oldest first. It stops after the first error.
func (q *Queues) Tasks(ctx context.Context, f Filter) iter.Seq2[*Task, error] {
	return conn.Pages("", func(token string) ([]*Task, string, error) {
		resp, err := q.listTasks(ctx, f, token, 0)
		return tasksOf(resp.GetTasks()), resp.GetNextPageToken(), err
	})
}

// Count returns the number of matching tasks. If f filters by anything other than State and Type, Count has to list the tasks, which is
// slow in a large queue.
func (q *Queues) Count(ctx context.Context, f Filter) (int, error) {
	resp, err := q.listTasks(ctx, f, "", 1)
	for n := 0; err == nil; resp, err = q.listTasks(ctx, f, resp.NextPageToken, 0) {
		if resp.Total != nil {
			return int(*resp.Total), nil
		}
		if n += len(resp.Tasks); resp.NextPageToken == "" {
			return n, nil
		}
	}
	return 0, err
}

func (q *Queues) listTasks(ctx context.Context, f Filter, token string, size uint32) (*pb.ListTasksResponse, error) {
	return q.api().ListTasks(ctx, &pb.ListTasksRequest{
		Queue: f.Queue, State: string(f.State), Type: f.Type, Group: f.Group, ErrorContains: f.ErrorContains,
		CreatedAfter: conn.Timestamp(f.CreatedAfter), CreatedBefore: conn.Timestamp(f.CreatedBefore), PageToken: token, PageSize: size,
	})
}

// Action is what a bulk job (see StartJob) does with each task.
type Action string

// The actions of jobs.
const (
	RetryTasks  Action = "retry"
	CancelTasks Action = "cancel"
	DeleteTasks Action = "delete"
)

// StartJob starts a bulk operation that applies an action to the matching tasks that exist now: to at most limit tasks, or to all
// if limit is 0. A small job is done when StartJob returns. A larger job continues in the background; Job returns its progress.
func (q *Queues) StartJob(ctx context.Context, a Action, f Filter, limit int) (*Job, error) {
	if limit < 0 {
		return nil, fmt.Errorf("%w: the limit is negative", conn.ErrInvalid)
	}
	return q.startJob(ctx, a, f, limit, nil)
}

// StartJobFor is like StartJob, but applies only to the tasks in ids (1 to 1,000) that also match f.
func (q *Queues) StartJobFor(ctx context.Context, a Action, f Filter, ids []string) (*Job, error) {
	if len(ids) == 0 { // the request would select all tasks
		return nil, fmt.Errorf("%w: the list of task ids is empty", conn.ErrInvalid)
	}
	return q.startJob(ctx, a, f, 0, ids)
}

func (q *Queues) startJob(ctx context.Context, a Action, f Filter, limit int, ids []string) (*Job, error) {
	return q.api().StartJob(ctx, &pb.JobRequest{
		Queue: f.Queue, State: string(f.State), Type: f.Type, Group: f.Group, ErrorContains: f.ErrorContains,
		CreatedAfter: conn.Timestamp(f.CreatedAfter), CreatedBefore: conn.Timestamp(f.CreatedBefore), Action: string(a), Limit: nilIfZero(clampUint32(limit)),
		TaskIds: ids, All: f.All,
	})
}

// Redrive starts a job that retries the matching dead-letter tasks.
func (q *Queues) Redrive(ctx context.Context, f Filter) (*Job, error) {
	f.State = Dead
	return q.StartJob(ctx, RetryTasks, f, 0)
}

// Discard starts a job that deletes the matching dead-letter tasks.
func (q *Queues) Discard(ctx context.Context, f Filter) (*Job, error) {
	f.State = Dead
	return q.StartJob(ctx, DeleteTasks, f, 0)
}

// Job returns the progress of a job. A finished job is kept for a day.
func (q *Queues) Job(ctx context.Context, queue, id string) (*Job, error) {
	return q.api().GetJob(ctx, &pb.GetJobRequest{Queue: queue, JobId: id})
}

// StopJob ends a job early.
func (q *Queues) StopJob(ctx context.Context, queue, id string) (*Job, error) {
	return q.api().StopJob(ctx, &pb.GetJobRequest{Queue: queue, JobId: id})
}

package queues

import (
	"context"
	"iter"
	"time"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// QueueConfig has the settings of a queue. In [Service.ConfigureQueue], a nil field keeps its value. In a [Queue], it means that the
// default applies.
//
// Quotas, tags and the settings for SQS clients are administrative, and ConfigureQueue leaves them unchanged; see [queuespb.ConfigureRequest].
type QueueConfig struct {
	// These are the defaults for new tasks, and for finished tasks that are retried; see [EnqueueOptions].
	MaxAttempts *int
	Backoff     *Backoff
	Timeout     *time.Duration
	// MaxRunning limits the number of running tasks across all workers. 0 means no limit.
	MaxRunning *int
	// MaxRunningByType limits the running tasks of individual types. Types that are not in the map keep their limit.
	MaxRunningByType map[string]int
	// MaxRunningPerKey limits the running tasks that share a EnqueueOptions.FairnessKey.
	MaxRunningPerKey *int
	// RatePolicy is the name of a rate-limit policy. Leasing a task takes one token from it. Empty means none. With the scope
	// "client", each queue has its own limit. With the scope "resource", all queues of the policy share one limit.
	RatePolicy *string
	// Retention is how long finished tasks are kept, except dead and failed ones. The default is a day.
	Retention *time.Duration
	// DeadRetention is how long dead and failed tasks are kept. The default, 0, keeps them until they are deleted.
	DeadRetention *time.Duration
}

// Queue has the settings and statistics of a queue.
type Queue struct {
	Name string
	QueueConfig

	Paused bool
	// Restored reports that the queue is paused only because it was restored from a backup.
	Restored bool

	// Depth counts the stored tasks by state.
	Depth Counts
	// Backlog is the number of running tasks, plus the ready tasks that pauses and MaxRunning would allow to start. Use it to
	// autoscale workers.
	Backlog int
	// ReadyByPriority counts the ready tasks by priority.
	ReadyByPriority map[int]int
	// OldestReady is how long the oldest ready task has been ready.
	OldestReady time.Duration
	// Types has the statistics of each task type. ListQueues leaves it out.
	Types []TypeStats
	// LargestFairnessKeys has the 10 fairness keys with the most ready tasks, largest first. ListQueues leaves it out.
	LargestFairnessKeys []FairnessKeyStats
	// Bytes is the size of all stored tasks.
	Bytes int64

	// Totals counts the events since the queue was created.
	Totals Events
	// Rates has the events per second over the last minute.
	Rates Events
	// WaitTime is the time from ready to leased, and RunTime from leased to completed, in the last minutes.
	WaitTime Latency
	RunTime  Latency

	// JobIDs lists the bulk jobs in progress; see [Service.GetJob].
	JobIDs []string
	// Outbox is the number of follow-ups and dependency notifications in transit from this queue to other queues.
	Outbox int
}

// Counts has the number of tasks in each [State].
type Counts struct {
	Waiting   int
	Scheduled int
	Ready     int
	Running   int
	Retrying  int
	Completed int
	Dead      int
	Cancelled int
	Expired   int
	Failed    int
	Skipped   int
}

// TypeStats has the statistics of one task type in a queue.
type TypeStats struct {
	Type   string
	Paused bool
	Depth  Counts
}

// FairnessKeyStats has the statistics of one fairness key in a queue.
type FairnessKeyStats struct {
	FairnessKey string
	Ready       int
	// Running includes cancelled tasks whose lease has not ended.
	Running int
}

// Events has the totals or the rates of the events in a queue.
type Events struct {
	Enqueued  float64
	Leased    float64
	Completed float64
	// Failed counts attempts, not tasks.
	Failed        float64
	LeasesExpired float64
	Dead          float64
	// Dropped counts the follow-ups and scheduled runs whose unique key was taken.
	Dropped float64
	// Expired counts the tasks that reached their deadline.
	Expired float64
}

// Latency has percentiles, estimated from a histogram.
type Latency struct{ P50, P95, P99 time.Duration }

// GetQueue returns the settings and statistics of a queue. Queues need not be created, so a queue that was never used is empty, and
// not an error.
func (s *Service) GetQueue(ctx context.Context, name string) (*Queue, error) {
	return queueResult(s.queues().GetQueue(ctx, &queuespb.QueueRequest{Queue: name}))
}

// ListQueuesOptions selects queues.
type ListQueuesOptions struct {
	// Prefix selects the queues whose names begin with it.
	Prefix string
}

// ListQueues yields queues, ordered by name.
func (s *Service) ListQueues(ctx context.Context, opts *ListQueuesOptions) iter.Seq2[*Queue, error] {
	prefix := orZero(opts).Prefix
	return conn.Convert(conn.Pages("", func(token string) ([]*queuespb.Queue, string, error) {
		resp, err := s.queues().ListQueues(ctx, &queuespb.ListQueuesRequest{Prefix: prefix, PageToken: token})
		return resp.GetQueues(), resp.GetNextPageToken(), err
	}), queueOf)
}

// ConfigureQueue changes the settings that are set in config. It creates the queue if it does not exist yet.
func (s *Service) ConfigureQueue(ctx context.Context, name string, config QueueConfig) (*Queue, error) {
	return queueResult(s.queues().Configure(ctx, config.proto(name)))
}

// DeleteQueueOptions has the optional arguments of [Service.DeleteQueue].
type DeleteQueueOptions struct {
	// Force deletes the tasks first, including running ones. With more than 1,000 tasks, the deletion continues in the background,
	// and the queue is kept if it receives new tasks or settings in the meantime.
	Force bool
}

// DeleteQueue deletes the settings and statistics of a queue. Without Force, a queue that has tasks, even finished ones, is rejected
// with a client.ErrConflict. Deleting a missing queue is not an error.
func (s *Service) DeleteQueue(ctx context.Context, name string, opts *DeleteQueueOptions) error {
	_, err := s.queues().DeleteQueue(ctx, &queuespb.DeleteQueueRequest{Queue: name, Force: orZero(opts).Force})
	return err
}

// PauseOptions selects what [Service.PauseQueue] and [Service.ResumeQueue] apply to.
type PauseOptions struct {
	// Type selects the tasks of one type. The default is the whole queue. The pause of a type is independent of the pause of its queue.
	Type string
}

// PauseQueue stops workers from leasing tasks. Tasks can still be enqueued and completed. If the queue does not exist, the error is a
// client.ErrNotFound: to pause a queue before its first task, call ConfigureQueue first.
func (s *Service) PauseQueue(ctx context.Context, name string, opts *PauseOptions) (*Queue, error) {
	return queueResult(s.queues().Pause(ctx, &queuespb.PauseRequest{Queue: name, Type: orZero(opts).Type}))
}

// ResumeQueue undoes a PauseQueue with the same options.
func (s *Service) ResumeQueue(ctx context.Context, name string, opts *PauseOptions) (*Queue, error) {
	return queueResult(s.queues().Resume(ctx, &queuespb.PauseRequest{Queue: name, Type: orZero(opts).Type}))
}

func (s *Service) queues() queuespb.QueuesClient { return queuespb.NewQueuesClient(s.c.Retrying()) }

func (c QueueConfig) proto(name string) *queuespb.ConfigureRequest {
	return &queuespb.ConfigureRequest{
		Queue:            name,
		MaxAttempts:      optional(c.MaxAttempts, clampUint32),
		Backoff:          c.Backoff.proto(),
		Timeout:          optional(c.Timeout, time.Duration.Seconds),
		MaxRunning:       optional(c.MaxRunning, clampUint32),
		MaxRunningByType: convertValues(c.MaxRunningByType, clampUint32),
		MaxRunningPerKey: optional(c.MaxRunningPerKey, clampUint32),
		RatePolicy:       c.RatePolicy,
		Retention:        optional(c.Retention, time.Duration.Seconds),
		DeadRetention:    optional(c.DeadRetention, time.Duration.Seconds),
	}
}

func queueConfigOf(c *queuespb.ConfigureRequest) QueueConfig {
	if c == nil {
		return QueueConfig{}
	}
	return QueueConfig{
		MaxAttempts:      optional(c.MaxAttempts, intOf),
		Backoff:          backoffOf(c.Backoff),
		Timeout:          optional(c.Timeout, conn.Seconds),
		MaxRunning:       optional(c.MaxRunning, intOf),
		MaxRunningByType: convertValues(c.MaxRunningByType, intOf),
		MaxRunningPerKey: optional(c.MaxRunningPerKey, intOf),
		RatePolicy:       c.RatePolicy,
		Retention:        optional(c.Retention, conn.Seconds),
		DeadRetention:    optional(c.DeadRetention, conn.Seconds),
	}
}

func queueResult(q *queuespb.Queue, err error) (*Queue, error) {
	if err != nil {
		return nil, err
	}
	return queueOf(q), nil
}

func queueOf(q *queuespb.Queue) *Queue {
	readyByPriority := make(map[int]int, len(q.ReadyByPriority))
	for priority, n := range q.ReadyByPriority {
		readyByPriority[int(priority)] = int(n)
	}

	return &Queue{
		Name:            q.Queue,
		QueueConfig:     queueConfigOf(q.Settings),
		Paused:          q.Paused,
		Restored:        q.Restored,
		Depth:           countsOf(q.Depth),
		Backlog:         int(q.Backlog),
		ReadyByPriority: readyByPriority,
		OldestReady:     conn.Seconds(q.OldestReadySeconds),
		Types:           convertAll(q.Types, typeStatsOf),
		Bytes:           int64(q.Bytes),
		Totals:          eventsOf(q.Totals),
		Rates:           eventsOf(q.Rates),
		WaitTime:        latencyOf(q.WaitSeconds),
		RunTime:         latencyOf(q.RunSeconds),
		JobIDs:          q.JobIds,
		Outbox:          int(q.Outbox),

		LargestFairnessKeys: convertAll(q.LargestFairnessKeys, fairnessKeyStatsOf),
	}
}

func countsOf(c *queuespb.Counts) Counts {
	return Counts{
		Waiting:   int(c.GetWaiting()),
		Scheduled: int(c.GetScheduled()),
		Ready:     int(c.GetReady()),
		Running:   int(c.GetRunning()),
		Retrying:  int(c.GetRetrying()),
		Completed: int(c.GetCompleted()),
		Dead:      int(c.GetDead()),
		Cancelled: int(c.GetCancelled()),
		Expired:   int(c.GetExpired()),
		Failed:    int(c.GetFailed()),
		Skipped:   int(c.GetSkipped()),
	}
}

func typeStatsOf(t *queuespb.TypeStats) TypeStats {
	return TypeStats{Type: t.Type, Paused: t.Paused, Depth: countsOf(t.Depth)}
}

func fairnessKeyStatsOf(k *queuespb.FairnessKeyStats) FairnessKeyStats {
	return FairnessKeyStats{FairnessKey: k.FairnessKey, Ready: int(k.Ready), Running: int(k.Running)}
}

func eventsOf(e *queuespb.Events) Events {
	return Events{
		Enqueued:      e.GetEnqueued(),
		Leased:        e.GetLeased(),
		Completed:     e.GetCompleted(),
		Failed:        e.GetFailed(),
		LeasesExpired: e.GetLeasesExpired(),
		Dead:          e.GetDead(),
		Dropped:       e.GetDropped(),
		Expired:       e.GetExpired(),
	}
}

func latencyOf(l *queuespb.Latency) Latency {
	return Latency{P50: conn.Seconds(l.GetP50()), P95: conn.Seconds(l.GetP95()), P99: conn.Seconds(l.GetP99())}
}

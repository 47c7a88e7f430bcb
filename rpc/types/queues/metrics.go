package queues

import (
	"cmp"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// maxLabeledQueues bounds label cardinality: only this many queues, those with the most tasks, get their own label value. The rest are
	// aggregated under otherQueues.
	maxLabeledQueues = 100
	otherQueues      = "other"
	// maxScrapedQueues is the maximum number of queues that one scrape reads from each shard.
	maxScrapedQueues = 10_000
)

func newRunTimes() *prometheus.HistogramVec {
	return prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name: "holdfast_queue_task_seconds", Help: "Time from the lease of a task until its worker reported to this node.",
		Buckets: prometheus.ExponentialBuckets(0.004, 4, 12),
	}, []string{"outcome"})
}

// observe adds a task's run time to the histogram if the command completed, failed or released the task.
func (e *Engine) observe(op uint8, r *state.Outcome, d serve.StepResult) {
	var outcome string
	switch op {
	case queues.OpComplete:
		outcome = "completed"
	case queues.OpFail:
		outcome = "failed"
	case queues.OpRelease:
		outcome = "released"
	}

	if outcome != "" && r.LeasedAt != 0 && !d.Replayed && !r.Repeated {
		e.runTimes.WithLabelValues(outcome).Observe(seconds(int64(d.ExecutedAt) - r.LeasedAt))
	}
}

// collector reports the queues of the shards that this node leads, so the sum over all nodes counts each task once.
type collector struct {
	engine                                           *Engine
	tasks, oldest, paused, events, nodeEvents, polls *prometheus.Desc
	outbox, outboxAge                                *prometheus.Desc

	scrapeLock chan struct{}          // serializes scrapes, so that seen never goes back to older counts
	seen       map[string]eventCounts // each queue's event counts at the previous scrape
	sum        eventCounts            // the increases between scrapes, summed over all queues
}

func newCollector(e *Engine) *collector {
	return &collector{
		engine:     e,
		scrapeLock: make(chan struct{}, 1),
		nodeEvents: prometheus.NewDesc("holdfast_queue_node_events_total", "Events of tasks in all queues while this node led their shards.", []string{"event"}, nil),
		tasks:      prometheus.NewDesc("holdfast_queue_tasks", "Tasks in the shards that this node leads.", []string{"queue", "state"}, nil),
		oldest:     prometheus.NewDesc("holdfast_queue_oldest_seconds", "How long the oldest ready task has waited.", []string{"queue"}, nil),
		paused:     prometheus.NewDesc("holdfast_queue_paused", "1 while the queue is paused.", []string{"queue"}, nil),
		events:     prometheus.NewDesc("holdfast_queue_events_total", "Events of tasks since the queue was created.", []string{"queue", "event"}, nil),
		outbox:     prometheus.NewDesc("holdfast_queue_outbox_messages", "Follow-ups and dependency updates that wait in the shards that this node leads.", nil, nil),
		outboxAge:  prometheus.NewDesc("holdfast_queue_outbox_stalled_seconds", "The longest time for which waiting messages have made no progress.", nil, nil),
		polls:      prometheus.NewDesc("holdfast_queue_long_polls", "Calls that wait for tasks at this node.", nil, nil),
	}
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- c.tasks
	ch <- c.oldest
	ch <- c.paused
	ch <- c.events
	ch <- c.nodeEvents
	ch <- c.polls
	ch <- c.outbox
	ch <- c.outboxAge
}

var eventNames = [...]string{"enqueued", "leased", "completed", "failed", "lease_expired", "dead", "dropped", "expired"}

type eventCounts [len(eventNames)]uint64

func eventCountsOf(e *state.Events) eventCounts {
	return eventCounts{e.GetEnqueued(), e.GetLeased(), e.GetCompleted(), e.GetFailed(), e.GetLeasesExpired(), e.GetDead(), e.GetDropped(), e.GetExpired()}
}

// sample holds the values that one scrape reads for one queue.
type sample struct {
	queue                string
	depth                [len(stateNames)]float64
	total, oldest        float64
	paused               bool
	restored, indefinite bool // paused by a restore; paused indefinitely
	events               eventCounts
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	ch <- prometheus.MustNewConstMetric(c.polls, prometheus.GaugeValue, float64(c.engine.polls.Used()))
	waiting := c.engine.outboxBacklog()
	age := 0.0
	if waiting.Since != 0 {
		age = max(seconds(int64(c.engine.node.Now(serve.CatalogGroup))-waiting.Since), 0)
	}

	ch <- prometheus.MustNewConstMetric(c.outbox, prometheus.GaugeValue, float64(waiting.Waiting))
	ch <- prometheus.MustNewConstMetric(c.outboxAge, prometheus.GaugeValue, age)
	c.scrapeLock <- struct{}{}
	defer func() { <-c.scrapeLock }()

	var all []sample
	for _, r := range leaderjob.LedShards(c.engine.node) {
		all = append(all, samplesOf(r)...)
	}

	c.reportNode(ch, all)
	slices.SortFunc(all, func(a, b sample) int { return cmp.Or(cmp.Compare(b.total, a.total), cmp.Compare(a.queue, b.queue)) })

	var rest sample
	for i := range all {
		s := &all[i]
		if i < maxLabeledQueues && s.queue != otherQueues {
			c.report(ch, s)
			c.reportNamed(ch, s)
			continue
		}

		rest.queue = otherQueues
		rest.oldest = max(rest.oldest, s.oldest)

		for j, n := range s.depth {
			rest.depth[j] += n
		}
	}

	if rest.queue != "" {
		c.report(ch, &rest)
	}
}

// reportNode reports event counts summed over all queues. A queue is counted from its first scrape on this node, because another
// leader may have reported its earlier events.
func (c *collector) reportNode(ch chan<- prometheus.Metric, all []sample) {
	seen := make(map[string]eventCounts, len(all))
	for i := range all {
		s := &all[i]
		seen[s.queue] = s.events
		if before, ok := c.seen[s.queue]; ok {
			for j, n := range s.events {
				c.sum[j] += n - min(n, before[j]) // the queue may have been removed and created again
			}
		}
	}

	c.seen = seen
	for i, n := range c.sum {
		ch <- prometheus.MustNewConstMetric(c.nodeEvents, prometheus.CounterValue, float64(n), eventNames[i])
	}
}

func (c *collector) report(ch chan<- prometheus.Metric, s *sample) {
	ch <- prometheus.MustNewConstMetric(c.oldest, prometheus.GaugeValue, s.oldest, s.queue)
	for i := 1; i < len(stateNames); i++ {
		ch <- prometheus.MustNewConstMetric(c.tasks, prometheus.GaugeValue, s.depth[i], s.queue, stateNames[i])
	}
}

// reportNamed reports the metrics that exist only for queues with their own label value. They are not aggregated under otherQueues,
// because a sum of counters would jump whenever a queue enters or leaves that set.
func (c *collector) reportNamed(ch chan<- prometheus.Metric, s *sample) {
	paused := 0.0
	if s.paused {
		paused = 1
	}

	ch <- prometheus.MustNewConstMetric(c.paused, prometheus.GaugeValue, paused, s.queue)
	for i, n := range s.events {
		ch <- prometheus.MustNewConstMetric(c.events, prometheus.CounterValue, float64(n), s.queue, eventNames[i])
	}
}

func samplesOf(r serve.Replica) (all []sample) {
	for query, more := (&state.ListQueues{Limit: 1000}), true; more && len(all) < maxScrapedQueues; {
		var page state.QueueList
		if err := readLocal(r, queues.OpListQueues, query, &page); err != nil {
			return nil // the replica is closing
		}

		for _, info := range page.Queues {
			s := sample{queue: info.Queue.Name, oldest: oldestReady(info, int64(r.Now())), paused: info.Queue.Paused, events: eventCountsOf(info.Queue.Totals)}
			s.restored = info.Queue.Restored
			s.indefinite = info.Queue.Paused && info.Queue.PausedUntil == 0

			for i, n := range info.Queue.Depth {
				s.depth[i], s.total = float64(n), s.total+float64(n)
			}

			all = append(all, s)
			query.After = s.queue
		}
		more = page.More
	}

	return all
}

// healthIssues implements serve.Service.HealthIssues.
func (e *Engine) healthIssues() (list []serve.HealthIssue) {
	var restored, paused bool
	for _, r := range leaderjob.LedShards(e.node) {
		for _, s := range samplesOf(r) {
			restored, paused = restored || s.restored, paused || (s.indefinite && !s.restored)
		}
	}

	if restored {
		list = append(list, serve.HealthIssue{Kind: "work_paused", Advice: "queues and schedules are paused after a restore: when the old cluster has stopped, run holdfast backup resume"})
	}
	if paused {
		list = append(list, serve.HealthIssue{Kind: "work_paused", Advice: "queues are paused, so their tasks wait: holdfast queue list shows them, and holdfast queue resume starts them"})
	}
	return list
}

package queues

import (
	"math/bits"
	"slices"

	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

const (
	periodMs        = 10_000  // length of the intervals in which statistics are collected
	rateWindowMs    = 60_000  // time span of the recent event counts
	latencyWindowMs = 180_000 // time span of the wait and run time percentiles
)

// recordStats adds a transition to the statistics.
func (q *queue) recordStats(t *state.Task, event state.Transition_Event) {
	p := q.period()
	for _, e := range [...]*state.Events{q.Totals, p.Events} {
		switch event {
		case state.Transition_ENQUEUED:
			e.Enqueued++
		case state.Transition_LEASED:
			e.Leased++
		case state.Transition_COMPLETED:
			e.Completed++
		case state.Transition_FAILED:
			e.Failed++
		case state.Transition_LEASE_EXPIRED:
			e.LeasesExpired++
		case state.Transition_DELETED:
			e.Deleted++
		case state.Transition_EXPIRED:
			if q.atMessagesLevel() {
				e.Expired++
			}
		}

		if t.State == state.State_DEAD {
			e.Dead++
		}
	}

	switch event {
	case state.Transition_LEASED:
		p.Wait = observe(p.Wait, bucketOf(q.now-t.RunAt), 1)
	case state.Transition_COMPLETED:
		p.Run = observe(p.Run, bucketOf(q.now-t.Lease.GetStartedAt()), 1)
	}
}

// period returns the statistics for the current interval of periodMs. When it starts a new period, it drops those older than
// latencyWindowMs.
func (q *queue) period() *state.Period {
	start := q.now - q.now%periodMs
	if n := len(q.Periods); n == 0 || q.Periods[n-1].StartedAt != start {
		q.Periods = slices.DeleteFunc(q.Periods, func(p *state.Period) bool { return p.StartedAt < q.now-latencyWindowMs })
		q.Periods = append(q.Periods, &state.Period{StartedAt: start, Events: &state.Events{}})
	}
	return q.Periods[len(q.Periods)-1]
}

// bucketOf returns the histogram bucket of a duration. There are four buckets for each power of two, so a bucket's midpoint is off
// by at most 12.5%.
func bucketOf(ms int64) int {
	ms = max(ms, 0)
	shift := max(bits.Len64(uint64(ms))-3, 0)
	return 4*shift + int(ms>>shift)
}

func bucketMidpoint(bucket int) int64 {
	shift := max(bucket/4-1, 0)
	return int64(2*(bucket-4*shift)+1) << shift / 2
}

func observe(histogram []uint32, bucket int, n uint32) []uint32 {
	for len(histogram) <= bucket {
		histogram = append(histogram, 0)
	}
	histogram[bucket] += n
	return histogram
}

func percentiles(histogram []uint32) *state.Percentiles {
	all := uint64(sum(histogram))
	at := func(percent uint64) int64 {
		var seen uint64
		for bucket, n := range histogram {
			if seen += uint64(n); seen*100 >= all*percent {
				return bucketMidpoint(bucket)
			}
		}
		return 0
	}
	return &state.Percentiles{P50Ms: at(50), P95Ms: at(95), P99Ms: at(99)}
}

func sum(counts []uint32) (n uint32) {
	for _, count := range counts {
		n += count
	}
	return n
}

// total returns the number of tasks in state s, or in all states if s is NONE. depth may be nil.
func total(depth []uint32, s state.State) uint32 {
	if s == state.State_NONE || depth == nil {
		return sum(depth)
	}
	return depth[s]
}

// info returns the settings and statistics. Its cost does not depend on the number of tasks.
func (q *queue) info() (*state.QueueInfo, error) {
	oldest, _, err := q.set(setReady).First(q.r)
	if err != nil {
		return nil, err
	}

	r := &state.QueueInfo{
		Queue: &state.Queue{
			Name: q.Name, Settings: q.fullSettings(), Paused: q.paused(), PausedUntil: q.PausedUntil, PauseMs: q.PauseMs, Restored: q.Restored,
			Depth: q.Depth, Leases: q.Leases, ReadyByPriority: q.ReadyByPriority, Urgent: q.Urgent, Totals: q.Totals, Jobs: q.Jobs, Bytes: q.Bytes,
		},
		Exists: q.exists, OldestReadyAt: int64(oldest.Rank), Now: q.now, Backlog: new(q.backlog()),
		Recent: &state.Events{}, RecentMs: rateWindowMs + q.now%periodMs,
	}
	if err := q.addQuota(r); err != nil {
		return nil, err
	}

	for _, t := range q.Types {
		r.Queue.Types = append(r.Queue.Types, &state.TaskType{Name: t.Name, Paused: t.Paused, MaxRunning: t.MaxRunning, Depth: t.Depth, Leases: t.Leases})
	}

	var wait, run []uint32
	for _, p := range q.Periods {
		if p.StartedAt < q.now-latencyWindowMs {
			continue
		}

		for bucket, n := range p.Wait {
			wait = observe(wait, bucket, n)
		}

		for bucket, n := range p.Run {
			run = observe(run, bucket, n)
		}

		if p.StartedAt >= q.now-r.RecentMs {
			addEvents(r.Recent, p.Events)
		}
	}

	r.Wait, r.Run = percentiles(wait), percentiles(run)
	r.NextDueAt, err = q.nextDue()
	return r, err
}

func addEvents(to, e *state.Events) {
	to.Enqueued += e.Enqueued
	to.Leased += e.Leased
	to.Completed += e.Completed
	to.Failed += e.Failed
	to.LeasesExpired += e.LeasesExpired
	to.Dead += e.Dead
	to.Deleted += e.Deleted
	to.Dropped += e.Dropped
	to.Expired += e.Expired
}

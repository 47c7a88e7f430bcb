package sender

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// The number of lane entries that are processed at a time. The pages are small because the shard's other commands queue
	// behind their steps, and one step of a job creates many notifications.
	deliveryPage, jobPage         = 128, 4
	bulkDeliveryPage, bulkJobPage = 32, 1
	// While a lane has a backlog from bulk sends, it is throttled: after each page, it sleeps for this multiple of the time that
	// the page took. Bulk sends thus leave capacity for other clients, and back off further when the cluster is slow. Job lanes
	// sleep longer, because creating notifications faster than they are sent only fills the cache.
	deliveryThrottle, jobThrottle = 1, 3
	maxThrottleDelay              = 250 * time.Millisecond
	// staleDelay is the delay before rereading entries that changed while they were being processed.
	staleDelay = 5 * time.Millisecond
	// runningDelay is the interval for rechecking attempts that run longer than machine.ReportWithin.
	runningDelay = 5 * time.Second
	// maxSleep limits the harm of a clock that jumps while a timer runs.
	maxSleep = time.Minute
	never    = math.MaxInt64
)

// lane is the leader's in-memory cursor for one lane, a queue ordered by due time. Times are shard times.
type lane struct {
	// from is the position at which the next read starts. The only entries before it are those accounted for by added. Starting
	// there avoids scanning the tombstones of finished work.
	from []byte
	// added is the earliest time of the entries that were added since the lane was last read.
	added int64
	// wakeAt is when the lane must be read next.
	wakeAt int64
	// inBulk is true while the lane has a backlog from bulk sends. New entries then do not wake it before throttledUntil.
	inBulk         bool
	throttledUntil time.Time
}

// wake notes that a lane has a new entry.
func (t *term) wake(name string, due int64) {
	t.lanesMu.Lock()
	l := t.lanes[name]
	if l == nil {
		l = &lane{added: never, wakeAt: never}
		t.lanes[name] = l
	}

	sooner := due < l.wakeAt
	l.added = min(l.added, due)
	l.wakeAt = min(l.wakeAt, due)
	t.lanesMu.Unlock()

	if sooner {
		t.queue.Add(name)
	}
}

// serveLane processes one page of a lane if the lane is due, and returns the delay until it should be called again.
func (t *term) serveLane(ctx context.Context, name string) (time.Duration, error) {
	dropBefore, err := serve.AwaitDeliveries(ctx, t.Node, pb.TypeID)
	if err != nil {
		return 0, err
	}
	t.dropBefore.Store(int64(dropBefore))

	now := t.now()
	t.lanesMu.Lock()
	l := t.lanes[name]
	if rest := time.Until(l.throttledUntil); rest > 0 {
		t.lanesMu.Unlock()
		return rest, nil
	}
	if wakeAt := l.wakeAt; wakeAt > now {
		t.lanesMu.Unlock()
		return delayUntil(wakeAt, now), nil
	}
	from := slices.MinFunc([][]byte{l.from, machine.PositionAt(l.added)}, bytes.Compare)
	l.from = from
	l.added = never
	l.wakeAt = never
	limit, rest := paceOf(name, l.inBulk)
	t.lanesMu.Unlock()

	p := &page{began: time.Now()}
	next, wakeAt, err := t.servePage(ctx, &state.FindWork{Lane: name, From: from, Until: now, Limit: limit}, p)
	if err != nil {
		next = from
		wakeAt = now
	}
	t.lanesMu.Lock()
	defer t.lanesMu.Unlock()
	l.from = next
	l.wakeAt = min(l.wakeAt, wakeAt)
	l.inBulk = p.hasBulk && (wakeAt <= now || machine.IsJobLane(name))
	if l.inBulk {
		l.throttledUntil = time.Now().Add(min(rest*(time.Since(p.began)-p.providerWait), maxThrottleDelay))
	}
	return delayUntil(l.wakeAt, t.now()), err
}

// paceOf returns the size of a lane's next page, and its throttle factor.
func paceOf(lane string, inBulk bool) (limit uint32, rest time.Duration) {
	switch {
	case machine.IsJobLane(lane) && inBulk:
		return bulkJobPage, jobThrottle
	case machine.IsJobLane(lane):
		return jobPage, jobThrottle
	case inBulk:
		return bulkDeliveryPage, deliveryThrottle
	}
	return deliveryPage, deliveryThrottle
}

// isBulk reports whether work belongs to a multi-user job that may be throttled in favor of other clients.
func isBulk(w *state.Work) bool {
	if w.Job != nil {
		return w.Job.Cursor != nil && w.Job.Plan.Priority != pb.Critical // a small job ends with its first step
	}
	first := w.Notifications[0]
	return !first.Single && first.Plan.Priority != pb.Critical
}

func delayUntil(wakeAt, now int64) time.Duration {
	if wakeAt == never {
		return leaderjob.Done
	}
	return time.Duration(min(max(wakeAt-now, 0), maxSleep.Milliseconds())) * time.Millisecond
}

// servePage processes a page of due entries, and returns the position and time at which to continue.
func (t *term) servePage(ctx context.Context, req *state.FindWork, p *page) (next []byte, wakeAt int64, _ error) {
	name := req.Lane
	now := req.Until
	found, err := query[state.FoundWork](ctx, t, machine.OpFindWork, req)

	// Attempts that are still running stay in the sending lane. Read past them, so that they do not hide lost attempts.
	for err == nil {
		t.workOnAll(ctx, name, found.Work, p)
		if name != machine.SendingLane || found.Next == nil || found.NextDue > now {
			break
		}
		req.From = found.Next
		found, err = query[state.FoundWork](ctx, t, machine.OpFindWork, req)
	}

	if err = cmp.Or(err, p.err); err != nil {
		t.Log.Debug("cannot process notifications; will retry", "lane", name, "error", err)
		return nil, 0, err
	}

	next = found.Next
	wakeAt = found.NextDue
	if next == nil {
		next = machine.PositionAt(now)
		wakeAt = never
	}

	switch {
	case p.firstRemaining == nil:
		return next, wakeAt, nil
	case name == machine.SendingLane:
		return p.firstRemaining, t.now() + runningDelay.Milliseconds(), nil
	}
	return p.firstRemaining, t.now() + staleDelay.Milliseconds(), nil
}

// page tracks the processing of a batch of lane entries. It is complete once their steps have returned, although their messages
// may still be in flight.
type page struct {
	began time.Time
	steps sync.WaitGroup
	// hasBulk is true if one of its entries belongs to a bulk send.
	hasBulk bool
	// providerWait is the time spent waiting for providers. It puts no load on the cluster, so throttling ignores it.
	providerWait time.Duration

	mu             sync.Mutex
	firstRemaining []byte // the first position that may still have an entry
	err            error
}

// do calls step in the background. step reports whether w's entry has moved from its lane position.
func (p *page) do(w *state.Work, step func() (moved bool, _ error)) {
	p.steps.Go(func() {
		moved, err := step()
		p.note(w, moved, err)
	})
}

func (p *page) note(w *state.Work, moved bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.err = cmp.Or(p.err, err)
	if !moved && (p.firstRemaining == nil || bytes.Compare(w.Position, p.firstRemaining) < 0) {
		p.firstRemaining = w.Position
	}
}

func (t *term) workOnAll(ctx context.Context, lane string, all []*state.Work, p *page) {
	defer p.steps.Wait()
	for _, w := range all {
		p.hasBulk = p.hasBulk || isBulk(w)
		switch {
		case machine.IsJobLane(lane):
			// A job that advances within the same millisecond keeps its lane position.
			p.do(w, func() (bool, error) { return false, t.advance(ctx, w) })
		case lane == machine.SendingLane:
			p.do(w, func() (bool, error) { return t.recover(ctx, deliveryOf(w)) })
		default:
			t.dispatch(ctx, deliveryOf(w), p)
		}
	}
}

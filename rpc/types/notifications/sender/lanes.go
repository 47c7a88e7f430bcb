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
	// The number of entries that are read and worked on at a time. Other commands of the shard wait behind their steps, and
	// the step of a job adds many notifications.
	deliveryPage, jobPage         = 128, 4
	bulkDeliveryPage, bulkJobPage = 32, 1
	// While a lane has a backlog from jobs with many users, it rests after each page for a multiple of the time that the page took.
	// So bulk sends leave capacity to other callers, and yield more of it when the cluster is slow. Jobs rest longer, because
	// adding notifications faster than they are sent only fills the cache.
	deliveryRest, jobRest = 1, 3
	maxRest               = 250 * time.Millisecond
	// staleDelay is the pause before entries are read again that have changed while they were worked on.
	staleDelay = 5 * time.Millisecond
	// runningDelay is how often attempts are looked at that take longer than machine.ReportWithin.
	runningDelay = 5 * time.Second
	// maxSleep limits the harm of a clock that jumps while a timer runs.
	maxSleep = time.Minute
	never    = math.MaxInt64
)

// lane is what a leader remembers of a lane. Times are shard times.
type lane struct {
	// from is a position before which the lane has no entries, apart from those that added covers. Reading from there avoids
	// the tombstones of finished work.
	from []byte
	// added is the earliest time of the entries that were added since the lane was last read.
	added int64
	// wakeAt is when the lane must be read next.
	wakeAt int64
	// inBulk is true while the lane has a backlog from jobs with many users. Then new entries do not wake it before restUntil.
	inBulk    bool
	restUntil time.Time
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

// serveLane works on one page of a lane, if its time has come.
func (t *term) serveLane(ctx context.Context, name string) (time.Duration, error) {
	dropBefore, err := serve.AwaitDeliveries(ctx, t.Node, pb.TypeID)
	if err != nil {
		return 0, err
	}
	t.dropBefore.Store(int64(dropBefore))

	now := t.now()
	t.lanesMu.Lock()
	l := t.lanes[name]
	if rest := time.Until(l.restUntil); rest > 0 {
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
		l.restUntil = time.Now().Add(min(rest*(time.Since(p.began)-p.providerWait), maxRest))
	}
	return delayUntil(l.wakeAt, t.now()), err
}

// paceOf returns the size of a lane's next page, and the factor for its rest.
func paceOf(lane string, inBulk bool) (limit uint32, rest time.Duration) {
	switch {
	case machine.IsJobLane(lane) && inBulk:
		return bulkJobPage, jobRest
	case machine.IsJobLane(lane):
		return jobPage, jobRest
	case inBulk:
		return bulkDeliveryPage, deliveryRest
	}
	return deliveryPage, deliveryRest
}

// isBulk reports whether work belongs to a job with many users that can wait for other callers.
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

// servePage works on the first entries that are due, and returns where and when to go on.
func (t *term) servePage(ctx context.Context, q *state.FindWork, p *page) (next []byte, wakeAt int64, _ error) {
	name := q.Lane
	now := q.Until
	found, err := query[state.FoundWork](ctx, t, machine.OpFindWork, q)

	// Attempts that are still running stay in their lane, and must not hide lost ones behind them.
	for err == nil {
		t.workOnAll(ctx, name, found.Work, p)
		if name != machine.SendingLane || found.Next == nil || found.NextDue > now {
			break
		}
		q.From = found.Next
		found, err = query[state.FoundWork](ctx, t, machine.OpFindWork, q)
	}

	if err = cmp.Or(err, p.err); err != nil {
		t.Log.Debug("cannot work on notifications; will retry", "lane", name, "error", err)
		return nil, 0, err
	}

	next = found.Next
	wakeAt = found.NextDue
	if next == nil {
		next = machine.PositionAt(now)
		wakeAt = never
	}

	switch {
	case p.left == nil:
		return next, wakeAt, nil
	case name == machine.SendingLane:
		return p.left, t.now() + runningDelay.Milliseconds(), nil
	}
	return p.left, t.now() + staleDelay.Milliseconds(), nil
}

// page is the work on some entries of a lane. It ends when their steps have been answered; their messages may still be on their way.
type page struct {
	began time.Time
	steps sync.WaitGroup
	// hasBulk is true if one of its entries belongs to a bulk send.
	hasBulk bool
	// providerWait is the time that the page has waited for providers, which costs the cluster nothing.
	providerWait time.Duration

	mu   sync.Mutex
	left []byte // the first position that may still have an entry
	err  error
}

// do calls step in the background. step reports whether the entry of w has left its place.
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
	if !moved && (p.left == nil || bytes.Compare(w.Position, p.left) < 0) {
		p.left = w.Position
	}
}

func (t *term) workOnAll(ctx context.Context, lane string, all []*state.Work, p *page) {
	defer p.steps.Wait()
	for _, w := range all {
		p.hasBulk = p.hasBulk || isBulk(w)
		switch {
		case machine.IsJobLane(lane):
			// A job that goes on within the same millisecond keeps its place.
			p.do(w, func() (bool, error) { return false, t.advance(ctx, w) })
		case lane == machine.SendingLane:
			p.do(w, func() (bool, error) { return t.recover(ctx, deliveryOf(w)) })
		default:
			t.dispatch(ctx, deliveryOf(w), p)
		}
	}
}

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
	"github.com/holdfastdb/holdfast/rpc/duty"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// The number of entries that are read and worked on at a time. Other commands of the shard wait behind their steps, and
	// the step of a job adds many notifications.
	deliveryPage, jobPage = 128, 2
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
	l.added, l.wakeAt = min(l.added, due), min(l.wakeAt, due)
	t.lanesMu.Unlock()
	if sooner {
		t.queue.Add(name)
	}
}

// serveLane works on one page of a lane, if its time has come.
func (t *term) serveLane(ctx context.Context, name string) (time.Duration, error) {
	if err := serve.AwaitDeliveries(ctx, t.Node, pb.TypeID); err != nil {
		return 0, err
	}
	now := t.now()
	t.lanesMu.Lock()
	l := t.lanes[name]
	if wakeAt := l.wakeAt; wakeAt > now {
		t.lanesMu.Unlock()
		return delayUntil(wakeAt, now), nil
	}
	from := slices.MinFunc([][]byte{l.from, machine.PositionAt(l.added)}, bytes.Compare)
	l.from, l.added, l.wakeAt = from, never, never
	t.lanesMu.Unlock()

	next, wakeAt, err := t.servePage(ctx, name, from, now)
	if err != nil {
		next, wakeAt = from, now
	}
	t.lanesMu.Lock()
	defer t.lanesMu.Unlock()
	l.from, l.wakeAt = next, min(l.wakeAt, wakeAt)
	return delayUntil(l.wakeAt, t.now()), err
}

func delayUntil(wakeAt, now int64) time.Duration {
	if wakeAt == never {
		return duty.Done
	}
	return time.Duration(min(max(wakeAt-now, 0), maxSleep.Milliseconds())) * time.Millisecond
}

// servePage works on the first entries that are due, and returns where and when to go on.
func (t *term) servePage(ctx context.Context, name string, from []byte, now int64) (next []byte, wakeAt int64, _ error) {
	q := &state.FindWork{Lane: name, From: from, Until: now, Limit: deliveryPage}
	if machine.IsJobLane(name) {
		q.Limit = jobPage
	}
	p := &page{began: time.Now()}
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
	next, wakeAt = found.Next, found.NextDue
	if next == nil {
		next, wakeAt = machine.PositionAt(now), never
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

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
	// The sender processes queue entries in batches called pages, and proposes a command (a step) for each entry. These are the page
	// sizes. They are small because the shard's other commands wait behind those steps, and because a single step of a job creates many
	// notifications.
	deliveryPageSize, jobPageSize         = 128, 4
	bulkDeliveryPageSize, bulkJobPageSize = 32, 1
	// While a queue has a backlog from bulk sends, it is throttled: after each page, it sleeps for this multiple of the time that the page
	// took. Bulk sends thus leave capacity for other clients, and back off further when the cluster is slow. Job queues sleep longer,
	// because creating notifications faster than they are sent only fills the cache with waiting notifications.
	deliveryThrottle, jobThrottle = 1, 3
	maxThrottleDelay              = 250 * time.Millisecond
	// staleRetryDelay is the delay before rereading entries that changed while they were being processed.
	staleRetryDelay = 5 * time.Millisecond
	// runningRecheckInterval is the interval for rechecking attempts that run longer than machine.ReportTimeoutMillis.
	runningRecheckInterval = 5 * time.Second
	// maxSleep caps the wait between reads of a queue, so that a clock jump during the wait delays due work by at most this long.
	maxSleep = time.Minute
	never    = math.MaxInt64
)

// queueCursor is the leader's in-memory read state for one of the state machine's queues, which are ordered by due time. Times are
// shard times in milliseconds.
type queueCursor struct {
	// from is the position at which the next read starts, unless earliestAdded is earlier. Starting there avoids scanning the
	// storage engine's tombstones for finished work.
	from []byte
	// earliestAdded is the earliest due time of the entries that were added since the queue was last read.
	earliestAdded int64
	// wakeAt is when the queue must be read next.
	wakeAt int64
	// hasBulkBacklog is true while the queue has a backlog from bulk sends. New entries then do not wake it before throttledUntil.
	hasBulkBacklog bool
	throttledUntil time.Time
}

// wake records that a queue has a new entry, and schedules a read if the entry is due before the next planned one.
func (t *term) wake(name string, due int64) {
	t.cursorsMu.Lock()
	cursor := t.cursors[name]
	if cursor == nil {
		cursor = &queueCursor{earliestAdded: never, wakeAt: never}
		t.cursors[name] = cursor
	}

	sooner := due < cursor.wakeAt
	cursor.earliestAdded = min(cursor.earliestAdded, due)
	cursor.wakeAt = min(cursor.wakeAt, due)
	t.cursorsMu.Unlock()

	if sooner {
		t.workQueue.Add(name)
	}
}

// processQueue processes one page of a queue if the queue is due, and returns the delay until it should be called again.
func (t *term) processQueue(ctx context.Context, name string) (time.Duration, error) {
	dropBefore, err := serve.AwaitDeliveries(ctx, t.Node, pb.TypeID)
	if err != nil {
		return 0, err
	}
	t.dropBefore.Store(int64(dropBefore))

	now := t.now()
	t.cursorsMu.Lock()
	cursor := t.cursors[name]
	if delay := time.Until(cursor.throttledUntil); delay > 0 {
		t.cursorsMu.Unlock()
		return delay, nil
	}
	if wakeAt := cursor.wakeAt; wakeAt > now {
		t.cursorsMu.Unlock()
		return delayUntil(wakeAt, now), nil
	}

	// Reset the cursor before the read, so that entries added during the read are not missed.
	from := slices.MinFunc([][]byte{cursor.from, machine.PositionAt(cursor.earliestAdded)}, bytes.Compare)
	cursor.from = from
	cursor.earliestAdded = never
	cursor.wakeAt = never
	limit, throttle := pageSizeAndThrottle(name, cursor.hasBulkBacklog)
	t.cursorsMu.Unlock()

	p := &page{startedAt: time.Now()}
	next, wakeAt, err := t.processPage(ctx, &state.FindWork{Lane: name, From: from, Until: now, Limit: limit}, p)
	if err != nil {
		next = from
		wakeAt = now
	}
	t.cursorsMu.Lock()
	defer t.cursorsMu.Unlock()

	cursor.from = next
	cursor.wakeAt = min(cursor.wakeAt, wakeAt)
	cursor.hasBulkBacklog = p.hasBulk && (wakeAt <= now || machine.IsJobQueue(name))
	if cursor.hasBulkBacklog {
		cursor.throttledUntil = time.Now().Add(min(throttle*(time.Since(p.startedAt)-p.providerWait), maxThrottleDelay))
	}
	return delayUntil(cursor.wakeAt, t.now()), err
}

// pageSizeAndThrottle returns the size of a queue's next page, and its throttle factor.
func pageSizeAndThrottle(queue string, hasBulkBacklog bool) (limit uint32, throttle time.Duration) {
	switch {
	case machine.IsJobQueue(queue) && hasBulkBacklog:
		return bulkJobPageSize, jobThrottle
	case machine.IsJobQueue(queue):
		return jobPageSize, jobThrottle
	case hasBulkBacklog:
		return bulkDeliveryPageSize, deliveryThrottle
	}
	return deliveryPageSize, deliveryThrottle
}

// isBulk reports whether work belongs to a multi-user job that may be throttled in favor of other clients.
func isBulk(w *state.Work) bool {
	if w.Job != nil {
		return w.Job.Cursor != nil && w.Job.Plan.Priority != pb.Critical // a job that fits in one step is not bulk
	}
	first := w.Notifications[0]
	return !first.Single && first.Plan.Priority != pb.Critical
}

// delayUntil returns how long to sleep before wakeAt, or leaderjob.NoRequeue if nothing is scheduled.
func delayUntil(wakeAt, now int64) time.Duration {
	if wakeAt == never {
		return leaderjob.NoRequeue
	}
	return time.Duration(min(max(wakeAt-now, 0), maxSleep.Milliseconds())) * time.Millisecond
}

// processPage processes a page of due entries, and returns the position and time at which to continue.
func (t *term) processPage(ctx context.Context, req *state.FindWork, p *page) (next []byte, wakeAt int64, _ error) {
	name := req.Lane
	now := req.Until
	found, err := query[state.FoundWork](ctx, t, machine.OpFindWork, req)

	// Attempts that are still running stay in the sending queue. Read past them, so that the later entries, whose senders may have
	// crashed, are recovered too.
	for err == nil {
		t.processEntries(ctx, name, found.Work, p)
		if name != machine.SendingQueue || found.Next == nil || found.NextDue > now {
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
	case name == machine.SendingQueue:
		return p.firstRemaining, t.now() + runningRecheckInterval.Milliseconds(), nil
	}
	return p.firstRemaining, t.now() + staleRetryDelay.Milliseconds(), nil
}

// page tracks the processing of a batch of queue entries. It is complete once their steps have returned, although their messages
// may still be in flight.
type page struct {
	startedAt time.Time
	steps     sync.WaitGroup
	// hasBulk is true if one of its entries belongs to a bulk send.
	hasBulk bool
	// providerWait is the time spent waiting for providers. It puts no load on the cluster, so throttling ignores it.
	providerWait time.Duration

	mu             sync.Mutex
	firstRemaining []byte // the lowest queue position that must be read again
	err            error
}

// do calls step in the background. step reports whether w's entry has moved from its queue position.
func (p *page) do(w *state.Work, step func() (moved bool, _ error)) {
	p.steps.Go(func() {
		moved, err := step()
		p.recordResult(w, moved, err)
	})
}

// recordResult records the result of w's step. An entry that has not moved must be read again.
func (p *page) recordResult(w *state.Work, moved bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.err = cmp.Or(p.err, err)
	if !moved && (p.firstRemaining == nil || bytes.Compare(w.Position, p.firstRemaining) < 0) {
		p.firstRemaining = w.Position
	}
}

// processEntries processes a page's entries concurrently, and waits for their steps.
func (t *term) processEntries(ctx context.Context, queue string, entries []*state.Work, p *page) {
	defer p.steps.Wait()

	var due []*delivery
	for _, w := range entries {
		p.hasBulk = p.hasBulk || isBulk(w)
		switch {
		case machine.IsJobQueue(queue):
			// A job that advances within the same millisecond keeps its queue position.
			p.do(w, func() (bool, error) { return false, t.advanceJob(ctx, w) })
		case queue == machine.SendingQueue:
			p.do(w, func() (bool, error) { return t.recoverAttempt(ctx, deliveryOf(w)) })
		default:
			due = append(due, deliveryOf(w))
		}
	}

	t.checkSuppressions(ctx, due...)
	for _, d := range due {
		t.dispatch(ctx, d, p)
	}
}

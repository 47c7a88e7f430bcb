package shard

import (
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/node/linger"
)

// Hard limits for each of the two lists in a frameQueue. Load shedding normally starts earlier; see overloadEstimator.
const (
	maxWaitingOps   = 32 * 1024
	maxWaitingBytes = 32 << 20
)

// Upper bounds for the encoded size of a frame and of a call, excluding the call bodies.
const (
	frameOverhead = 72
	callOverhead  = 12
)

// proposal is a frame that waits for its outcome.
type proposal struct {
	frame   *fsm.Frame
	arrival uint64 // position in the order of arrival
	size    int    // see frameSize
	step    tracing.Step
	done    func(fsm.FrameOutcome, error)
}

func (p *proposal) finish(out fsm.FrameOutcome, err error) {
	p.step.End(err)
	p.done(out, err)
}

// frameSize returns an upper bound for the encoded size of f, in bytes.
func frameSize(f *fsm.Frame) int {
	n := frameOverhead
	for i := range f.Calls {
		n += len(f.Calls[i].Body) + callOverhead
	}
	return n
}

// frameQueue holds the frames that have not been proposed yet, and decides which of them form the next entry. Small and
// bulk frames wait in separate lists, so that large uploads do not delay small requests. The frames of one client always
// leave in the order in which they arrived. Its methods are safe for concurrent use.
type frameQueue struct {
	wake sleep.Wakeup // signals that next may have frames to return
	// linger delays that signal for small frames. Bulk frames fill their entries without it, and wait too long to count as concurrency.
	linger *linger.Queue

	mu       sync.Mutex // guards the fields below
	small    proposalList
	bulk     bulkQueue
	overload overloadEstimator // measures only the list of small frames
	arrivals uint64            // number of frames submitted so far
	pauses   int               // number of active Pauses; no frame leaves while it is positive
	closed   bool
}

func newFrameQueue(gate *linger.Gate) *frameQueue {
	wake := sleep.NewWakeup()
	return &frameQueue{
		wake:   wake,
		linger: gate.NewQueue(wake.Signal),
		bulk:   bulkQueue{clients: make(map[[16]byte]int)},
	}
}

// submit enqueues a frame. It returns fsm.ErrOverloaded if the frame's list is full, and fsm.ErrClosed after close.
func (q *frameQueue) submit(f *fsm.Frame, step tracing.Step, done func(fsm.FrameOutcome, error)) error {
	size := frameSize(f)

	q.mu.Lock()
	defer q.mu.Unlock()

	if q.closed {
		return fsm.ErrClosed
	}

	q.arrivals++
	p := proposal{frame: f, arrival: q.arrivals, size: size, step: step, done: done}
	if q.bulk.accepts(f, size) {
		defer q.wake.Signal()
		return q.bulk.push(p)
	}

	if q.small.empty() {
		q.overload.recordEmpty(time.Now())
	}
	if err := q.small.push(p); err != nil {
		return err
	}

	q.linger.Arrive()
	return nil
}

// next removes and returns the frames of the next entry, or none if no frame may be proposed now. When the entry has
// completed, the caller must call bulkDone if bulk is true, and otherwise smallDone.
func (q *frameQueue) next() (proposals []proposal, bulk bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.pauses > 0 {
		return nil, false
	}
	if proposals = q.bulk.next(q.small.items); len(proposals) > 0 {
		return proposals, true
	}

	proposals, ops := q.small.pop(q.small.fitInEntry())

	now := time.Now()
	if len(proposals) > 0 {
		q.bulk.lastSmall = now
	}

	q.overload.recordDequeue(now, ops)
	if q.small.empty() {
		q.overload.recordEmpty(now)
	}
	return proposals, false
}

// smallDone reports that an entry with n small frames has completed.
func (q *frameQueue) smallDone(n int) { q.linger.Leave(n) }

// bulkDone reports that a bulk entry has completed, and how long it took. The entry counts as in flight until its cooldown
// has passed; see bulkQueue.
func (q *frameQueue) bulkDone(took time.Duration) {
	q.mu.Lock()
	cooldown := q.bulk.cooldown(took)
	q.mu.Unlock()

	time.AfterFunc(cooldown, func() {
		q.mu.Lock()
		defer q.mu.Unlock()

		q.bulk.inflight--
		q.wake.Signal()
	})
}

// overloaded reports whether another small frame would wait too long.
func (q *frameQueue) overloaded() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.overload.overloaded(time.Now(), q.small.ops)
}

// queuedOps returns the number of operations in all waiting frames.
func (q *frameQueue) queuedOps() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.small.ops + q.bulk.waiting.ops
}

// pause holds back all frames until the matching call to resume. Pauses may overlap.
func (q *frameQueue) pause()  { q.addPauses(1) }
func (q *frameQueue) resume() { q.addPauses(-1) }

func (q *frameQueue) addPauses(delta int) {
	q.mu.Lock()
	defer q.mu.Unlock()

	q.pauses += delta
	q.overload.discardInterval()
	q.wake.Signal()
}

func (q *frameQueue) paused() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.pauses > 0
}

// close fails all waiting frames with fsm.ErrClosed, and rejects later ones.
func (q *frameQueue) close() {
	q.mu.Lock()
	q.closed = true
	waiting := slices.Concat(q.small.items, q.bulk.waiting.items)
	q.linger.Leave(len(q.small.items))
	q.small = proposalList{}
	q.bulk = bulkQueue{}
	q.mu.Unlock()

	for i := range waiting {
		waiting[i].finish(fsm.FrameOutcome{}, fsm.ErrClosed)
	}
}

// proposalList is a bounded FIFO list of proposals. It is not safe for concurrent use.
type proposalList struct {
	items []proposal
	ops   int // total number of calls in items
	bytes int // total size of items
}

func (l *proposalList) empty() bool { return len(l.items) == 0 }

// push appends p, or returns fsm.ErrOverloaded if the list is full. An empty list accepts a frame of any size.
func (l *proposalList) push(p proposal) error {
	overLimit := l.ops+len(p.frame.Calls) > maxWaitingOps || l.bytes+p.size > maxWaitingBytes
	if l.ops > 0 && overLimit {
		return fsm.ErrOverloaded
	}

	l.items = append(l.items, p)
	l.ops += len(p.frame.Calls)
	l.bytes += p.size
	return nil
}

// fitInEntry returns how many proposals from the front of the list fit into one entry. The first one always fits.
func (l *proposalList) fitInEntry() int {
	var ops, bytes int
	for i := range l.items {
		ops += len(l.items[i].frame.Calls)
		bytes += l.items[i].size

		overLimit := ops > fsm.MaxOps || bytes > fsm.MaxBatchBytes
		if i > 0 && overLimit {
			return i
		}
	}
	return len(l.items)
}

// pop removes the first n proposals, and returns them with their number of operations.
func (l *proposalList) pop(n int) (popped []proposal, ops int) {
	popped = l.items[:n:n]
	l.items = l.items[n:]

	for i := range popped {
		ops += len(popped[i].frame.Calls)
		l.bytes -= popped[i].size
	}
	l.ops -= ops
	return popped, ops
}

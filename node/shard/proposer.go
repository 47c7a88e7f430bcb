package shard

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

// proposer packs waiting frames into entries. It never waits for more frames: while entries are under way, other frames
// gather. So entries grow with the load, and a single frame is sent at once.
type proposer struct {
	g *Group

	mu      sync.Mutex
	bulk    bulkQueue
	arrived uint64        // number of frames so far
	waiting []proposal    // small frames; the fields below are about these
	ops     int           // number of operations in waiting
	bytes   int           // size of the frames in waiting
	emptied time.Time     // when the queue was last empty
	taken   time.Time     // when frames were last taken while others stayed; zero if none stayed
	batch   int           // number of operations taken then
	spent   time.Duration // average time per entry while frames waited
	did     float64       // average number of operations in these entries
	pauses  int           // no frame is taken while there is a Pause
	closed  bool

	wake     chan struct{}
	inflight chan batch // entries under way; its capacity limits them

	entries, frames, commands atomic.Uint64
}

// proposal is a frame and the callback for its outcome.
type proposal struct {
	frame  *fsm.Frame
	number uint64 // in the order of arrival
	size   int
	step   tracing.Step
	done   func(fsm.FrameOutcome, error)
}

func (p *proposal) finish(out fsm.FrameOutcome, err error) {
	p.step.End(err)
	p.done(out, err)
}

type batch struct {
	proposals []proposal
	entry     proposed
	commands  int
	bulk      bool
	begin     time.Time
}

const (
	// maxInflight is how many entries are under way at most. They keep the disk and the network busy; with more,
	// entries would only be smaller.
	maxInflight = 3
	// maxWaitingOps and maxWaitingBytes limit the queue to less than half a second of work at full speed.
	maxWaitingOps   = 32 * 1024
	maxWaitingBytes = 32 << 20
	// A queue that was empty within the last maxStanding absorbs a burst, or a short halt of the disk. A queue that was
	// not is overloaded: it only makes all frames wait, until many callers have given up. Then a frame is accepted only
	// if it does not wait longer than maxWait (after K. Nichols, V. Jacobson: Controlling Queue Delay, 2012).
	maxStanding = time.Second
	maxWait     = 200 * time.Millisecond
	// enqueueTimeout is how long Raft may take to accept an entry.
	enqueueTimeout = 5 * time.Second
)

func newProposer(g *Group) *proposer {
	return &proposer{g: g, bulk: bulkQueue{clients: make(map[[16]byte]int)}, wake: make(chan struct{}, 1), inflight: make(chan batch, maxInflight-1)}
}

// frameSize returns an upper limit for the size of a frame's encoding.
func frameSize(f *fsm.Frame) int {
	n := 72
	for i := range f.Calls {
		n += len(f.Calls[i].Body) + 12
	}
	return n
}

func (p *proposer) submit(f *fsm.Frame, step tracing.Step, done func(fsm.FrameOutcome, error)) error {
	size := frameSize(f)
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.closed {
		return fsm.ErrClosed
	}

	defer p.wakeUp()
	p.arrived++
	w := proposal{frame: f, number: p.arrived, size: size, step: step, done: done}
	if p.bulk.takes(f, size) {
		return p.bulk.add(w)
	}
	if p.ops > 0 && (p.ops+len(f.Calls) > maxWaitingOps || p.bytes+size > maxWaitingBytes) {
		return fsm.ErrOverloaded
	}
	if len(p.waiting) == 0 {
		p.emptied = time.Now()
	}

	p.waiting = append(p.waiting, w)
	p.ops += len(f.Calls)
	p.bytes += size
	return nil
}

func (p *proposer) wakeUp() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// busy reports whether another frame would wait too long. The caller holds mu.
func (p *proposer) busy(now time.Time) bool {
	if len(p.waiting) == 0 {
		return false
	}
	return float64(p.ops)*float64(p.spent) > float64(maxWait)*p.did && now.Sub(p.emptied) > maxStanding
}

// oneEntry returns how many of the first frames fit into an entry, with their operations and bytes.
func oneEntry(waiting []proposal) (n, ops, size int) {
	for ; n < len(waiting); n++ {
		w := &waiting[n]
		if n > 0 && (ops+len(w.frame.Calls) > fsm.MaxOps || size+w.size > fsm.MaxFrameBytes) {
			break
		}
		ops += len(w.frame.Calls)
		size += w.size
	}
	return n, ops, size
}

// next removes the frames of the next entry from their queue.
func (p *proposer) next() (taken []proposal, bulk bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.pauses > 0 {
		return nil, false
	}
	if taken = p.bulk.next(p.waiting); len(taken) > 0 {
		return taken, true
	}
	return p.nextSmall(), false
}

// nextSmall is next for small frames. The caller holds mu.
func (p *proposer) nextSmall() []proposal {
	n, ops, size := oneEntry(p.waiting)
	taken := p.waiting[:n:n]
	p.waiting = p.waiting[n:]
	now := time.Now()

	if n > 0 {
		p.bulk.lastSmall = now
	}

	if !p.taken.IsZero() {
		p.spent += (now.Sub(p.taken) - p.spent) / 8
		p.did += (float64(p.batch) - p.did) / 8
	}

	p.taken = now
	p.batch = ops
	if len(p.waiting) == 0 {
		p.emptied = now
		p.taken = time.Time{}
	}

	p.ops -= ops
	p.bytes -= size
	return taken
}

func (p *proposer) run() {
	defer close(p.inflight)
	for {
		select {
		case <-p.wake:
		case <-p.g.ctx.Done():
			return
		}

		runtime.Gosched() // let goroutines that are about to submit a frame run first
		for {
			proposals, bulk := p.next()
			if len(proposals) == 0 {
				break
			}
			p.inflight <- p.propose(proposals, bulk)
		}
	}
}

func (p *proposer) propose(proposals []proposal, bulk bool) batch {
	e := fsm.Entry{Kind: fsm.Commands, Frames: make([]fsm.Frame, len(proposals))}
	size := 16
	commands := 0
	for i := range proposals {
		e.Frames[i] = *proposals[i].frame
		size += proposals[i].size
		commands += len(proposals[i].frame.Calls)
	}

	p.commands.Add(uint64(commands))
	p.g.machine.meter.sampleEntry(e.Frames)
	p.entries.Add(1)
	p.frames.Add(uint64(len(proposals)))
	begin := time.Now()
	return batch{proposals, p.g.append(&e, size), commands, bulk, begin}
}

// complete passes the outcomes to the callers, in the order of the log.
func (p *proposer) complete() {
	for b := range p.inflight {
		err := fromRaft(b.entry.Error())
		if b.bulk {
			p.bulkEnded(time.Since(b.begin))
		}

		var out *fsm.Outcome
		var timed timedOutcome

		if err == nil {
			switch r := b.entry.Response().(type) {
			case *fsm.Outcome:
				out = r
			case timedOutcome:
				out = r.outcome
				timed = r
			}

			if out == nil || len(out.Frames) != len(b.proposals) {
				err = fsm.ErrOutcomeUnknown // the replica has halted, or is stopping
			}
		}

		if p.g.cfg.Tracer != nil {
			p.trace(b, timed)
		}

		for i := range b.proposals {
			if err != nil {
				b.proposals[i].finish(fsm.FrameOutcome{}, err)
			} else {
				b.proposals[i].finish(out.Frames[i], nil)
			}
		}
	}
}

// trace records an entry if it has traced callers. applied is zero if the entry has failed.
func (p *proposer) trace(b batch, applied timedOutcome) {
	e := tracing.Entry{Shard: p.g.cfg.Group, Commands: b.commands, Proposed: b.begin, Committed: applied.begin, Applied: applied.end}
	if applied.outcome != nil {
		e.Index = b.entry.Index()
	}

	var waiting tracing.Step
	for i := range b.proposals {
		waiting = append(waiting, b.proposals[i].step...)
	}

	p.g.cfg.Tracer.Entry(e, waiting)
}

// close refuses all waiting frames and all later ones.
func (p *proposer) close() {
	p.mu.Lock()
	p.closed = true
	waiting := slices.Concat(p.waiting, p.bulk.waiting)
	p.waiting = nil
	p.ops = 0
	p.bytes = 0
	p.bulk = bulkQueue{}
	p.mu.Unlock()

	for i := range waiting {
		waiting[i].finish(fsm.FrameOutcome{}, fsm.ErrClosed)
	}
}

// ProposeAsync executes a frame and calls done once, from a goroutine of the group, which done must not block. The
// caller must not change the frame before that. If ProposeAsync returns an error, done is not called. ctx is only
// used for tracing.
func (g *Group) ProposeAsync(ctx context.Context, f *fsm.Frame, done func(fsm.FrameOutcome, error)) error {
	if !g.IsLeader() {
		return fsm.ErrNotLeader
	}
	if g.Applied().Rewinding() {
		return errRewinding
	}
	if !g.cfg.Registry.Allowed(f, g.cfg.Level()) {
		return fsm.ErrTooNew
	}

	f, err := g.withinSpace(f)
	if err != nil {
		return err
	}

	f = g.withoutBlocked(f)
	step := g.cfg.Tracer.Step(ctx, "propose", g.cfg.Group)
	if err = g.proposer.submit(f, step, done); err != nil {
		step.End(err)
	}
	return err
}

// Overloaded reports whether another frame would wait too long. New requests should then be refused. Further steps of
// requests that have begun in other shards should not: they are accepted while the queue has space.
func (g *Group) Overloaded() bool {
	g.proposer.mu.Lock()
	defer g.proposer.mu.Unlock()
	return g.proposer.busy(time.Now())
}

// Propose executes a frame and waits for the outcome. If ctx ends first, the outcome is unknown.
func (g *Group) Propose(ctx context.Context, f *fsm.Frame) (fsm.FrameOutcome, error) {
	type answer struct {
		out fsm.FrameOutcome
		err error
	}

	answers := make(chan answer, 1)
	err := g.ProposeAsync(ctx, f, func(out fsm.FrameOutcome, err error) { answers <- answer{out, err} })
	if err != nil {
		return fsm.FrameOutcome{}, err
	}

	select {
	case a := <-answers:
		return a.out, a.err
	case <-ctx.Done():
		return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
	}
}

package shard

import (
	"context"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

const (
	// maxInflight limits the entries that the proposer has passed to Raft and not yet completed. A few keep the disk and the
	// network busy; more would only make each entry smaller.
	maxInflight = 3
	// enqueueTimeout is how long Raft may take to accept an entry.
	enqueueTimeout = 5 * time.Second
)

// ProposeAsync submits a frame for execution. If it returns nil, done is called exactly once, from a goroutine of the group.
// done must not block, and the caller must not modify the frame until then. ctx is used only for tracing.
//
// If ProposeAsync returns an error, such as fsm.ErrNotLeader, fsm.ErrOverloaded or fsm.ErrTooNew, the frame was not proposed and
// done is not called. If done receives fsm.ErrOutcomeUnknown, the frame may or may not take effect.
func (g *Group) ProposeAsync(ctx context.Context, f *fsm.Frame, done func(fsm.FrameOutcome, error)) error {
	if !g.IsLeader() {
		return fsm.ErrNotLeader
	}
	if g.Applied().Rewinding() {
		return errRewinding
	}
	if !g.cfg.Registry.SupportedAt(f, g.cfg.Level()) {
		return fsm.ErrTooNew
	}

	f, err := g.admitByDiskSpace(f)
	if err != nil {
		return err
	}
	f = g.withoutBlocked(f)

	step := g.cfg.Tracer.StartStep(ctx, "propose", g.cfg.Group)
	if err = g.queue.submit(f, step, done); err != nil {
		step.End(err)
	}
	return err
}

// Propose is like ProposeAsync, but waits for the outcome. If ctx is done first, it returns fsm.ErrOutcomeUnknown.
func (g *Group) Propose(ctx context.Context, f *fsm.Frame) (fsm.FrameOutcome, error) {
	type result struct {
		out fsm.FrameOutcome
		err error
	}

	results := make(chan result, 1)
	err := g.ProposeAsync(ctx, f, func(out fsm.FrameOutcome, err error) { results <- result{out, err} })
	if err != nil {
		return fsm.FrameOutcome{}, err
	}

	select {
	case r := <-results:
		return r.out, r.err
	case <-ctx.Done():
		return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
	}
}

// Overloaded reports whether another frame would wait too long, in which case the caller should reject new requests.
// ProposeAsync itself accepts frames until the queue is full, so that requests that began in other shards can finish.
func (g *Group) Overloaded() bool { return g.queue.overloaded() }

// appendFrames passes one Commands entry to Raft. size is an upper bound for the encoded size of the frames.
func (g *Group) appendFrames(frames []fsm.Frame, size int) entryFuture {
	if g.cfg.SkipClock != nil {
		g.outlastSkips(frames)
	}
	return g.appendEntry(&fsm.Entry{Kind: fsm.Commands, Frames: frames}, smallEntryBytes+size)
}

// proposer moves frames from a frameQueue into the Raft log, and delivers their outcomes.
//
// A single frame on an idle node is proposed at once. Under load, frames accumulate until Config.WriteGate opens and while maxInflight
// entries are in flight, so entries grow with the load.
//
// The fields do not change after Open. The methods run and complete each have a goroutine, and communicate through inflight.
type proposer struct {
	queue        *frameQueue
	appendFrames func(frames []fsm.Frame, size int) entryFuture
	stats        *proposalStats
	meter        *meter
	pacer        *sleep.Pacer    // may be nil
	tracer       *tracing.Tracer // may be nil
	groupID      uint32

	// inflight passes entries from run to complete in log order. run blocks when the channel is full, which provides backpressure.
	inflight chan batch
}

// batch is an entry in flight, with the proposals that it contains.
type batch struct {
	proposals []proposal
	entry     entryFuture
	commands  int
	bulk      bool
	begin     time.Time
}

// run proposes queued frames until ctx is done.
func (p *proposer) run(ctx context.Context) {
	defer close(p.inflight)

	for {
		select {
		case <-p.queue.wake:
		case <-ctx.Done():
			return
		}

		// Let goroutines that are about to submit a frame run first, so that their frames share the entry.
		runtime.Gosched()

		for {
			proposals, bulk := p.queue.next()
			if len(proposals) == 0 {
				break
			}
			p.inflight <- p.propose(proposals, bulk)
		}
	}
}

// propose packs proposals into one entry and passes it to Raft, without waiting for the commit.
func (p *proposer) propose(proposals []proposal, bulk bool) batch {
	frames := make([]fsm.Frame, len(proposals))
	var size, commands int
	for i := range proposals {
		frames[i] = *proposals[i].frame
		size += proposals[i].size
		commands += len(proposals[i].frame.Calls)
	}

	p.stats.recordEntry(len(frames), commands)
	p.meter.sampleEntry(frames)

	begin := time.Now()
	entry := p.appendFrames(frames, size)
	return batch{proposals: proposals, entry: entry, commands: commands, bulk: bulk, begin: begin}
}

// complete waits for each entry in log order and calls the callbacks of its frames. It returns after run has returned and
// all entries have completed.
func (p *proposer) complete() {
	for b := range p.inflight {
		applied, err := b.wait()
		if b.bulk {
			p.queue.bulkDone(time.Since(b.begin))
		} else {
			p.queue.smallDone(len(b.proposals))
			p.pacer.Observe(time.Since(b.begin))
		}
		if p.tracer != nil {
			p.trace(b, applied)
		}

		for i := range b.proposals {
			if err != nil {
				b.proposals[i].finish(fsm.FrameOutcome{}, err)
			} else {
				b.proposals[i].finish(applied.outcome.Frames[i], nil)
			}
		}
	}
}

// wait blocks until the entry has been applied or has failed. The result has timestamps only if tracing is enabled.
func (b *batch) wait() (applied timedOutcome, _ error) {
	if err := fromRaft(b.entry.Error()); err != nil {
		return timedOutcome{}, err
	}

	switch resp := b.entry.Response().(type) {
	case *fsm.Outcome:
		applied.outcome = resp
	case timedOutcome:
		applied = resp
	}

	// The entry is committed, but this replica did not execute it, because it has halted or is stopping.
	if applied.outcome == nil || len(applied.outcome.Frames) != len(b.proposals) {
		return applied, fsm.ErrOutcomeUnknown
	}
	return applied, nil
}

// trace records the entry in the traces of its frames. applied is zero if the entry failed.
func (p *proposer) trace(b batch, applied timedOutcome) {
	e := tracing.Entry{Shard: p.groupID, Commands: b.commands, Proposed: b.begin, Committed: applied.begin, Applied: applied.end}
	if applied.outcome != nil {
		e.Index = b.entry.Index()
	}

	var waiting tracing.Step
	for i := range b.proposals {
		waiting = append(waiting, b.proposals[i].step...)
	}

	p.tracer.RecordEntry(e, waiting)
}

// proposalStats counts what the proposer has passed to Raft since Open, whether or not it was committed. It is safe for
// concurrent use.
type proposalStats struct {
	entries  atomic.Uint64
	frames   atomic.Uint64
	commands atomic.Uint64
}

func (s *proposalStats) recordEntry(frames, commands int) {
	s.commands.Add(uint64(commands))
	s.entries.Add(1)
	s.frames.Add(uint64(frames))
}

// totals returns the counters. They are read one at a time, so an entry that is being proposed may be included in only some of them.
func (s *proposalStats) totals() (entries, frames, commands uint64) {
	return s.entries.Load(), s.frames.Load(), s.commands.Load()
}

package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/node/linger"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Linearizable reads use the read index protocol (D. Ongaro: Consensus: Bridging Theory and Practice, 2014, section 6.4).
//
// A read must observe every write that was acknowledged before the read began. The leader's local state is not enough: a
// partitioned or paused leader may not know that it has been replaced, and that its successor has acknowledged writes. So
// readBarrier takes these steps, none of which relies on clocks for safety:
//
//   1. Check that this replica is the leader and has applied the TermStart entry of its term. Until a new leader has committed an
//      entry of its own, its commit index may be behind writes that earlier leaders acknowledged.
//   2. Record the commit index as the read index. It covers every write acknowledged in this or an earlier term.
//   3. Confirm that a majority of the voters knows no newer term. A voter persists a term before it votes in it, and any two
//      majorities overlap, so no newer leader had been elected when the read began.
//   4. Wait until the state machine has applied the read index.
//
// The query then runs on the local state. That state may include later entries, which is harmless: they are committed, and
// were concurrent with the read.
//
// Step 3 must count only responses to requests that were sent after the read began. raft.VerifyLeader also counts responses to
// earlier requests, so the node provides Config.ConfirmTerm instead.
//
// Reads that wait at the same time share one readBarrier, which begins after all of them; see readQueue.
//
// On an idle shard, a no-op entry replaces steps 2 to 4. The entry is proposed after the read began, so committing it proves
// leadership, and applying it implies that all earlier entries are applied. It also advances shard time; see maxLag.

// maxLag is how far shard time may be behind the leader's clock when a query runs, in milliseconds. Only entries advance shard
// time, so without this limit a query on an idle shard could return rows that expired long ago.
const maxLag = 250

// Query executes read-only calls linearizably. It returns one result per call, and the position of the state that it read. It
// fails with fsm.ErrNotLeader if this replica is not the leader or cannot confirm that it still is.
func (g *Group) Query(ctx context.Context, calls []fsm.Call) (_ []fsm.Result, _ fsm.Applied, err error) {
	step := g.cfg.Tracer.StartStep(ctx, "read", g.cfg.Group)
	defer func() { step.End(err) }()

	if err := g.awaitBarrier(ctx); err != nil {
		return nil, fsm.Applied{}, err
	}
	return g.ReadLocal(calls)
}

// QueryAsync is like Query for point lookups, but does not block. If it returns true, done is called exactly once, from a goroutine of
// the group, and must not block. It returns false if the calls are not all point lookups or the group is closed. ctx is used only for
// tracing.
func (g *Group) QueryAsync(ctx context.Context, calls []fsm.Call, done func([]fsm.Result, fsm.Applied, error)) bool {
	if !g.cfg.Registry.AllPointQueries(calls) {
		return false
	}

	step := g.cfg.Tracer.StartStep(ctx, "read", g.cfg.Group)
	added := g.reads.add(pendingRead{calls: calls, step: step, done: done})
	if !added {
		step.End(fsm.ErrClosed)
	}
	return added
}

// ReadLocal executes read-only calls on this replica's applied state. It works on any replica, and the results may be stale.
func (g *Group) ReadLocal(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	// Point lookups are short, so they run on the state machine itself, under its lock.
	if g.cfg.Registry.AllPointQueries(calls) {
		return g.machine.query(calls)
	}

	// Scans can be long, so they run on a view of the database and do not block writes. In-memory changes that a scan could read must be
	// flushed to the database first.
	at, err := g.machine.flushFor(calls)
	if err != nil {
		return nil, fsm.Applied{}, fmt.Errorf("read group %d: %w", g.cfg.Group, err)
	}

	view, err := g.machine.view()
	if err != nil {
		return nil, fsm.Applied{}, err
	}
	defer view.Close()

	results, applied, err := g.cfg.Registry.Scan(view, at, calls)
	if err != nil {
		return nil, fsm.Applied{}, fmt.Errorf("query group %d: %w", g.cfg.Group, err)
	}
	return results, applied, nil
}

// View returns a point-in-time view of everything that this replica has applied. The caller must close it.
func (g *Group) View() (kv.View, error) {
	if err := g.machine.flushInSteps(); err != nil {
		return nil, fmt.Errorf("read group %d: %w", g.cfg.Group, err)
	}
	return g.machine.view()
}

// readBarrier blocks until the local state includes every write that was acknowledged before the call, and shard time is
// current. The steps are explained at the top of this file.
func (g *Group) readBarrier(ctx context.Context) error {
	// Step 1: only a leader that has started its term knows the commit index.
	r := g.raft()
	term, isLeader := g.leading(r)
	if !isLeader {
		if inject.On(inject.FollowerReads) {
			return nil
		}
		return fsm.ErrNotLeader
	}

	if inject.On(inject.ReadUnconfirmed) {
		return nil
	}
	if g.Applied().Rewinding() {
		return errRewinding
	}

	// An idle shard needs an entry to advance its time, and that entry makes the remaining steps unnecessary.
	if lag := g.leaderTime() - g.machine.Applied().Time; lag > maxLag {
		return g.awaitNoop(ctx)
	}

	// Steps 2 and 3: record the read index, and then confirm the term.
	readIndex := r.CommitIndex()
	check := TermCheck{Group: g.cfg.Group, Term: term, Self: g.cfg.ReplicaID, Voters: g.voters(r)}
	if err := g.cfg.ConfirmTerm(ctx, check); err != nil {
		return fmt.Errorf("%w: %w", fsm.ErrNotLeader, err)
	}

	// Step 4: committed entries are not necessarily applied yet.
	return g.machine.waitApplied(ctx, readIndex)
}

// awaitNoop proposes a no-op entry and blocks until it has been applied or ctx is done.
func (g *Group) awaitNoop(ctx context.Context) error {
	result := make(chan error, 1)
	go func() { // Raft completes or rejects every entry
		result <- fromRaft(g.appendEntry(&fsm.Entry{Kind: fsm.NoopEntry}, smallEntryBytes).Error())
	}()

	select {
	case err := <-result:
		if g.HasHalted() { // the entry was not applied
			return fsm.ErrNotLeader
		}
		return err
	case <-ctx.Done():
		return fmt.Errorf("read group %d: %w", g.cfg.Group, ctx.Err())
	}
}

const (
	// maxBarriers is the number of goroutines that run serveReads. With only one, a read that just misses a barrier would take two round
	// trips, which matters between distant zones.
	maxBarriers = 3
	// barrierTimeout limits a readBarrier, and so the time for which stalled ones can delay the next.
	barrierTimeout = 3 * time.Second
)

// pendingRead is a read that waits for a readBarrier.
type pendingRead struct {
	calls []fsm.Call // point lookups to execute after the barrier; nil if the caller only waits for it
	step  tracing.Step
	done  func([]fsm.Result, fsm.Applied, error)

	results []fsm.Result
	applied fsm.Applied
	err     error
}

func (r *pendingRead) finish() {
	r.step.End(r.err)
	r.done(r.results, r.applied, r.err)
}

// readQueue holds the reads that wait for the next readBarrier. A read cannot use one in progress, which began before the read did.
// Its methods are safe for concurrent use.
type readQueue struct {
	wake   sleep.Wakeup // wakes serveReads
	linger *linger.Queue

	mu      sync.Mutex // guards the fields below
	waiting []pendingRead
	closed  bool
}

func newReadQueue(gate *linger.Gate) *readQueue {
	wake := sleep.NewWakeup()
	return &readQueue{wake: wake, linger: gate.NewQueue(wake.Signal)}
}

// add queues a read. Unless it returns false because the queue is closed, r.done is called once.
func (q *readQueue) add(r pendingRead) bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.closed {
		return false
	}

	q.waiting = append(q.waiting, r)
	q.linger.Arrive()
	return true
}

// take removes and returns all reads. The caller must report them to q.linger.Leave.
func (q *readQueue) take() []pendingRead {
	q.mu.Lock()
	defer q.mu.Unlock()

	reads := q.waiting
	q.waiting = make([]pendingRead, 0, len(reads))
	return reads
}

// close fails all waiting reads with fsm.ErrClosed, and rejects later ones.
func (q *readQueue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()

	reads := q.take()
	q.linger.Leave(len(reads))
	failReads(reads, fsm.ErrClosed)
}

func failReads(reads []pendingRead, err error) {
	for i := range reads {
		reads[i].err = err
		reads[i].finish()
	}
}

// serveReads repeatedly runs a readBarrier for all reads that are waiting, until the group closes.
func (g *Group) serveReads() {
	defer g.reads.close()

	for {
		select {
		case <-g.ctx.Done():
			return
		case <-g.reads.wake:
		}

		reads := g.reads.take()
		if len(reads) == 0 {
			continue
		}

		ctx, cancel := context.WithTimeout(g.ctx, barrierTimeout)
		err := g.readBarrier(ctx)
		cancel()

		g.reads.linger.Leave(len(reads))
		switch {
		case errors.Is(err, context.Canceled):
			failReads(reads, fsm.ErrClosed)
		case err != nil:
			failReads(reads, err)
		default:
			g.executeReads(reads)
		}
	}
}

// readsPerLock is how many reads are executed without releasing the state machine. If each took the lock by itself, each could have to
// wait for a batch of entries.
const readsPerLock = 64

// executeReads completes reads whose barrier has succeeded.
func (g *Group) executeReads(reads []pendingRead) {
	// Callers that run their own queries need not wait for the others.
	lookups := reads[:0]
	for i := range reads {
		if reads[i].calls == nil {
			reads[i].finish()
		} else {
			lookups = append(lookups, reads[i])
		}
	}

	for chunk := range slices.Chunk(lookups, readsPerLock) {
		g.machine.queryAll(chunk)
		for i := range chunk {
			chunk[i].finish()
		}
	}
}

// awaitBarrier blocks until a readBarrier that begins after the call has completed, or until ctx is done.
func (g *Group) awaitBarrier(ctx context.Context) error {
	result := make(chan error, 1)
	if !g.reads.add(pendingRead{done: func(_ []fsm.Result, _ fsm.Applied, err error) { result <- err }}) {
		return fsm.ErrClosed
	}

	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return fmt.Errorf("read group %d: %w", g.cfg.Group, ctx.Err())
	}
}

// leading returns r's current term, and whether this replica serves as the leader of that term: it has applied the term's
// TermStart entry and has not halted.
func (g *Group) leading(r *raft.Raft) (uint64, bool) {
	// Raft cannot report the state and the term atomically. If the term is the same before and after reading the state, the state belongs
	// to that term.
	before := r.CurrentTerm()
	state := r.State()
	term := r.CurrentTerm()
	elected := state == raft.Leader && before == term

	return term, elected && g.servingTerm.Load() == term && !g.HasHalted()
}

// voters returns the replica IDs of the voters in r's latest configuration, which may not be committed yet.
func (g *Group) voters(r *raft.Raft) []string {
	var ids []string
	for _, s := range r.GetConfiguration().Configuration().Servers {
		if s.Suffrage == raft.Voter {
			ids = append(ids, string(s.ID))
		}
	}
	return ids
}

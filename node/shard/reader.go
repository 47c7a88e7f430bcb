package shard

import (
	"context"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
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

	if err := g.readBarrier(ctx); err != nil {
		return nil, fsm.Applied{}, err
	}
	return g.ReadLocal(calls)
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

// noopBatcher lets concurrent reads share no-op entries. A read cannot use the entry that is already in flight, because that
// entry was proposed before the read began. All reads that arrive in the meantime share the next one.
type noopBatcher struct {
	mu      sync.Mutex // guards the fields below
	running bool       // the proposeNoops goroutine is running
	next    *noopBatch // the batch that new reads join; nil if no read is waiting
}

// noopBatch is the result of one no-op entry, shared by the reads that wait for it.
type noopBatch struct {
	done chan struct{}
	err  error // valid when done is closed
}

// awaitNoop blocks until a no-op entry that is proposed after this call has been applied.
func (g *Group) awaitNoop(ctx context.Context) error {
	n := &g.noops
	n.mu.Lock()
	if n.next == nil {
		n.next = &noopBatch{done: make(chan struct{})}
	}

	joined := n.next
	if !n.running {
		n.running = true
		go g.proposeNoops() // exits when no read is waiting; Raft completes or rejects every entry
	}

	n.mu.Unlock()

	select {
	case <-joined.done:
		return joined.err
	case <-ctx.Done():
		return fmt.Errorf("read group %d: %w", g.cfg.Group, ctx.Err())
	}
}

// proposeNoops proposes one no-op entry at a time for as long as reads are waiting.
func (g *Group) proposeNoops() {
	n := &g.noops
	for {
		n.mu.Lock()
		current := n.next
		n.next = nil
		n.running = current != nil
		n.mu.Unlock()

		if current == nil {
			return
		}

		current.err = fromRaft(g.appendEntry(&fsm.Entry{Kind: fsm.NoopEntry}, smallEntryBytes).Error())
		if g.HasHalted() { // the entry was not applied
			current.err = fsm.ErrNotLeader
		}
		close(current.done)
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

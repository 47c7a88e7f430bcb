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

// Linearizable reads without clocks. A read takes the term and the commit index, asks the nodes of the voters whether
// they know a newer term, waits until the state includes the index, and reads. A node stores a new term before it votes
// in it. So if a majority answers after the read began, and knows no newer term, no later leader was elected before the
// read began. Everything that was acknowledged by then is covered by the index. The index is only valid when the leader
// has committed an entry of its own term, which is TermStart.
//
// raft.VerifyLeader is not enough: it accepts acknowledgements of requests that were sent before it was called.

// maxLag is how many milliseconds shard time may be behind the leader's clock when a query is answered. The time of an
// idle shard stands still, so an answer could include rows that have expired since.
const maxLag = 250

// Query answers read-only calls linearizably from the current state.
func (g *Group) Query(ctx context.Context, calls []fsm.Call) (_ []fsm.Result, _ fsm.Applied, err error) {
	step := g.cfg.Tracer.Step(ctx, "read", g.cfg.Group)
	defer func() { step.End(err) }()
	if err := g.sync(ctx); err != nil {
		return nil, fsm.Applied{}, err
	}
	return g.ReadLocal(calls)
}

// ReadLocal answers read-only calls from what this replica has applied, which may be stale.
func (g *Group) ReadLocal(calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if g.cfg.Registry.Point(calls) {
		return g.machine.query(calls)
	}

	at, err := g.machine.storeFor(calls)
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

// View returns a view of everything that this replica has applied.
func (g *Group) View() (kv.View, error) {
	if err := g.machine.flushInSteps(); err != nil {
		return nil, fmt.Errorf("read group %d: %w", g.cfg.Group, err)
	}
	return g.machine.view()
}

// sync waits until the local state includes everything that was acknowledged before the call, and shard time is
// current.
func (g *Group) sync(ctx context.Context) error {
	r := g.raft()
	term, ok := g.leading(r)
	if (inject.On(inject.ReadUnconfirmed) && ok) || (inject.On(inject.FollowerReads) && !ok) {
		return nil
	}
	if !ok {
		return fsm.ErrNotLeader
	}
	if g.Applied().Rewinding() {
		return errRewinding
	}

	if g.clock.now()-g.machine.Applied().Time > maxLag {
		// An entry committed in this term proves the same as Confirm.
		return g.tick(ctx)
	}

	index := r.CommitIndex()
	check := TermCheck{Group: g.cfg.Group, Term: term, Self: g.cfg.ReplicaID, Voters: g.voters(r)}
	if err := g.cfg.Confirm(ctx, check); err != nil {
		return fmt.Errorf("%w: %w", fsm.ErrNotLeader, err)
	}
	return g.machine.wait(ctx, index)
}

// nudges moves shard time forward for reads. A read needs an entry that was proposed after the read began, so reads
// that arrive while an entry is under way share the next one.
type nudges struct {
	mu      sync.Mutex
	running bool
	next    *nudge // nil if no read waits for it
}

type nudge struct {
	done chan struct{}
	err  error // valid when done is closed
}

// tick commits an entry that moves shard time to the leader's clock.
func (g *Group) tick(ctx context.Context) error {
	n := &g.nudges
	n.mu.Lock()
	if n.next == nil {
		n.next = &nudge{done: make(chan struct{})}
	}

	mine := n.next
	if !n.running {
		n.running = true
		go g.nudge() // ends when no read waits; Raft answers each entry or refuses it
	}

	n.mu.Unlock()

	select {
	case <-mine.done:
		return mine.err
	case <-ctx.Done():
		return fmt.Errorf("read group %d: %w", g.cfg.Group, ctx.Err())
	}
}

func (g *Group) nudge() {
	n := &g.nudges
	for {
		n.mu.Lock()
		now := n.next
		n.next = nil
		n.running = now != nil
		n.mu.Unlock()

		if now == nil {
			return
		}

		now.err = fromRaft(g.append(&fsm.Entry{Kind: fsm.NoopEntry}, 16).Error())
		if g.HasHalted() { // the entry was not applied
			now.err = fsm.ErrNotLeader
		}
		close(now.done)
	}
}

// leading returns the current term, and true if r leads and has committed an entry in this term.
func (g *Group) leading(r *raft.Raft) (uint64, bool) {
	before := r.CurrentTerm()
	state := r.State()
	after := r.CurrentTerm()
	return after, state == raft.Leader && before == after && g.ready.Load() == after && g.Halted() == nil
}

func (g *Group) voters(r *raft.Raft) []string {
	var ids []string
	for _, s := range r.GetConfiguration().Configuration().Servers {
		if s.Suffrage == raft.Voter {
			ids = append(ids, string(s.ID))
		}
	}
	return ids
}

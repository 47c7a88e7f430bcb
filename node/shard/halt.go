package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// A replica that cannot apply an entry halts. It returns to the state before that entry and applies nothing more, but it
// still stores entries and votes, so the group keeps its quorum. It goes on when it has the state of a replica that could
// apply the entry (rebuild.go), or when the log has a Skip entry for the place.

var errHalted = errors.New("the replica has halted")

// Halted returns why the replica applies no entries, or nil if it does.
func (g *Group) Halted() *fsm.Fault { return g.machine.halted.Load() }

// HasHalted reports whether the replica applies no entries.
func (g *Group) HasHalted() bool { return g.Halted() != nil }

// halt takes the machine back to the state before an entry that failed, and stores that state. The caller holds turn.
func (m *machine) halt(f *fsm.Fault) error {
	for {
		// Reload forgets what is only in memory, which includes half of the entry.
		if err := m.Reload(); err != nil {
			return err
		}

		err := m.eachEntry(f.Index-1, func(l *raft.Log) error {
			_, err := m.Machine.Apply([]fsm.LogEntry{logEntry(l)})
			return err
		})

		earlier, again := errors.AsType[*fsm.Fault](err)
		if again { // the first attempt had rows in memory that the store lacks or has damaged
			f = earlier
			continue
		}

		if err == nil {
			err = m.Flush()
		}
		if err != nil {
			return fmt.Errorf("%v; return to the state before it: %w", f, err) //nolint:errorlint // the node must stop
		}

		m.halted.Store(f)
		m.onHalt(f)
		return nil
	}
}

// eachEntry calls f with the entries after the state, up to last, that Raft passes to a state machine.
func (m *machine) eachEntry(last uint64, f func(*raft.Log) error) error {
	for index := m.Applied().Index + 1; index <= last; index++ {
		var l raft.Log
		if err := m.entryStore.GetLog(index, &l); err != nil {
			return fmt.Errorf("read entry %d: %w", index, err)
		}
		if l.Type != raft.LogCommand && l.Type != raft.LogConfiguration {
			continue
		}
		if err := f(&l); err != nil {
			return err
		}
	}
	return nil
}

// whileHalted handles a committed entry in a halted machine. After a Skip entry, it applies the entries up to that one.
// The machine may halt again on the way.
func (m *machine) whileHalted(l *raft.Log) error {
	place, ok := fsm.SkippedBy(logEntry(l))
	if !ok {
		return nil
	}

	m.turn.Lock()
	m.Skip(place)
	m.turn.Unlock()

	if fault := m.halted.Load(); fault != nil && fault.Place == place {
		m.block(fault)
	}

	m.halted.Store(nil)
	err := m.eachEntry(l.Index, func(l *raft.Log) error {
		if err := m.apply([]*raft.Log{l}, make([]any, 1)); err != nil {
			return err
		}
		if m.halted.Load() != nil {
			return errHalted
		}
		return nil
	})
	if errors.Is(err, errHalted) {
		return nil
	}

	return err
}

// onHalt is called with the machine's turn.
func (g *Group) onHalt(f *fsm.Fault) {
	g.log.Error("a replica cannot apply an entry and has halted: see holdfast cluster health",
		"index", f.Index, "command", f.Command, "error", f.Reason, "stack", f.Stack())
	g.wake()
}

// Skip makes all replicas leave out the part of an entry at which they have halted. It must be called on Raft's leader.
// gone reports whether the node of a replica was removed for good. All others must answer, because one of them may have
// applied the entry.
//
// Commands with the same target that were in the log before the call are skipped too if they fail, each with the same checks.
// Later ones are blocked; see blockFor.
func (g *Group) Skip(ctx context.Context, index uint64, gone func(replicaID string) bool) error {
	first := g.Halted()
	last := g.raft().LastIndex()
	if err := g.skipOne(ctx, index, gone); err != nil {
		return err
	}

	// The skip that was asked for has succeeded. If these do not, the cluster's health shows the next halt.
	const patience = 3 * time.Second
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for next := g.Halted(); next != nil && next.Index <= last && haveSameTarget(first, next); next = g.Halted() {
		if err := g.skipRepetition(ctx, next.Index, gone); err != nil {
			g.log.Warn("could not skip a repetition of a skipped command", "index", next.Index, "error", err)
			break
		}
	}
	return nil
}

// skipRepetition is like skipOne, but waits for the other replicas to apply the previous skip and to halt again.
func (g *Group) skipRepetition(ctx context.Context, index uint64, gone func(replicaID string) bool) error {
	// Followers learn that an entry is committed with the next one, and otherwise only after seconds.
	in := g.current.Load()
	if !in.acquire() {
		return fsm.ErrNotLeader
	}
	if err := in.wait(ctx, g.append(&fsm.Entry{Kind: fsm.NoopEntry}, 16)); err != nil {
		return fromRaft(err)
	}

	const pause = 5 * time.Millisecond
	for {
		err := g.skipOne(ctx, index, gone)
		if !errors.Is(err, errNotHalted) || sleep.For(ctx, pause) != nil {
			return err
		}
	}
}

func haveSameTarget(a, b *fsm.Fault) bool {
	if a == nil {
		return false
	}
	targetA, okA := a.Target()
	targetB, okB := b.Target()
	return okA && okB && targetA == targetB
}

var errNotHalted = errors.New("is not known to have halted at the same command")

func (g *Group) skipOne(ctx context.Context, index uint64, gone func(replicaID string) bool) error {
	in := g.current.Load()
	term := in.raft.CurrentTerm()

	fault := g.Halted()
	switch {
	case g.cfg.Level() < fsm.SkipLevel:
		return fsm.ErrTooNew
	case in.raft.State() != raft.Leader:
		return fsm.ErrNotLeader
	case fault == nil || fault.Index != index:
		return fmt.Errorf("the leader has not halted at entry %d", index)
	}

	others := slices.DeleteFunc(g.others(), gone)
	statuses := g.cfg.Ask(ctx, others)
	for _, id := range others {
		if s := statuses[id]; s.Halted == nil || s.Halted.Place != fault.Place {
			return fmt.Errorf("replica %s %w", id, errNotHalted)
		}
	}

	if !in.acquire() {
		return fsm.ErrNotLeader
	}

	skip := fsm.Entry{Kind: fsm.Skip, Skipping: fsm.Skipping{Place: fault.Place, Term: term}}
	if err := in.wait(ctx, g.append(&skip, 32)); err != nil {
		return fromRaft(err)
	}
	if g.Halted() == fault { // the term has changed
		return fsm.ErrNotLeader
	}

	g.log.Warn("skipped a part of an entry", "index", index, "command", fault.Command)
	g.wake()
	return nil
}

// others returns the ids of the other replicas, sorted.
func (g *Group) others() (ids []string) {
	for _, m := range g.Members() {
		if m.ReplicaID != g.cfg.ReplicaID {
			ids = append(ids, m.ReplicaID)
		}
	}

	slices.Sort(ids)
	return ids
}

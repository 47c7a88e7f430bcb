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

// A replica that cannot apply an entry halts instead of crashing the node. It rolls back to the state before that entry and
// applies nothing more, but it keeps storing entries and voting, so the group keeps its quorum. It resumes when it has fetched
// the state of a replica that did apply the entry (rebuild.go), or when a Skip entry for the failed command is committed.

var errHalted = errors.New("the replica has halted")

// Halted returns the fault that halted the replica, or nil if it has not halted.
func (g *Group) Halted() *fsm.Fault { return g.machine.halted.Load() }

// HasHalted reports whether the replica has halted.
func (g *Group) HasHalted() bool { return g.Halted() != nil }

// halt rolls the machine back to the state before the failed entry, and flushes that state. The caller holds stateMu.
func (m *machine) halt(f *fsm.Fault) error {
	for {
		// Discard the in-memory changes, which include the partial effects of the entry, and replay the log up to that entry.
		if err := m.Reload(); err != nil {
			return err
		}

		err := m.eachEntry(f.Index-1, func(l *raft.Log) error {
			_, err := m.Machine.Apply([]fsm.LogEntry{logEntry(l)})
			return err
		})

		// The replay can fail at an earlier entry, if a row that the original run read from the cache is missing or corrupt on disk.
		earlier, again := errors.AsType[*fsm.Fault](err)
		if again {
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

// eachEntry calls f for each command and configuration entry after the applied index, up to and including last.
func (m *machine) eachEntry(last uint64, f func(*raft.Log) error) error {
	for index := m.Applied().Index + 1; index <= last; index++ {
		var l raft.Log
		if err := m.logStore.GetLog(index, &l); err != nil {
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

// applyWhileHalted ignores every entry except a Skip entry. For a Skip entry, it resumes and applies the backlog up to that
// entry, which may halt the machine again.
func (m *machine) applyWhileHalted(l *raft.Log) error {
	skipped, ok := fsm.SkippedPosition(logEntry(l))
	if !ok {
		return nil
	}

	m.stateMu.Lock()
	m.Skip(skipped)
	m.stateMu.Unlock()

	if fault := m.halted.Load(); fault != nil && fault.LogPosition == skipped {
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

// onHalt is called with machine.stateMu held.
func (g *Group) onHalt(f *fsm.Fault) {
	g.log.Error("a replica cannot apply an entry and has halted: see holdfast cluster health",
		"index", f.Index, "command", f.Command, "error", f.Reason, "stack", f.Stack())
	g.wake()
}

// Skip makes all replicas skip the failed part of the entry at index, at which they have halted. It must be called on the Raft
// leader. gone reports whether a replica's node was permanently removed. All other replicas must confirm that they halted at
// the same command, because one that does not respond may have applied it.
//
// Later commands that are already in the log and have the same target (fsm.CommandClass) are skipped too if they fail, subject
// to the same checks. New commands with that target are rejected for a while; see blockDuration.
func (g *Group) Skip(ctx context.Context, index uint64, gone func(replicaID string) bool) error {
	first := g.Halted()
	last := g.raft().LastIndex()
	if err := g.skipOne(ctx, index, gone); err != nil {
		return err
	}

	// The requested skip has succeeded, so the rest is best effort. If it fails, cluster health reports the next halt.
	const skipTimeout = 3 * time.Second
	ctx, cancel := context.WithTimeout(ctx, skipTimeout)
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
	// Followers learn the commit index from the next append. Send one now, so that they apply the previous skip without delay.
	in := g.current.Load()
	if !in.acquire() {
		return fsm.ErrNotLeader
	}
	if err := in.wait(ctx, g.appendEntry(&fsm.Entry{Kind: fsm.NoopEntry}, smallEntryBytes)); err != nil {
		return fromRaft(err)
	}

	const pause = 5 * time.Millisecond
	for {
		err := g.skipOne(ctx, index, gone)
		if !errors.Is(err, errNotHalted) {
			return err
		}
		if sleep.For(ctx, pause) != nil {
			return err // unlike the context's error, this one says which replica has not halted
		}
	}
}

func haveSameTarget(a, b *fsm.Fault) bool {
	if a == nil {
		return false
	}
	targetA, okA := a.CommandClass()
	targetB, okB := b.CommandClass()
	return okA && okB && targetA == targetB
}

var errNotHalted = errors.New("is not known to have halted at the same command")

// skipOne commits one Skip entry, after checking that all replicas have halted at the same command.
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

	others := slices.DeleteFunc(g.otherReplicas(), gone)
	statuses := g.cfg.FetchStatus(ctx, others)
	for _, id := range others {
		if s := statuses[id]; s.Halted == nil || s.Halted.LogPosition != fault.LogPosition {
			return fmt.Errorf("replica %s %w", id, errNotHalted)
		}
	}

	if !in.acquire() {
		return fsm.ErrNotLeader
	}

	skip := fsm.Entry{Kind: fsm.Skip, Skip: fsm.SkipSpec{LogPosition: fault.LogPosition, Term: term}}
	if err := in.wait(ctx, g.appendEntry(&skip, payloadEntryBytes)); err != nil {
		return fromRaft(err)
	}
	if g.Halted() == fault { // the entry had no effect, because the term has changed
		return fsm.ErrNotLeader
	}

	g.log.Warn("skipped a part of an entry", "index", index, "command", fault.Command)
	g.wake()
	return nil
}

// otherReplicas returns the sorted IDs of the other replicas, including learners.
func (g *Group) otherReplicas() (ids []string) {
	for _, m := range g.Members() {
		if m.ReplicaID != g.cfg.ReplicaID {
			ids = append(ids, m.ReplicaID)
		}
	}

	slices.Sort(ids)
	return ids
}

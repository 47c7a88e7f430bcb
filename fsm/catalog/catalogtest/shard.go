package catalogtest

import (
	"bytes"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// TB is the common part of *testing.T, *testing.B and *rapid.T.
type TB interface {
	Helper()
	Fatalf(format string, args ...any)
}

// Shard applies the same log to two state machines. One stays open, and the other is reopened for each log entry, so their
// states diverge if the data type depends on in-memory state that it does not persist. Shard also verifies that rejected
// commands write nothing.
type Shard struct {
	T   TB
	Now fsm.Time
	// Level is the feature level of the entries, by default fsm.Level.
	Level int
	// OpenOnce disables the second state machine, to speed up long tests that do not need the comparison.
	OpenOnce bool

	reg                      *fsm.Registry
	liveStore, reopenedStore *MemoryStore // the stores of the machine that stays open, and of the one that is reopened
	machine                  *fsm.Machine
	index                    uint64
}

// Start is the initial shard time.
const Start fsm.Time = 1_700_000_000_123

// New returns an empty shard with the given data types.
func New(t TB, types ...fsm.Type) *Shard {
	t.Helper()
	reg, err := fsm.New(types...)
	if err != nil {
		t.Fatalf("registry: %v", err)
	}

	s := &Shard{T: t, Now: Start, Level: fsm.Level, reg: reg, liveStore: new(MemoryStore), reopenedStore: new(MemoryStore)}
	s.machine = s.open(s.liveStore)
	return s
}

func (s *Shard) open(store *MemoryStore) *fsm.Machine {
	m, err := fsm.Open(s.reg, store)
	if err != nil {
		s.T.Fatalf("open: %v", err)
	}
	return m
}

func (s *Shard) apply(m *fsm.Machine, log []fsm.LogEntry) []fsm.Outcome {
	s.T.Helper()
	outs, err := m.Apply(log)
	if err == nil {
		err = m.Flush()
	}
	if err != nil {
		s.T.Fatalf("apply: %v", err)
	}
	return outs
}

// View returns a view of the whole shard.
func (s *Shard) View() kv.View { return s.liveStore.View() }

// Do applies one command and returns its result.
func (s *Shard) Do(call fsm.Call) fsm.Result {
	s.T.Helper()
	return s.Propose(&fsm.Frame{Calls: []fsm.Call{call}}).Results[0]
}

// Propose applies a frame with one command.
func (s *Shard) Propose(f *fsm.Frame) fsm.FrameOutcome {
	s.T.Helper()
	s.index++
	e := fsm.Entry{Time: s.Now, Level: s.Level, Frames: []fsm.Frame{*f}}
	log := []fsm.LogEntry{{Index: s.index, Term: 1, Data: e.Append(nil)}}
	before := s.liveStore.Writes
	outs := s.apply(s.machine, log)

	frame := &outs[0].Frames[0]
	for i, r := range frame.Results {
		// Built-in commands (type 0) are exempt, because a restore command that fails stores the failure.
		if call := f.Calls[i]; r.Code != fsm.OK && s.liveStore.Writes != before && call.Type != 0 {
			s.T.Fatalf("command %d was rejected but wrote %d times: %v %s", call.Op, s.liveStore.Writes-before, r.Code, r.Body)
		}
	}

	if s.OpenOnce {
		return *frame
	}

	reopenedOuts := s.apply(s.open(s.reopenedStore), log)
	if !bytes.Equal(fsm.AppendFrameOutcome(nil, frame), fsm.AppendFrameOutcome(nil, &reopenedOuts[0].Frames[0])) {
		s.T.Fatalf("entry %d: the results differ\n%+v\n%+v", s.index, frame, reopenedOuts[0].Frames[0])
	}
	if !s.liveStore.Equal(s.reopenedStore) {
		s.T.Fatalf("entry %d: the stores differ", s.index)
	}
	return *frame
}

// Sweep applies Sweep entries until no expired row is left.
func (s *Shard) Sweep() {
	s.T.Helper()
	for next := s.machine.NextExpiry(); next != 0 && next <= s.Now; next = s.machine.NextExpiry() {
		s.index++
		e := fsm.Entry{Kind: fsm.Sweep, Time: s.Now, Level: s.Level}
		log := []fsm.LogEntry{{Index: s.index, Term: 1, Data: e.Append(nil)}}
		s.apply(s.machine, log)
		if !s.OpenOnce {
			s.apply(s.open(s.reopenedStore), log)
		}
	}
}

// Query runs a query on the current state.
func (s *Shard) Query(call fsm.Call) fsm.Result {
	s.T.Helper()
	results, _, err := s.reg.Query(s.liveStore.View(), []fsm.Call{call})
	if err != nil {
		s.T.Fatalf("query: %v", err)
	}
	return results[0]
}

// Check verifies the invariants of the data type.
func (s *Shard) Check() {
	s.T.Helper()
	for _, t := range s.reg.Types() {
		if err := t.Check(s.liveStore.View(), s.Now); err != nil {
			s.T.Fatalf("check: %v", err)
		}
	}
}

// Put writes a key directly to the stores of both machines, bypassing the log.
func (s *Shard) Put(key, value []byte) {
	s.T.Helper()
	for _, store := range []*MemoryStore{s.liveStore, s.reopenedStore} {
		b := store.NewBatch()
		b.Set(key, value)
		if _, err := b.Next(); err != nil {
			s.T.Fatalf("put: %v", err)
		}
		b.Commit()
	}

	s.machine = s.open(s.liveStore)
}

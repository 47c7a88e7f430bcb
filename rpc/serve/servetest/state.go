package servetest

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// View returns a view of the shard's stored state, and the range of slots that the shard owns.
func (s *Shard) View() (kv.View, fsm.SlotRange) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.Machine.Flush(); err != nil {
		s.t.Errorf("shard %d failed: %v", s.ID, err)
	}
	return s.Store.View(), s.slots
}

// InstallSnapshot discards the shard's in-memory state and keeps its stored rows, like a replica that has installed a
// snapshot. Watchers are told that they have missed events.
func (s *Shard) InstallSnapshot() {
	s.View()
	s.mu.Lock()
	err := s.Machine.Reload()
	s.mu.Unlock()

	if err != nil {
		s.t.Errorf("shard %d failed: %v", s.ID, err)
	}

	s.ReportWatchGap()
}

// SweepUntil advances shard time to at, ahead of the test's clock, and deletes all rows that have expired by then.
func (s *Shard) SweepUntil(at fsm.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.apply(&fsm.Entry{Kind: fsm.NoopEntry, Time: at})
}

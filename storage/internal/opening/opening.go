// Package opening delays the compactions of a Pebble database until pebble.Open has succeeded. When Open fails, it
// closes files that a running compaction may still use, and the process would crash before it could report the error.
package opening

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
)

// Scheduler is the value of pebble.Options.Experimental.CompactionScheduler for one database.
type Scheduler struct {
	// This is Pebble's default scheduler without its periodic ticker, which would wake up idle nodes. It still starts a
	// waiting compaction whenever another one finishes.
	*pebble.ConcurrencyLimitScheduler
	db   pebble.DBForCompaction
	open atomic.Bool
}

// NewScheduler returns a scheduler that starts no compaction before Opened is called.
func NewScheduler() *Scheduler {
	return &Scheduler{ConcurrencyLimitScheduler: pebble.NewConcurrencyLimitSchedulerWithNoPeriodicGrantingForTest()}
}

// Register implements pebble.CompactionScheduler.
func (s *Scheduler) Register(goroutines int, db pebble.DBForCompaction) {
	s.db = db
	s.ConcurrencyLimitScheduler.Register(goroutines, db)
}

// TrySchedule implements pebble.CompactionScheduler.
func (s *Scheduler) TrySchedule() (bool, pebble.CompactionGrantHandle) {
	if !s.open.Load() {
		return false, nil
	}
	return s.ConcurrencyLimitScheduler.TrySchedule()
}

// Opened enables compactions. Call it after pebble.Open has succeeded. Pebble does not retry a compaction that
// TrySchedule has denied, so Opened starts the waiting one, if any.
func (s *Scheduler) Opened() {
	s.open.Store(true)
	if waiting, _ := s.db.GetWaitingCompaction(); !waiting {
		return
	}

	if granted, handle := s.TrySchedule(); granted && !s.db.Schedule(handle) {
		handle.Done()
	}
}

// Package opening delays the compactions of a Pebble database until it is open. If pebble.Open fails, it closes files that
// a compaction may still use, and the process would crash before it could report the error.
package opening

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
)

// Scheduler is the value of pebble.Options.Experimental.CompactionScheduler for one database.
type Scheduler struct {
	// Pebble's default scheduler, without a ticker that would wake idle nodes. It starts waiting compactions whenever
	// one ends.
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

// Opened starts compactions. Call it when pebble.Open has returned a database. Pebble does not ask again for a compaction
// that TrySchedule refused, so Opened starts one that waits.
func (s *Scheduler) Opened() {
	s.open.Store(true)
	if waiting, _ := s.db.GetWaitingCompaction(); !waiting {
		return
	}

	if granted, handle := s.TrySchedule(); granted && !s.db.Schedule(handle) {
		handle.Done()
	}
}

package raftlog

import (
	"errors"
	"runtime"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// syncer implements group commit across all Raft groups of a Store. Groups append their batches to the write-ahead log
// (WAL) without syncing, and each write gets a sequence number, starting at 1. A single goroutine syncs the WAL
// whenever there are unsynced writes, and then notifies the waiters whose writes are durable. All writes that arrive
// during one sync share the next.
type syncer struct {
	db         *pebble.DB
	beforeSync func()
	onSync     func(time.Duration)

	wake    sleep.Wakeup  // wakes the sync goroutine after a write
	stop    chan struct{} // closed by close
	stopped chan struct{} // closed when run has returned

	mu      sync.Mutex // guards all fields below; never held during I/O or callbacks
	written uint64     // sequence number of the last write
	synced  uint64     // sequence number of the last durable write
	syncs   uint64     // number of syncs started; used as the number of each sync mark (see verify.go)
	syncing bool
	waiters []waiter
	err     error // set when run exits; unsynced writes then fail with it

	// These fields exist only so that the pending method can detect a stalled disk.
	oldestUnsynced  time.Time            // start of the oldest write that is not durable; zero if there is none
	oldestUncovered time.Time            // start of the oldest write that the running sync does not cover
	appending       map[uint64]time.Time // by write ID: start of each running WAL append; a stalled disk blocks appends too
	lastWriteID     uint64               // the last write ID that beginWrite returned
}

// waiter is a callback that is waiting for the write seq to become durable.
type waiter struct {
	seq  uint64
	done func(error)
}

var errClosed = errors.New("raftlog: closed")

func newSyncer(db *pebble.DB, opts Options) *syncer {
	s := &syncer{
		db: db, beforeSync: opts.BeforeSync, onSync: opts.OnSync, appending: make(map[uint64]time.Time),
		wake: sleep.NewWakeup(), stop: make(chan struct{}), stopped: make(chan struct{}),
	}
	go s.run() // exits in close
	return s
}

// beginWrite records that a batch is about to be appended to the WAL. It returns an ID to pass to finishWrite.
func (s *syncer) beginWrite() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastWriteID++
	s.appending[s.lastWriteID] = time.Now()
	return s.lastWriteID
}

// finishWrite records that a batch has been appended to the WAL, requests a sync, and returns the write's sequence number.
func (s *syncer) finishWrite(id uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()

	start := s.appending[id]
	delete(s.appending, id)
	s.written++

	oldest := &s.oldestUnsynced
	if s.syncing {
		oldest = &s.oldestUncovered
	}
	if oldest.IsZero() {
		*oldest = start
	}

	s.wake.Signal()
	return s.written
}

// durable returns the sequence number of the last durable write.
func (s *syncer) durable() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.synced
}

// pending returns how long the oldest unfinished write has been waiting, either for its WAL append or for a sync.
func (s *syncer) pending() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()

	var longest time.Duration
	if !s.oldestUnsynced.IsZero() {
		longest = time.Since(s.oldestUnsynced)
	}

	for _, since := range s.appending {
		longest = max(longest, time.Since(since))
	}
	return longest
}

// when calls done once the write seq is durable, or with an error if it never will be. done is called either
// synchronously or from the sync goroutine, and must not block.
func (s *syncer) when(seq uint64, done func(error)) {
	s.mu.Lock()
	if s.synced < seq && s.err == nil {
		s.waiters = append(s.waiters, waiter{seq, done})
		s.mu.Unlock()
		return
	}

	err := s.err
	if s.synced >= seq {
		err = nil
	}
	s.mu.Unlock()
	done(err)
}

// wait blocks until the write seq is durable.
func (s *syncer) wait(seq uint64) error {
	done := make(chan error, 1)
	s.when(seq, func(err error) { done <- err })
	return <-done
}

// run is the sync goroutine. It exits when the syncer is closed or a sync fails.
func (s *syncer) run() {
	// Fail the remaining waiters on exit. This is deferred so that it also happens if a fatal error in Pebble unwinds
	// the goroutine.
	failed := errClosed
	defer func() {
		s.mu.Lock()
		s.err = failed
		waiting := s.waiters
		s.waiters = nil
		s.mu.Unlock()

		for _, w := range waiting {
			w.done(failed)
		}

		close(s.stopped)
	}()

	for {
		select {
		case <-s.wake:
		case <-s.stop:
			return
		}

		// Yield, so that groups that are about to write can share this sync.
		runtime.Gosched()

		// The previous sync may already have covered the write that woke this goroutine.
		if s.allSynced() {
			continue
		}

		if err := s.sync(); err != nil {
			failed = err
			return
		}
	}
}

// allSynced reports whether all writes are durable.
func (s *syncer) allSynced() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.written == s.synced
}

// sync makes all finished writes durable and notifies their waiters. It does so by writing a sync mark (see verify.go)
// with pebble.Sync, which also syncs every earlier record in the WAL.
func (s *syncer) sync() error {
	s.mu.Lock()
	target := s.written
	start := time.Now()
	s.syncs++
	s.syncing = true
	mark := appendMark(nil, s.syncs)
	s.mu.Unlock()

	if s.beforeSync != nil {
		s.beforeSync()
	}

	options := pebble.Sync
	if inject.On(inject.LogUnsynced) {
		options = pebble.NoSync
	}

	if err := s.db.LogData(mark, options); err != nil {
		return err
	}

	s.mu.Lock()
	s.synced = target
	s.oldestUnsynced = s.oldestUncovered
	s.oldestUncovered = time.Time{}
	s.syncing = false

	var ready []waiter
	rest := s.waiters[:0]
	for _, w := range s.waiters {
		if w.seq <= target {
			ready = append(ready, w)
		} else {
			rest = append(rest, w)
		}
	}

	clear(s.waiters[len(rest):])
	s.waiters = rest
	s.mu.Unlock()

	if s.onSync != nil {
		s.onSync(time.Since(start))
	}

	for _, w := range ready {
		w.done(nil)
	}
	return nil
}

// close stops the sync goroutine. There must be no further writes. If anything was written and no sync has failed,
// close syncs twice more. The two trailing sync marks let verifyWAL detect corruption anywhere in the WAL.
func (s *syncer) close() error {
	close(s.stop)
	<-s.stopped
	if s.written == 0 || !errors.Is(s.err, errClosed) {
		return nil
	}
	return errors.Join(s.sync(), s.sync())
}

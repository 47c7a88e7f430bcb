package raftlog

import (
	"errors"
	"runtime"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// syncer makes the writes of all groups durable. Groups write their batches to the write-ahead log without waiting. One
// goroutine syncs the log as often as the disk allows, and notifies the groups whose writes are then durable. All
// writes that arrive during a sync share the next one.
type syncer struct {
	db     *pebble.DB
	before func()
	onSync func(time.Duration)

	mu      sync.Mutex
	syncs   uint64    // number of syncs begun
	written uint64    // number of writes
	synced  uint64    // number of durable writes
	since   time.Time // start of the oldest write that is not durable; zero if all are
	syncing bool
	later   time.Time            // start of the oldest write that the running sync does not cover
	begun   uint64               // number of calls of begin
	writing map[uint64]time.Time // start of batches that are being written to the log, which can block too
	waiting []waiter
	err     error // why no further writes become durable

	wake  chan struct{}
	stop  chan struct{}
	ended chan struct{}
}

// waiter is a callback for when the given number of writes is durable.
type waiter struct {
	writes uint64
	done   func(error)
}

var errClosed = errors.New("raftlog: closed")

func newSyncer(db *pebble.DB, opts Options) *syncer {
	s := &syncer{
		db: db, before: opts.BeforeSync, onSync: opts.OnSync, writing: make(map[uint64]time.Time),
		wake: make(chan struct{}, 1), stop: make(chan struct{}), ended: make(chan struct{}),
	}
	go s.run() // until close
	return s
}

// begin records that a batch is about to be written. It returns the id that wrote needs.
func (s *syncer) begin() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.begun++
	s.writing[s.begun] = time.Now()
	return s.begun
}

// wrote records that a batch is in the write-ahead log. It returns the number of batches written so far.
func (s *syncer) wrote(id uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()

	start := s.writing[id]
	delete(s.writing, id)
	s.written++
	oldest := &s.since

	if s.syncing {
		oldest = &s.later
	}
	if oldest.IsZero() {
		*oldest = start
	}

	select {
	case s.wake <- struct{}{}:
	default:
	}
	return s.written
}

// durable returns the number of durable writes.
func (s *syncer) durable() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.synced
}

// pending returns how long the oldest unfinished write has been waiting, for the log or for a sync.
func (s *syncer) pending() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()

	var longest time.Duration
	if !s.since.IsZero() {
		longest = time.Since(s.since)
	}

	for _, since := range s.writing {
		longest = max(longest, time.Since(since))
	}
	return longest
}

// when calls done as soon as the given number of writes is durable, or with an error if that will not happen. It calls
// done at once or later from the syncer's goroutine, which done must not block.
func (s *syncer) when(writes uint64, done func(error)) {
	s.mu.Lock()
	if s.synced < writes && s.err == nil {
		s.waiting = append(s.waiting, waiter{writes, done})
		s.mu.Unlock()
		return
	}

	err := s.err
	if s.synced >= writes {
		err = nil
	}
	s.mu.Unlock()
	done(err)
}

// wait waits until the given number of writes is durable.
func (s *syncer) wait(writes uint64) error {
	done := make(chan error, 1)
	s.when(writes, func(err error) { done <- err })
	return <-done
}

func (s *syncer) run() {
	failed := errClosed
	defer func() { // also if a fatal error of Pebble has ended the goroutine
		s.mu.Lock()
		s.err = failed
		waiting := s.waiting
		s.waiting = nil
		s.mu.Unlock()

		for _, w := range waiting {
			w.done(failed)
		}

		close(s.ended)
	}()

	for {
		select {
		case <-s.wake:
		case <-s.stop:
			return
		}

		runtime.Gosched() // let groups that are about to write share this sync
		if s.clean() {    // the previous sync has covered everything
			continue
		}

		if err := s.sync(); err != nil {
			failed = err
			return
		}
	}
}

// clean reports whether all writes are durable.
func (s *syncer) clean() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.written == s.synced
}

// sync makes all previous writes durable. Syncing one record of the write-ahead log covers all records before it.
func (s *syncer) sync() error {
	s.mu.Lock()
	writes, start := s.written, time.Now()
	s.syncs++
	s.syncing = true
	mark := appendMark(nil, s.syncs)
	s.mu.Unlock()

	if s.before != nil {
		s.before()
	}

	options := pebble.Sync
	if inject.On(inject.LogUnsynced) {
		options = pebble.NoSync
	}

	if err := s.db.LogData(mark, options); err != nil {
		return err
	}

	s.mu.Lock()
	s.synced = writes
	s.since = s.later
	s.later = time.Time{}
	s.syncing = false

	var ready []waiter
	rest := s.waiting[:0]
	for _, w := range s.waiting {
		if w.writes <= writes {
			ready = append(ready, w)
		} else {
			rest = append(rest, w)
		}
	}

	clear(s.waiting[len(rest):])
	s.waiting = rest
	s.mu.Unlock()

	if s.onSync != nil {
		s.onSync(time.Since(start))
	}

	for _, w := range ready {
		w.done(nil)
	}
	return nil
}

// close ends the goroutine. There must be no further writes. If there were any, it syncs twice, which lets verify check
// the whole log.
func (s *syncer) close() error {
	close(s.stop)
	<-s.ended
	if s.written == 0 || !errors.Is(s.err, errClosed) {
		return nil
	}
	return errors.Join(s.sync(), s.sync())
}

package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// offer submits a frame if the queue is not busy.
func offer(p *proposer, f *fsm.Frame) error {
	p.mu.Lock()
	busy := p.busy(time.Now())
	p.mu.Unlock()

	if busy {
		return fsm.ErrOverloaded
	}
	return p.submit(f, nil, func(fsm.FrameOutcome, error) {})
}

// A burst, or a short halt of the disk, fills a queue that becomes empty again. All frames wait and are served.
func TestAQueueThatWasEmptyRecentlyAcceptsABurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newProposer(nil)
		frame := &fsm.Frame{Calls: make([]fsm.Call, fsm.MaxOps)}

		submit := func() error { return offer(p, frame) }
		const each = maxWait / 4 // time per entry
		for round := range 3 {
			for range 12 {
				if err := submit(); err != nil {
					t.Fatalf("round %d: %v", round, err)
				}
			}

			for taken, _ := p.next(); len(taken) > 0; taken, _ = p.next() {
				time.Sleep(each)
			}
		}

		for range 2 * maxStanding / each { // more frames arrive than are taken
			_ = submit()
			_ = submit()
			time.Sleep(each)
			p.next()
		}

		_ = submit()
		if err := submit(); !errors.Is(err, fsm.ErrOverloaded) {
			t.Errorf("a queue that has not been empty for long: error %v, want fsm.ErrOverloaded", err)
		}
	})
}

// Under constant overload the queue never becomes empty. It must hold only as much as is done in maxWait, or all frames
// would wait until their callers have given up.
func TestAQueueThatIsNeverEmptyIsKeptShort(t *testing.T) {
	for _, each := range []time.Duration{5 * time.Millisecond, 100 * time.Millisecond} { // time per entry
		synctest.Test(t, func(t *testing.T) {
			p := newProposer(nil)
			frame := &fsm.Frame{Calls: make([]fsm.Call, fsm.MaxOps)}
			begin := time.Now()
			for time.Since(begin) < 10*time.Second {
				for range 8 {
					_ = offer(p, frame) // some are refused
				}

				time.Sleep(each)
				p.next()

				wait := time.Duration(p.ops/fsm.MaxOps) * each
				if time.Since(begin) > 8*time.Second && (wait > maxWait+each || wait < maxWait-2*each) {
					t.Fatalf("with %v per entry the last frame waits for %v, want about maxWait", each, wait)
				}
			}
		})
	}
}

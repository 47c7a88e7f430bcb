package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/linger"
)

// offer submits a frame unless the queue is overloaded, as the request path does.
func offer(q *frameQueue, f *fsm.Frame) error {
	if q.overloaded() {
		return fsm.ErrOverloaded
	}
	return q.submit(f, nil, func(fsm.FrameOutcome, error) {})
}

// A burst or a short disk stall fills the queue only temporarily, so no frame is rejected.
func TestAQueueThatWasEmptyRecentlyAcceptsABurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := newFrameQueue(new(linger.Gate))
		frame := &fsm.Frame{Calls: make([]fsm.Call, fsm.MaxOps)}

		submit := func() error { return offer(q, frame) }
		const entryDuration = targetQueueDelay / 4 // time per entry
		for round := range 3 {
			for range 12 {
				if err := submit(); err != nil {
					t.Fatalf("round %d: %v", round, err)
				}
			}

			for taken, _ := q.next(); len(taken) > 0; taken, _ = q.next() {
				time.Sleep(entryDuration)
			}
		}

		for range 2 * standingQueueAfter / entryDuration { // more frames arrive than are taken
			_ = submit()
			_ = submit()
			time.Sleep(entryDuration)
			q.next()
		}

		_ = submit()
		if err := submit(); !errors.Is(err, fsm.ErrOverloaded) {
			t.Errorf("a queue that has been non-empty for a long time: error %v, want fsm.ErrOverloaded", err)
		}
	})
}

// Under constant overload the queue never drains. It must hold only targetQueueDelay worth of work, or all frames would wait
// until their clients have timed out.
func TestAQueueThatIsNeverEmptyIsKeptShort(t *testing.T) {
	for _, entryDuration := range []time.Duration{5 * time.Millisecond, 100 * time.Millisecond} { // time per entry
		synctest.Test(t, func(t *testing.T) {
			q := newFrameQueue(new(linger.Gate))
			frame := &fsm.Frame{Calls: make([]fsm.Call, fsm.MaxOps)}
			begin := time.Now()
			for time.Since(begin) < 10*time.Second {
				for range 8 {
					_ = offer(q, frame) // some are rejected
				}

				time.Sleep(entryDuration)
				q.next()

				wait := time.Duration(q.queuedOps()/fsm.MaxOps) * entryDuration
				if time.Since(begin) > 8*time.Second && (wait > targetQueueDelay+entryDuration || wait < targetQueueDelay-2*entryDuration) {
					t.Fatalf("with %v per entry the last frame waits for %v, want about targetQueueDelay", entryDuration, wait)
				}
			}
		})
	}
}

func TestQueueHoldsFramesUntilAllPausesEnd(t *testing.T) {
	q := newFrameQueue(new(linger.Gate))
	q.pause()
	q.pause()
	if err := offer(q, frameOf(1, 1, smallBody)); err != nil {
		t.Fatal(err)
	}

	q.resume()
	if got := nextClients(q); len(got) != 0 || q.queuedOps() != 1 {
		t.Fatalf("with one pause left: dequeued %v with %d operations queued, want none and 1", got, q.queuedOps())
	}

	q.resume()
	if got := nextClients(q); len(got) != 1 || q.queuedOps() != 0 {
		t.Fatalf("after both pauses: dequeued %v with %d operations queued, want one frame and 0", got, q.queuedOps())
	}
}

func TestClosingTheQueueFailsWaitingFrames(t *testing.T) {
	q := newFrameQueue(new(linger.Gate))
	failed := 0
	done := func(_ fsm.FrameOutcome, err error) {
		if errors.Is(err, fsm.ErrClosed) {
			failed++
		}
	}
	if err := errors.Join(q.submit(frameOf(1, 1, smallBody), nil, done), q.submit(frameOf(2, 1, largeBody), nil, done)); err != nil {
		t.Fatal(err)
	}

	q.close()
	if err := q.submit(frameOf(3, 1, smallBody), nil, done); !errors.Is(err, fsm.ErrClosed) {
		t.Errorf("submit after close: got %v, want fsm.ErrClosed", err)
	}
	if failed != 2 || q.queuedOps() != 0 {
		t.Errorf("%d frames failed and %d operations are queued, want 2 and 0", failed, q.queuedOps())
	}
}

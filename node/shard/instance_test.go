package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// keepBusy proposes frames, each from a new client, until stop is called. stop returns the numbers of executed frames,
// rejected frames, and frames with an unknown outcome. Each frame must get exactly one result.
func (r *replica) keepBusy(t *testing.T) (stop func() (done, rejected, unknown int)) {
	responses := make(chan error, 10_000)
	stopped := make(chan struct{})

	stopRequested := make(chan struct{})
	sent := 0
	go func() {
		defer close(stopped)
		for sent < cap(responses) {
			f := frame(byte(sent), 1, 1)
			f.Client[1], f.Client[2] = byte(sent>>8), 1
			if err := r.ProposeAsync(t.Context(), f, func(_ fsm.FrameOutcome, err error) { responses <- err }); err == nil {
				sent++
			}

			select {
			case <-stopRequested:
				return
			case <-time.After(time.Millisecond):
			}
		}
	}()

	return func() (done, rejected, unknown int) {
		close(stopRequested)
		<-stopped

		for range sent {
			select {
			case err := <-responses:
				switch {
				case err == nil:
					done++
				case fsm.IsSafeToRetry(err):
					rejected++
				case errors.Is(err, fsm.ErrOutcomeUnknown):
					unknown++
				default:
					t.Errorf("unexpected error: %v", err)
				}
			case <-time.After(time.Minute):
				t.Fatalf("of %d frames %d were executed, %d rejected, %d unknown, the others got no response", sent, done, rejected, unknown)
			}
		}

		return done, rejected, unknown
	}
}

func TestClosingCompletesAllFramesInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		r := c.leader(c.replicas...)
		r.delay.Store(int64(10 * time.Millisecond))

		stop := r.keepBusy(t)
		time.Sleep(time.Second)
		begin := time.Now()

		c.stop()
		if took := time.Since(begin) - time.Minute; took > 2*time.Second {
			t.Errorf("closing took %v", took)
		}

		if done, rejected, unknown := stop(); done == 0 || unknown != 0 {
			t.Errorf("%d frames were executed, %d rejected, %d unknown: Raft should have finished what it had accepted", done, rejected, unknown)
		}
	})
}

func TestProposalsContinueAcrossRaftRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		defer c.stop()

		r := c.leader(c.replicas...)
		r.delay.Store(int64(10 * time.Millisecond))
		stop := r.keepBusy(t)

		for range 5 {
			time.Sleep(time.Second)
			r.setServingTerm(0)
			r.restart("for the test", func() {})
			c.leader(r)
		}

		done, _, unknown := stop()
		if done == 0 || unknown != 0 {
			t.Errorf("got %d executed frames and %d with an unknown outcome, want some executed and none unknown", done, unknown)
		}

		r.delay.Store(0)
		if n, err := r.read(); err != nil || int(n) != done {
			t.Errorf("the sum is %d, %v; %d frames were executed", n, err, done)
		}
	})
}

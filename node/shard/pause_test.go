package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// withPausedLeader runs a test with a leader that has applied a sum of 1 and has just been paused.
func withPausedLeader(t *testing.T, replicas int, test func(*testing.T, *replica, *Pause)) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, replicas)...)
		defer c.stop()

		r := c.leader(c.replicas...)
		if _, _, err := r.add(frame(1, 1, 1)); err != nil {
			t.Fatal(err)
		}

		p, err := r.Pause()
		if err != nil {
			t.Fatal(err)
		}

		test(t, r, p)
	})
}

func TestPinnedViewExcludesQueuedFramesAndOutlivesReplica(t *testing.T) {
	withPausedLeader(t, 1, func(t *testing.T, r *replica, p *Pause) {
		done := make(chan error, 1)
		if err := r.ProposeAsync(t.Context(), frame(1, 2, 10), func(_ fsm.FrameOutcome, err error) { done <- err }); err != nil {
			t.Fatal(err)
		}

		time.Sleep(maxPause / 2)
		view, err := p.Pin(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		defer view.Close()

		if err := errors.Join(<-done, r.Close(), r.cfg.State.Destroy()); err != nil {
			t.Fatal(err)
		}

		var sum number
		results, _, err := r.cfg.Registry.Query(view, []fsm.Call{call(opRead, 0)})
		if err != nil || sum.Decode(results[0].Body) != nil || sum != 1 {
			t.Errorf("the view has the sum %d, %v; want 1", sum, err)
		}
	})
}

func TestPinFailsAfterPauseTimesOut(t *testing.T) {
	withPausedLeader(t, 1, func(t *testing.T, r *replica, p *Pause) {
		if sum, _, err := r.add(frame(1, 2, 10)); err != nil || sum != 11 {
			t.Errorf("got %d, %v; want 11", sum, err)
		}
		if _, err := p.Pin(t.Context()); !errors.Is(err, errPauseEnded) {
			t.Errorf("got %v, want %v", err, errPauseEnded)
		}
	})
}

func TestPinFailsIfLeadershipChangedDuringPause(t *testing.T) {
	withPausedLeader(t, 3, func(t *testing.T, r *replica, p *Pause) {
		for _, next := range []*replica{r.c.others(r)[0], r} {
			r.c.eventually("transfer", func() bool {
				leader := r.c.leader(r.c.replicas...)
				if leader != next {
					_ = leader.TransferLeadership(t.Context(), string(next.id))
				}
				return leader == next
			})
		}

		if _, err := p.Pin(t.Context()); !errors.Is(err, fsm.ErrNotLeader) {
			t.Errorf("got %v, want %v", err, fsm.ErrNotLeader)
		}
	})
}

package raftnet

import (
	"testing"
	"testing/synctest"
	"time"
)

// The time since a peer's clock was sampled is measured with the monotonic clock, so changes of the local wall clock do not matter.
func TestClockIsExtrapolated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reported := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
		n := &Net{clocks: map[string]clockReading{"n2": {wall: reported, at: time.Now()}}}
		time.Sleep(time.Hour)
		if at, ok := n.PeerTime("n2"); !ok || !at.Equal(reported.Add(time.Hour)) {
			t.Errorf("an hour later: got %v, want %v", at, reported.Add(time.Hour))
		}

		if _, ok := n.PeerTime("n3"); ok {
			t.Error("got a time for a clock that was never read")
		}
	})
}

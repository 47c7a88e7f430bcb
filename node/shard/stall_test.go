package shard

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// withIdleLeader runs test on a group of one replica that has been idle for a minute.
func withIdleLeader(t *testing.T, test func(t *testing.T, l *replica)) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer c.stop()

		l := c.leader(c.replicas...)
		time.Sleep(time.Minute + watchdogEvery/2)
		test(t, l)
	})
}

// wantOutageAtNextWrite checks whether an outage has been recorded by the time that a command is applied.
func wantOutageAtNextWrite(t *testing.T, l *replica, want bool) {
	t.Helper()
	if _, _, err := l.add(frame(1, 1, 1)); err != nil {
		t.Fatal(err)
	}

	if outage := l.Applied().Outage; (outage != fsm.Outage{}) != want {
		t.Errorf("got the outage %+v, want one: %t", outage, want)
	}
}

func TestIdleShardHasNoOutage(t *testing.T) {
	withIdleLeader(t, func(t *testing.T, l *replica) { wantOutageAtNextWrite(t, l, false) })
}

func TestSuspendedLeaderRecordsOutageBeforeNextCommand(t *testing.T) {
	withIdleLeader(t, func(t *testing.T, l *replica) {
		// Virtual time cannot suspend a goroutine. This is what the replica finds if a command arrives before its timers fire.
		l.watchdog.mu.Lock()
		l.watchdog.resetAt = time.Now().Add(-7 * time.Second)
		l.watchdog.mu.Unlock()

		wantOutageAtNextWrite(t, l, true)
	})
}

func TestOutageEndsWithStallAlthoughNoCommandFollows(t *testing.T) {
	withIdleLeader(t, func(t *testing.T, l *replica) {
		l.stalled.Store(true)
		time.Sleep(7 * time.Second)
		l.stalled.Store(false)
		end := realTime()

		time.Sleep(time.Minute)
		wantOutageAtNextWrite(t, l, true)
		if late := l.Applied().Outage.To - end; late < 0 || late > 1000 {
			t.Errorf("the outage ended %d ms after the stall, want at most a second", late)
		}
	})
}

package shard

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

func realTime() fsm.Time { return fsm.Time(time.Now().UnixMilli()) }

// A new leader takes shard time from its wall clock, so a replica with a wrong clock must not serve as leader.
func TestAReplicaWithAWrongClockDoesNotBeginATerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		seq := uint64(0)
		write := func() {
			t.Helper()
			seq++
			c.eventually("a write", func() bool {
				_, _, err := c.leader(c.replicas...).add(frame(1, seq, 1))
				return err == nil
			})
		}

		write()
		for _, skew := range []time.Duration{time.Hour, -time.Hour} {
			wrong := c.others(c.leader(c.replicas...))[0]
			wrong.skew.Store(int64(skew))

			for range 3 { // the replica with the wrong clock can still win an election
				l := c.leader(c.replicas...)
				if l != wrong && !l.TransferAttempted(string(wrong.id)) {
					_ = l.TransferLeadership(t.Context(), string(wrong.id))
				}
				time.Sleep(5 * time.Second)
				write()
			}

			for _, r := range c.replicas {
				if late := realTime() - r.Applied().Time; late < 0 || late > 60_000 {
					t.Errorf("clock %v off: the time of %s is %d ms behind", skew, r.id, late)
				}
			}

			if wrong.IsLeader() {
				t.Errorf("clock %v off: the replica leads", skew)
			}
			wrong.skew.Store(0)
		}
	})
}

// Until the transfer completes, the leader's shard time keeps advancing with the monotonic clock.
func TestLeaderTransfersLeadershipAfterClockJump(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		old := c.leader(c.replicas...)
		old.skew.Store(int64(time.Hour))
		if ahead := old.Now() - realTime(); ahead > 1 {
			t.Errorf("setting the clock moved the leader's time by %d ms", ahead)
		}

		c.leader(c.others(old)...)
	})
}

func TestTheOnlyReplicaLeadsDespiteAWrongClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		defer c.stop()

		r := c.replicas[0]
		r.skew.Store(int64(time.Hour))

		// Force a new term, as after a process restart.
		r.restart("for the test", func() {})
		if r.Group.raft().State() == raft.Leader && r.IsLeader() {
			t.Fatal("the replica leads without waiting for an election")
		}

		c.eventually("the only replica leads", func() bool { return r.IsLeader() })
	})
}

// After a power cut, the persisted state lags behind the log. A new leader's time must still be at least the timestamp of the
// newest entry in its log.
func TestNewLeaderTimeIsNotBeforeLastLogEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer func() { c.stop() }()

		l := c.leader(c.replicas...)
		l.skew.Store(int64(time.Hour))
		l.requestRestart("for a new term, with this clock")
		c.eventually("a term at the wrong time", func() bool { return l.IsLeader() && l.Applied().Time > realTime()+30*60_000 })
		l.skew.Store(0)
		c.powerCut(1)

		l = c.leader(c.replicas...)
		if now, reached := l.Now(), l.Applied().Time; now < reached || reached < realTime() {
			t.Errorf("the leader's clock is %d ms behind shard time: every deadline has passed", reached-now)
		}
	})
}

package shard

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

func random(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 1)) }

func threeReplicas() []Timing { return make([]Timing, 3) }

func TestFrameRetriedOnNewLeaderIsExecutedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		old := c.leader(c.replicas...)
		if n, _, err := old.add(frame(1, 1, 5)); err != nil || n != 5 {
			t.Fatalf("the first frame returned %d, %v, want 5", n, err)
		}

		// The second frame is committed, but its response is lost, because the followers' acknowledgements do not arrive.
		held := make(chan struct{})
		old.link.mu.Lock()
		old.link.held = held
		old.link.mu.Unlock()

		f := frame(1, 2, 7)
		unknown := make(chan error, 1)
		go func() {
			_, _, err := old.add(f)
			unknown <- err
		}()

		time.Sleep(500 * time.Millisecond) // the followers have it
		old.link.setCut(true)
		successor := c.leader(c.others(old)...)
		if err := <-unknown; !errors.Is(err, fsm.ErrOutcomeUnknown) {
			t.Errorf("the old leader returned %v, want fsm.ErrOutcomeUnknown", err)
		}

		n, replayed, err := successor.add(f)
		if err != nil || n != 12 || !replayed {
			t.Errorf("the same frame at the next leader: sum %d, replayed %v, %v; want 12 from the first execution", n, replayed, err)
		}

		if n, err := successor.read(); err != nil || n != 12 {
			t.Errorf("then the sum is %d, %v", n, err)
		}

		close(held)
		old.link.setCut(false)
	})
}

func TestAcknowledgedWritesSurviveClusterPowerLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer func() { c.stop() }()

		var sum number
		seq := uint64(0)
		for round := range uint64(5) {
			l := c.leader(c.replicas...)
			for range 40 {
				seq++
				n, _, err := l.add(frame(2, seq, number(seq)))
				if err != nil {
					t.Fatalf("round %d: %v", round, err)
				}

				if sum += number(seq); n != sum {
					t.Fatalf("round %d: the sum is %d, want %d", round, n, sum)
				}
			}

			c.powerCut(round)
			l = c.leader(c.replicas...)
			if n, err := l.read(); err != nil || n != sum {
				t.Fatalf("after power cut %d the sum is %d, %v; %d was acknowledged", round, n, err, sum)
			}

			// A retry of the last frame finds its result: the client window is also rebuilt from the log.
			if n, replayed, err := l.add(frame(2, seq, number(seq))); err != nil || !replayed || n != sum {
				t.Fatalf("after power cut %d the last frame again: %d, replayed %v, %v", round, n, replayed, err)
			}
		}
	})
}

// staleAcknowledgement brings a leader into a state that a pause or a partly broken network can cause: another leader
// was elected and has acknowledged a write, while an earlier acknowledgement is still on its way to the old leader. It
// arrives when release is called.
func staleAcknowledgement(t *testing.T, c *cluster) (old *replica, release func()) {
	old = c.replicas[0]
	c.eventually("the first replica leads", func() bool {
		if !old.IsLeader() {
			for _, r := range c.others(old) {
				if r.IsLeader() {
					_ = r.TransferLeadership(t.Context(), string(old.id))
				}
			}
		}
		return old.IsLeader()
	})

	if n, _, err := old.add(frame(3, 1, 1)); err != nil || n != 1 {
		t.Fatalf("the old leader's write: %d, %v", n, err)
	}

	held := make(chan struct{})
	old.link.mu.Lock()
	old.link.held = held
	old.link.mu.Unlock()

	for waiting := 0; waiting < 2; { // a heartbeat to each follower
		time.Sleep(time.Millisecond)
		old.link.mu.Lock()
		waiting = old.link.seen
		old.link.mu.Unlock()
	}

	old.link.setCut(true)
	var successor *replica
	for successor == nil {
		time.Sleep(time.Millisecond)
		for _, r := range c.others(old) {
			if r.IsLeader() {
				successor = r
			}
		}
	}

	if n, _, err := successor.add(frame(3, 2, 1)); err != nil || n != 2 {
		t.Fatalf("the new leader's write: %d, %v", n, err)
	}
	return old, sync.OnceFunc(func() { close(held) })
}

// fastFollowerTimings returns timings with which the followers elect a new leader before the first replica notices that it has lost its
// quorum. With equal timings, this happens only to a process that was paused.
func fastFollowerTimings() []Timing {
	return []Timing{
		{Heartbeat: 200 * time.Millisecond, Commit: 20 * time.Millisecond},
		{Heartbeat: 50 * time.Millisecond, Commit: 20 * time.Millisecond},
		{Heartbeat: 50 * time.Millisecond, Commit: 20 * time.Millisecond},
	}
}

// VerifyLeader of hashicorp/raft accepts an acknowledgement of a request that was sent before it was called. The first
// half of the test proves this with a reader that uses VerifyLeader and returns a stale value. The second half tests
// our own reader.
func TestStaleAcknowledgementDoesNotConfirmRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for range 20 { // the timing of elections is random: in some attempts the old leader steps down before the read
			c := newCluster(t, fastFollowerTimings()...)
			old, release := staleAcknowledgement(t, c)
			c.confirm = func(r *replica, _ context.Context, _ TermCheck) error {
				verified := r.Group.raft().VerifyLeader()
				time.Sleep(time.Millisecond) // VerifyLeader has been called; the old acknowledgement arrives after that
				release()
				return verified.Error()
			}

			n, err := old.read()

			// A leader that has already stepped down never calls confirm, and Raft cannot stop while responses are held.
			release()
			c.confirm = nil
			old.link.setCut(false)

			c.stop()
			if err == nil {
				if n != 1 {
					t.Fatalf("the old leader read %d", n)
				}
				t.Log("with VerifyLeader the read is stale, as expected")
				return
			}
		}

		t.Error("VerifyLeader never allowed a stale read, so this test no longer proves anything")
	})

	synctest.Test(t, func(t *testing.T) {
		for range 20 {
			c := newCluster(t, fastFollowerTimings()...)
			old, release := staleAcknowledgement(t, c)
			release()

			n, err := old.read()
			if !errors.Is(err, fsm.ErrNotLeader) && !errors.Is(err, fsm.ErrOutcomeUnknown) && !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("the old leader returned %d, %v; want an error because it is no longer the leader", n, err)
			}

			old.link.setCut(false)
			c.stop()
		}
	})
}

// If a follower's log has another entry at the index of a snapshot, hashicorp/raft compares new entries with the
// old log and sends the same state again forever (issue 697).
func TestSnapshotReplacesConflictingLogRaftIssue697(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		old := c.leader(c.replicas...)
		if _, _, err := old.add(frame(4, 1, 1)); err != nil {
			t.Fatal(err)
		}

		// The isolated leader appends more entries than any other replica keeps in its log, and commits none of them.
		old.link.setCut(true)
		const many = 9000
		for range many + 200 {
			e := fsm.Entry{Kind: fsm.NoopEntry}
			old.Group.raft().Apply(e.Append(nil), 0)
		}

		successor := c.leader(c.others(old)...)
		var futures []raft.ApplyFuture
		for range many {
			e := fsm.Entry{Kind: fsm.NoopEntry}
			futures = append(futures, successor.Group.raft().Apply(e.Append(nil), 0))
		}

		if err := futures[many-1].Error(); err != nil {
			t.Fatal(err)
		}
		if err := successor.Group.raft().Snapshot().Error(); err != nil {
			t.Fatal(err)
		}

		first, err := successor.log.FirstIndex()
		if err != nil || first < 100 {
			t.Fatalf("the log begins at %d, %v: it was not truncated", first, err)
		}

		last, err := old.log.LastIndex()
		if err != nil || last < successor.Applied().Index+100 {
			t.Fatalf("the isolated leader's log ends at %d, %v: it has no conflicting entry", last, err)
		}

		if n, _, err := successor.add(frame(4, 2, 41)); err != nil || n != 42 {
			t.Fatalf("sum %d, %v", n, err)
		}

		old.link.setCut(false)
		c.eventually("the old leader has the state", func() bool { return old.Applied().Index >= successor.Applied().Index })
		if old.attached.Load() < 2 {
			t.Errorf("the Raft instance was not replaced: the test did not reach the case that it is for")
		}

		// The old leader takes part again, so the group can commit without one of the other replicas.
		away := c.others(successor)[0]
		if away == old {
			away = c.others(successor)[1]
		}

		away.link.setCut(true)
		c.eventually("a write with the old leader's vote", func() bool {
			l := c.leader(old, successor)
			n, _, err := l.add(frame(4, 3, 1))
			return err == nil && n == 43
		})

		away.link.setCut(false)
	})
}

func TestFollowerRejectsRequestsAndReportsTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		l := c.leader(c.replicas...)
		for _, r := range c.others(l) {
			if _, _, err := r.add(frame(5, 1, 1)); !errors.Is(err, fsm.ErrNotLeader) {
				t.Errorf("follower %s did not reject a write: %v", r.id, err)
			}
			if _, err := r.read(); !errors.Is(err, fsm.ErrNotLeader) {
				t.Errorf("%s responded to a read: %v", r.id, err)
			}

			// A majority has elected the leader, but this replica may not have learned of it yet.
			c.eventually(string(r.id)+" names "+string(l.id), func() bool {
				id, _ := r.Leader()
				return id == string(l.id)
			})
		}
	})
}

func TestOverloadIsRejectedAtOnceAndHasNoEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		l := c.leader(c.replicas...)
		if _, _, err := l.add(frame(6, 1, 1)); err != nil {
			t.Fatal(err)
		}

		// No entry is acknowledged, so proposals accumulate.
		held := make(chan struct{})
		l.link.mu.Lock()
		l.link.held = held
		l.link.mu.Unlock()

		big := func(client byte) *fsm.Frame {
			f := &fsm.Frame{Client: [16]byte{7, client}, Seq: 1, Deadline: fsm.Time(time.Now().Add(30 * time.Second).UnixMilli())}
			for range fsm.MaxOps {
				f.Calls = append(f.Calls, call(opAdd, 1))
			}
			return f
		}

		accepted := 0
		rejected := 0
		done := make(chan error, 200)
		for i := range byte(150) {
			err := l.ProposeAsync(t.Context(), big(i), func(_ fsm.FrameOutcome, err error) { done <- err })
			switch {
			case err == nil:
				accepted++
			case errors.Is(err, fsm.ErrOverloaded):
				rejected++
			default:
				t.Fatal(err)
			}
			time.Sleep(time.Microsecond)
		}

		if rejected == 0 {
			t.Fatal("the queue accepted all frames, so it has no limit")
		}

		l.link.mu.Lock()
		l.link.held = nil
		l.link.mu.Unlock()

		close(held)
		for range accepted {
			if err := <-done; err != nil {
				t.Errorf("an accepted frame: %v", err)
			}
		}

		if n, err := l.read(); err != nil || n != number(1+accepted*fsm.MaxOps) {
			t.Errorf("the sum is %d, %v; %d frames were accepted", n, err, accepted)
		}
	})
}

// A second leadership transfer to the same replica would trigger hashicorp/raft #696, which leaks goroutines (failing this
// test when it ends) and leaves a leader that rejects all entries.
func TestRepeatedLeadershipTransferDoesNotWedgeLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, threeReplicas()...)
		defer c.stop()

		leader := c.leader(c.replicas...)
		target := c.others(leader)[0]
		target.link.setCut(true) // Raft waits longer each time before it tries the replica again

		for i := range 8 {
			if _, _, err := leader.add(frame(1, uint64(i+1), 1)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
		}

		try := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			return leader.TransferLeadership(ctx, string(target.id))
		}
		if err := try(); err == nil || errors.Is(err, ErrTransferAttempted) {
			t.Errorf("the first transfer: %v", err)
		}

		if err := try(); !errors.Is(err, ErrTransferAttempted) {
			t.Errorf("the second transfer: %v", err)
		}

		// The leader steps down while Raft is still working on the first transfer.
		leader.link.setCut(true)
		c.eventually("another leader", func() bool { return !leader.IsLeader() })
		leader.link.setCut(false)
		target.link.setCut(false)

		c.eventually("entries are accepted again", func() bool {
			_, _, err := c.leader(c.replicas...).add(frame(2, 1, 1))
			return err == nil
		})
	})
}

// A membership change that waits for another one stops waiting when its context is done.
func TestMembershipChangesAreSerialized(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer c.stop()

		leader := c.leader(c.replicas...)
		if err := leader.lockMembers(t.Context()); err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		if err := leader.AddLearner(ctx, "r2"); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("while another change is in flight: %v", err)
		}

		leader.unlockMembers()
	})
}

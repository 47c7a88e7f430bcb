package shard

import (
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/linger"
)

// On an idle shard, a read needs an entry that moves shard time and was proposed after the read began. All reads that
// arrive while maxBarriers such entries are in flight share the next one.
func TestReadsOnIdleShardShareNoopEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, make([]Timing, 1)...)
		defer c.stop()

		r := c.leader(c.replicas...)
		if _, _, err := r.add(frame(1, 1, 1)); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Minute)
		r.delay.Store(int64(10 * time.Millisecond))
		before := r.Group.raft().LastIndex()

		var reads sync.WaitGroup
		for range 100 {
			reads.Go(func() {
				if n, err := r.read(); err != nil || n != 1 {
					t.Errorf("read %d, %v", n, err)
				}
			})
		}
		reads.Wait()

		if entries := r.Group.raft().LastIndex() - before; entries > maxBarriers {
			t.Errorf("%d entries for reads that arrived together, want at most %d", entries, maxBarriers)
		}
	})
}

// Frames vary widely in size, so limiting only their number would not bound the queue's memory.
func TestTheQueueIsBoundedByBytes(t *testing.T) {
	p := newFrameQueue(new(linger.Gate))
	body := make([]byte, fsm.MaxBatchBytes/2)
	for n := 0; ; n++ {
		f := &fsm.Frame{Calls: []fsm.Call{{Body: body}}}
		if err := p.submit(f, nil, nil); err != nil {
			break
		}
		if n*len(body) > maxWaitingBytes {
			t.Fatalf("%d frames of %d bytes were accepted", n, len(body))
		}
	}

	for taken, _ := p.next(); len(taken) > 0; taken, _ = p.next() {
	}

	if bytes, ops := p.small.bytes+p.bulk.waiting.bytes, p.queuedOps(); bytes != 0 || ops != 0 {
		t.Errorf("the empty queue has %d bytes, %d operations", bytes, ops)
	}
}

// A leader with a nearly full disk rejects frames with an error that is safe to retry. It still serves
// queries.
func TestLeaderWithFullDiskRejectsFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer c.stop()

		l := c.leader(c.replicas...)
		if _, _, err := l.add(frame(1, 1, 5)); err != nil {
			t.Fatal(err)
		}

		l.full.Store(true)
		if _, _, err := l.add(frame(1, 2, 5)); !errors.Is(err, fsm.ErrDiskFull) || !fsm.IsSafeToRetry(err) {
			t.Errorf("a write with a full disk: error %v, want fsm.ErrDiskFull", err)
		}

		time.Sleep(time.Minute)
		if n, err := l.read(); err != nil || n != 5 {
			t.Errorf("a read with a full disk returned %d, %v, want 5", n, err)
		}

		l.full.Store(false)
		if n, _, err := l.add(frame(1, 2, 5)); err != nil || n != 10 {
			t.Errorf("a write with free space again returned %d, %v, want 10", n, err)
		}
	})
}

func TestTruncateLogKeepsOnlyLaterEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer c.stop()

		l := c.leader(c.replicas...)
		for seq := range uint64(10) {
			if _, _, err := l.add(frame(1, seq+1, 1)); err != nil {
				t.Fatal(err)
			}
		}
		synctest.Wait()

		g := l.Group
		keep := g.Applied().Index - 2
		if err := g.TruncateLog(keep); err != nil {
			t.Fatal(err)
		}

		if first, err := g.cfg.Log.FirstIndex(); err != nil || first != keep {
			t.Errorf("the log starts at %d (%v), want %d", first, err, keep)
		}
		if _, _, err := l.add(frame(1, 11, 1)); err != nil {
			t.Fatal(err)
		}
		if err := g.raft().Snapshot().Error(); err != nil || g.Status().First != keep {
			t.Errorf("after an ordinary snapshot the log starts at %d (%v), want %d still", g.Status().First, err, keep)
		}
	})
}

func TestAClosedReplicaRejectsScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer c.stop()

		r := c.leader(c.replicas...)
		if err := r.Group.Close(); err != nil {
			t.Fatal(err)
		}

		if _, _, err := r.ReadLocal([]fsm.Call{call(opRead, 0)}); !errors.Is(err, fsm.ErrClosed) {
			t.Errorf("got %v, want fsm.ErrClosed", err)
		}
	})
}

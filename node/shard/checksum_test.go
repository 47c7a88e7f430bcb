package shard

import (
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

var checksumTiming = Timing{Checksum: 10 * time.Second}

// corruptState changes a replica's state without the state machine, as a faulty disk, faulty memory or a bug would.
func (r *replica) corruptState() {
	r.t.Helper()
	b := r.engine.Shard(1).NewBatch()
	b.Set([]byte{sumType, 'x'}, []byte("spoiled"))

	next, err := b.Next()
	b.Commit()
	if err == nil {
		err = next.Wait()
	}
	if err == nil {
		err = next.Close()
	}
	if err != nil {
		r.t.Fatal(err)
	}
}

// write adds 1 to the replicated sum, and retries until the write is acknowledged.
func (c *cluster) write(seq uint64) {
	c.t.Helper()
	c.eventually("a write", func() bool {
		_, _, err := c.leader(c.replicas...).add(frame(5, seq, 1))
		return err == nil
	})
}

// fatalRecorder collects the fatal errors of replicas.
type fatalRecorder struct {
	mu  sync.Mutex
	all map[string][]error
}

func (f *fatalRecorder) add(r *replica, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.all[string(r.id)] = append(f.all[string(r.id)], err)
}

func (f *fatalRecorder) of(r *replica) []error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.all[string(r.id)]
}

func TestReplicasAtSameIndexHaveSameChecksum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, checksumTiming, checksumTiming, checksumTiming)
		defer c.stop()

		var before fsm.StateHash
		for seq := uint64(1); seq <= 5; seq++ {
			c.write(seq)
			time.Sleep(25 * time.Second)

			first := c.replicas[0].Status().Sum
			if first.Index <= before.Index || first.Hash == before.Hash {
				t.Errorf("got checksum %+v after %+v, want a higher index and a different hash", first, before)
			}

			for _, r := range c.replicas {
				if s := r.Status(); s.Sum != first || s.Diverged != 0 {
					t.Errorf("%s has %+v, not %+v; %d differ", r.id, s.Sum, first, s.Diverged)
				}
			}
			before = first
		}

		// Once the client's deduplication window has expired and the last hashes are compared, an idle group must append no more entries.
		time.Sleep(10 * time.Minute)
		last := c.replicas[0].Applied().Index
		time.Sleep(10 * time.Minute)
		if now := c.replicas[0].Applied().Index; now != last {
			t.Errorf("%d entries in an idle group", now-last)
		}
	})
}

// A replica whose state differs from that of the majority stops, even if it is the leader. The others do not.
func TestAReplicaThatDivergedStops(t *testing.T) {
	for _, leads := range []bool{false, true} {
		name := map[bool]string{false: "a follower", true: "the leader"}[leads]
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t, checksumTiming, checksumTiming, checksumTiming)
				defer c.stop()

				f := &fatalRecorder{all: make(map[string][]error)}
				c.fatal = f.add
				c.write(1)

				leader := c.leader(c.replicas...)
				bad := leader
				if !leads {
					bad = c.others(leader)[0]
				}

				bad.corruptState()
				c.write(2)
				c.eventually("the replica stops", func() bool { return len(f.of(bad)) > 0 })

				var diverged *DivergedError
				if err := f.of(bad)[0]; !errors.As(err, &diverged) || diverged.ReplicaID != string(bad.id) || diverged.LocalHash == diverged.MajorityHash || diverged.Index == 0 {
					t.Errorf("%v", err)
				}

				for _, r := range c.others(bad) {
					if errs := f.of(r); len(errs) > 0 {
						t.Errorf("%s has the right state but stopped: %v", r.id, errs)
					}
				}

				for _, r := range c.others(bad) { // the replica that found the difference may have stopped
					c.eventually("each of the others counts it", func() bool { return r.Status().Diverged > 0 })
				}
			})
		})
	}
}

// While one of three replicas is offline, the other two cannot tell which of them is wrong. When the third is back, the
// diverged replica stops.
func TestChecksumMismatchWithoutMajorityStopsNoReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, checksumTiming, checksumTiming, checksumTiming)
		defer c.stop()

		f := &fatalRecorder{all: make(map[string][]error)}
		c.fatal = f.add
		c.write(1)

		leader := c.leader(c.replicas...)
		bad, away := c.others(leader)[0], c.others(leader)[1]
		away.link.setCut(true)
		bad.corruptState()

		for seq := uint64(2); seq < 8; seq++ {
			c.write(seq)
			time.Sleep(10 * time.Second)
		}

		for _, r := range c.replicas {
			if errs := f.of(r); len(errs) > 0 {
				t.Fatalf("%s: %v", r.id, errs)
			}
		}

		away.link.setCut(false)
		seq := uint64(8)
		c.eventually("the replica stops", func() bool {
			c.write(seq)
			seq++
			return len(f.of(bad)) > 0
		})

		if len(f.of(leader)) > 0 || len(f.of(away)) > 0 {
			t.Errorf("%v, %v", f.of(leader), f.of(away))
		}
	})
}

func TestHashingIsThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := pacer{ctx: t.Context(), since: time.Now()}
		begin := time.Now()

		for range 8 {
			time.Sleep(time.Millisecond)
			if err := p.pause(hashBurst / 2); err != nil {
				t.Fatal(err)
			}
		}

		if took := time.Since(begin); took != 8*hashSlowdown*time.Millisecond {
			t.Errorf("8 ms of work took %s", took)
		}
	})
}

// closeTrackingView is a view that records whether it was closed. Reading it panics.
type closeTrackingView struct {
	kv.View
	closed bool
}

func (c *closeTrackingView) Close() error {
	c.closed = true
	return nil
}

// An entry that is applied while the group closes must not start anything that outlives the group.
func TestNoHashingBeginsWhenTheGroupCloses(t *testing.T) {
	g := &Group{}
	a := &checksummer{g: g}
	a.close()

	view := &closeTrackingView{}
	a.onChecksumEntry(7, &fsm.Entry{}, view)
	g.wg.Wait()
	if own, _ := a.last(); !view.closed || own != (fsm.StateHash{}) {
		t.Errorf("got view closed = %v and checksum %+v, want a closed view and no checksum", view.closed, own)
	}
}

package raftnet

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// disk simulates a disk that can hang.
type disk struct {
	mu      sync.Mutex
	hung    chan struct{} // closed when the disk works again; nil while it works
	pending time.Time     // when the first waiting write began
}

func (d *disk) hang() (resume func()) {
	hung := make(chan struct{})
	d.mu.Lock()
	defer d.mu.Unlock()

	d.hung = hung
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.hung = nil
		d.pending = time.Time{}
		close(hung)
	}
}

func (d *disk) write() {
	d.mu.Lock()
	hung := d.hung
	if hung != nil && d.pending.IsZero() {
		d.pending = time.Now()
	}
	d.mu.Unlock()

	if hung != nil {
		<-hung
	}
}

func (d *disk) stalled() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.pending.IsZero() && time.Since(d.pending) > 500*time.Millisecond
}

type hangingLogStore struct {
	*raft.InmemStore
	d *disk
}

func (l hangingLogStore) StoreLogs(logs []*raft.Log) error {
	l.d.write()
	return l.InmemStore.StoreLogs(logs)
}

// The leader's main loop hangs in a write. Its other goroutines still try to send appends, in this test 15 per heartbeat
// timeout. Those appends must not prevent the followers from electing a new leader.
func TestRaft503LeaderWithHangingDiskIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		var nodes []*node
		for _, id := range []string{"a", "b", "c"} {
			d := &disk{}
			n := startNode(t, b, id, Config{DiskStalled: d.stalled})
			n.disk = d
			nodes = append(nodes, n)
		}

		for _, n := range nodes {
			n.startRaft(t, "a", "b", "c")
		}

		defer func() {
			for _, n := range nodes {
				n.close()
			}
		}()

		old := leader(t, nodes...)
		for range 3 { // until all followers use pipelines
			if err := old.raft.Apply([]byte("x"), time.Second).Error(); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
		}

		resumeDisk := old.disk.hang()
		defer resumeDisk()

		_ = old.raft.Apply([]byte("lost or not"), time.Second)
		var others []*node
		for _, n := range nodes {
			if n != old {
				others = append(others, n)
			}
		}

		begin := time.Now()
		l := leader(t, others...)
		if took := time.Since(begin); took > 10*time.Second {
			t.Errorf("a new leader was elected after %v, want at most 10s", took)
		}

		if err := l.raft.Apply([]byte("y"), 5*time.Second).Error(); err != nil {
			t.Errorf("write to the new leader: %v", err)
		}
	})
}

package shard

import (
	"testing"
	"testing/synctest"
)

func TestTruncateLogKeepsRequestedEntryDuringConcurrentAppends(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{})
		defer c.stop()

		r := c.leader(c.replicas...)
		seq := uint64(0)
		add := func(entries int) {
			for range entries {
				seq++
				if _, _, err := r.add(frame(1, seq, 1)); err != nil {
					t.Error(err)
				}
			}
		}

		add(20)
		needed := r.Applied().Index - 1

		sync := r.machine.sync
		r.machine.sync = func() error {
			add(2)
			return sync()
		}

		if err := r.TruncateLog(needed); err != nil {
			t.Fatal(err)
		}
		if first := r.Status().First; first != needed {
			t.Errorf("the log begins at entry %d, want %d", first, needed)
		}
	})
}

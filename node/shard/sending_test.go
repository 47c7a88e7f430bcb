package shard

import (
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

// A snapshot that takes a long time to send is useless without the log entries appended in the meantime.
func TestLogIsRetainedDuringSnapshotTransfer(t *testing.T) {
	for name, tc := range map[string]struct {
		read      int64 // how much of the state is read before it is closed
		retention time.Duration
	}{"sent": {1 << 40, retainLogFor}, "given up": {1, 0}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newClusterWithLogs(t, 128, threeReplicas()...)
				defer c.stop()

				l := c.leader(c.replicas...)
				write := func() {
					var last raft.ApplyFuture
					for range 300 { // more than the log keeps after a snapshot
						e := fsm.Entry{Kind: fsm.NoopEntry}
						last = l.Group.raft().Apply(e.Append(nil), 0)
					}

					if err := last.Error(); err != nil {
						t.Fatal(err)
					}
				}

				truncatedPast := func(next uint64) bool {
					_ = l.Group.raft().Snapshot().Error()
					first, err := l.log.FirstIndex()
					if err != nil {
						t.Fatal(err)
					}
					return first > next
				}

				write()
				meta, state, err := l.snaps.Open(liveID)
				if err != nil {
					t.Fatal(err)
				}

				write()
				if truncatedPast(meta.Index + 1) {
					t.Error("the log was truncated while the state was being sent")
				}

				if _, err := io.CopyN(io.Discard, state, tc.read); err != nil && !errors.Is(err, io.EOF) {
					t.Fatal(err)
				}

				for range 2 { // both the transport and Raft close it
					if err := state.Close(); err != nil {
						t.Fatal(err)
					}
				}

				if tc.retention > 0 {
					time.Sleep(tc.retention - time.Second)
					if truncatedPast(meta.Index + 1) {
						t.Errorf("the log was truncated %v after the state was sent", tc.retention-time.Second)
					}
					time.Sleep(time.Second)
				}

				if !truncatedPast(meta.Index + 1) {
					t.Errorf("the log is still kept after %v", tc.retention)
				}
			})
		})
	}
}

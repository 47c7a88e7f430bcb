package raftnet

import (
	"fmt"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

type zeros struct{}

func (zeros) Read(b []byte) (int, error) {
	clear(b)
	return len(b), nil
}

// Time spent throttled must not count toward the timeout of a transfer.
func TestConcurrentSnapshotsShareOneRateLimit(t *testing.T) {
	const rate = 512 << 10
	for _, tc := range []struct {
		snapshots, size int
		want            time.Duration
	}{{1, 10 * rate, 10 * time.Second}, {2, 10 * rate, 20 * time.Second}, {1, 200 * rate, 200 * time.Second}} {
		t.Run(fmt.Sprintf("%d of %d bytes", tc.snapshots, tc.size), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := inProcessAddressBook()
				a := startNode(t, b, "a", Config{SnapshotRate: rate})
				c := startNode(t, b, "c", Config{})
				defer a.close()
				defer c.close()

				var sending sync.WaitGroup
				begin := time.Now()
				for i := range tc.snapshots {
					from := a.Group(uint32(i), "a/1", nil)
					to := c.Group(uint32(i), "c/1", nil)
					to.Attach(fixedState{term: 9})

					got := receiveSnapshot(t, to, make(chan struct{}))
					sending.Go(func() {
						err := from.InstallSnapshot("c/1", "c/1", snapshotRequest(tc.size), &raft.InstallSnapshotResponse{}, io.LimitReader(zeros{}, int64(tc.size)))
						if took := time.Since(begin); err != nil || <-got != nil || took.Round(time.Second) != tc.want {
							t.Errorf("sent in %v, error %v; want %v", took, err, tc.want)
						}
					})
				}
				sending.Wait()
			})
		})
	}
}

// raftWithLearner is a Raft instance whose group has the voter "c/1" and the learner "d/1".
type raftWithLearner struct {
	fixedState
	raft.ConfigurationFuture
}

func (r raftWithLearner) GetConfiguration() raft.ConfigurationFuture { return r }

func (raftWithLearner) Configuration() raft.Configuration {
	return raft.Configuration{Servers: []raft.Server{{ID: "c/1", Suffrage: raft.Voter}, {ID: "d/1", Suffrage: raft.Nonvoter}}}
}

func TestLearnersGetEntriesAtSnapshotRate(t *testing.T) {
	const rate = 512 << 10
	for to, want := range map[string]time.Duration{"c": 0, "d": 4 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			b := inProcessAddressBook()
			a := startNode(t, b, "a", Config{SnapshotRate: rate})
			other := startNode(t, b, to, Config{})
			defer a.close()
			defer other.close()

			from := a.Group(1, "a/1", nil)
			follower := other.Group(1, to+"/1", nil)
			from.Attach(raftWithLearner{fixedState: fixedState{term: 9}})
			follower.Attach(fixedState{term: 9})

			done := make(chan struct{})
			go func() {
				for {
					select {
					case rpc := <-follower.Consumer():
						rpc.Respond(&raft.AppendEntriesResponse{Term: 9, Success: true}, nil)
					case <-done:
						return
					}
				}
			}()

			defer close(done)
			req := &raft.AppendEntriesRequest{Term: 9}
			for i := range uint64(16) {
				req.Entries = append(req.Entries, &raft.Log{Index: i + 1, Term: 9, Data: make([]byte, rate/4)})
			}

			begin := time.Now()
			err := from.AppendEntries(raft.ServerID(to+"/1"), "", req, &raft.AppendEntriesResponse{})
			if took := time.Since(begin).Round(time.Second); err != nil || took != want {
				t.Errorf("to %s: sent in %v, error %v; want %v", to, took, err, want)
			}
		})
	}
}

// Both sides cancel a transfer that makes no progress for installStallTimeout.
func TestManyTransfersMakeConstantProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := pacer{rate: 1 << 20}
		var sending sync.WaitGroup
		for range 200 {
			sending.Go(func() {
				for range 3 {
					begin := time.Now()
					p.wait(t.Context(), p.chunkSize(chunkBytes))
					if took := time.Since(begin); took > installStallTimeout {
						t.Errorf("waiting to send one chunk took %v, want at most %v", took, installStallTimeout)
					}
				}
			})
		}
		sending.Wait()
	})
}

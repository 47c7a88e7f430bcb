package shard

import (
	"io"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestRaftAcceptsTheFirstAppendOfAChildTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		split := fsm.Applied{Index: 9, Term: 2, LastSplit: fsm.SplitState{Index: 9, Upper: true}}
		_, leader := raft.NewInmemTransport("leader")
		_, follower := raft.NewInmemTransport("follower")
		leader.Connect("follower", follower)

		log := raft.NewInmemStore()
		snaps := raft.NewInmemSnapshotStore()
		cfg := raft.DefaultConfig()
		cfg.LocalID = "follower"
		cfg.LogOutput = io.Discard

		cfg.NoSnapshotRestoreOnStart = true
		if _, err := snaps.Create(1, split.Index, split.Term, raft.Configuration{}, 0, follower); err != nil {
			t.Fatal(err)
		}

		r, err := raft.NewRaft(cfg, &raft.MockFSM{}, childLog{log, func() fsm.Applied { return split }}, log, snaps, follower)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = r.Shutdown().Error() }()

		req := raft.AppendEntriesRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}, Term: 3, PrevLogEntry: split.Index, PrevLogTerm: split.Term,
			Entries: []*raft.Log{{Index: 10, Term: 3, Type: raft.LogNoop}},
		}

		for i := range 2 {
			var resp raft.AppendEntriesResponse
			if err := leader.AppendEntries("follower", "follower", &req, &resp); err != nil || !resp.Success {
				t.Errorf("append %d: got %+v, %v", i+1, resp, err)
			}
		}
	})
}

package node

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// Some components of the node depend on the concrete types storage.Shard and shard.Group. Their tests use real ones, in memory and
// without peers.

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// openMemState opens an empty state database that is closed at the end of the test.
func openMemState(t *testing.T) *storage.Engine {
	t.Helper()
	state, err := storage.Open(storage.Options{
		FS: vfs.NewMem(), Dir: "state", MemTableBytes: 1 << 20, OnFatal: func(err error) { t.Error(err) },
	})
	mustSucceed(t, err)
	t.Cleanup(func() { mustSucceed(t, state.Close()) })
	return state
}

// putRow writes a row directly, bypassing Raft.
func putRow(t *testing.T, state *storage.Shard, key, value []byte) {
	t.Helper()
	batch := state.NewBatch()
	batch.Set(key, value)

	next, err := batch.Next()
	mustSucceed(t, err)
	batch.Commit()
	mustSucceed(t, next.Close())
}

// openLoneReplica opens the replica a/1 of a group of counters. If bootstrap is set, the replica is the only voter and is the leader
// on return. Otherwise the group never has a leader. The function must be called in a synctest bubble.
func openLoneReplica(t *testing.T, group uint32, state *storage.Engine, bootstrap bool) *localReplica {
	t.Helper()
	fatal := func(err error) { t.Error(err) }
	logs, err := raftlog.Open(raftlog.Options{FS: vfs.NewMem(), Dir: "raft", OnFatal: fatal})
	mustSucceed(t, err)
	t.Cleanup(func() { mustSucceed(t, logs.Close()) })

	log, err := logs.Open(group)
	mustSucceed(t, err)
	t.Cleanup(func() { mustSucceed(t, log.Close()) })

	types, err := fsm.New(counters()...)
	mustSucceed(t, err)

	_, transport := raft.NewInmemTransport("a/1")
	g, err := shard.Open(shard.Config{
		Group: group, ReplicaID: "a/1", Bootstrap: bootstrap, Registry: types, State: state.Shard(group), Sync: state.Sync,
		Log: log, Transport: transport, Logger: slog.New(slog.DiscardHandler), OnFatal: fatal,
		Attach:      func(*raft.Raft) {},
		FetchStatus: func(context.Context, []string) map[string]shard.Status { return nil },
	})
	mustSucceed(t, err)
	t.Cleanup(func() { mustSucceed(t, g.Close()) })

	if bootstrap {
		eventually(t, "the replica leads", g.IsLeader)
	}
	return &localReplica{Group: g, log: log}
}

// incrementCounter proposes one entry that increments counter 0.
func incrementCounter(ctx context.Context, m *localReplica) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	_, err := m.Propose(ctx, &fsm.Frame{Deadline: m.Now() + 1000, Calls: counterCall(opIncrement, 0)})
	return err
}

// groupsOf returns a groupFunc that finds the given replicas.
func groupsOf(replicas ...*localReplica) groupFunc {
	return func(group uint32) (*shard.Group, bool) {
		for _, m := range replicas {
			if m.ID() == group {
				return m.Group, true
			}
		}
		return nil, false
	}
}

// viewOf returns a function that opens a view of state.
func viewOf(state *storage.Shard) func() kv.View {
	return func() kv.View { return state.View() }
}

package process

import (
	"context"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/latency"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/operations/backup"
	"github.com/holdfastdb/holdfast/rpc/operations/cluster"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// adapter makes a node.Node implement rpc.Node.
type adapter struct {
	*node.Node
	shared bool // other nodes run in this process
}

// CheckRemove implements cluster.Node. It rejects the removal if nodes share this process, because a removed node
// makes its process exit, immediately and at every later start.
func (a adapter) CheckRemove(id string, force bool) error {
	if a.shared {
		return fsm.Errorf(fsm.Conflict, "the nodes of holdfast dev share one process and cannot be removed: use holdfast start to try removals")
	}
	return a.Node.CheckRemove(id, force)
}

// Replica implements cluster.Node.
func (a adapter) Replica(group uint32) (serve.Replica, bool) { return a.Group(group) }

// Do implements cluster.Node.
func (a adapter) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if err := a.checkSpace(ctx, group, calls); err != nil {
		return fsm.FrameOutcome{}, err
	}
	return serve.Router{Groups: a.Node}.Do(ctx, group, calls)
}

// Propose implements cluster.Node.
func (a adapter) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	if err := a.checkSpace(ctx, group, f.Calls); err != nil {
		return fsm.FrameOutcome{}, err
	}
	return serve.Router{Groups: a.Node}.Propose(ctx, group, f)
}

// checkSpace rejects the writes of public clients while disk space is low; see serve.CheckPublicWrite. Catalog commands
// are exempt, and so are commands that must succeed even on a full disk; see Node.AllEssential.
func (a adapter) checkSpace(ctx context.Context, group uint32, calls []fsm.Call) error {
	err := serve.CheckPublicWrite(ctx, a)
	if err == nil || group == serve.CatalogGroup || a.AllEssential(calls) {
		return nil
	}
	return err
}

// Query implements cluster.Node.
func (a adapter) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return serve.Router{Groups: a.Node}.Query(ctx, group, calls)
}

var _ backup.Node = adapter{}

// EncryptionKey implements backup.Node.
func (a adapter) EncryptionKey() (id uint32, ok bool) { return a.DataDir().EncryptionKey() }

// Pause implements backup.Node.
func (a adapter) Pause(group uint32) (backup.Pause, error) {
	g, ok := a.Group(group)
	if !ok {
		return nil, fsm.ErrNotLeader
	}
	return g.Pause()
}

// Statuses implements cluster.Node.
func (a adapter) Statuses(ctx context.Context) map[string]cluster.NodeStatus {
	all := make(map[string]cluster.NodeStatus)
	for id, s := range a.ClusterStatus(ctx) {
		status := cluster.NodeStatus{Report: s.Report, Replicas: replicaStatuses(s.Groups)}
		if latency.IsSlower(s.SyncTime, 0) {
			status.SlowSync = s.SyncTime
		}
		all[id] = status
	}

	return all
}

// LocalReplicas implements cluster.Node.
func (a adapter) LocalReplicas() []cluster.ReplicaStatus {
	return replicaStatuses(a.LocalStatus().Groups)
}

func replicaStatuses(groups []shard.Status) []cluster.ReplicaStatus {
	list := make([]cluster.ReplicaStatus, len(groups))
	for i, s := range groups {
		list[i] = cluster.ReplicaStatus{
			Group: s.Group, ReplicaID: s.ReplicaID, State: s.State, Term: s.Term, Commit: s.Commit, Applied: s.Applied,
			SizeBytes: s.SizeBytes, Queued: s.Queued, SweepLag: s.SweepLag, Entries: s.Entries, Commands: s.Commands,
			Checksum: s.Sum.Index, Diverged: s.Diverged, Caches: s.Caches, Busy: s.Busy, Halted: s.Halted,
			Starting: s.Starting, Ahead: s.Ahead, Rewinding: s.Rewinding, Members: s.Members,
		}
	}
	return list
}

package shard

import (
	"context"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
)

// Members returns the latest configuration that this replica knows, which may not be committed yet.
func (g *Group) Members() []nodestatus.Member {
	var members []nodestatus.Member
	for _, s := range g.raft().GetConfiguration().Configuration().Servers {
		members = append(members, nodestatus.Member{ReplicaID: string(s.ID), Voter: s.Suffrage == raft.Voter})
	}
	return members
}

// ConfigCommitted reports whether the configuration that Members returns is committed and applied. Until then the change can still be
// lost in a leader election, which would make a removed replica a voter again.
func (g *Group) ConfigCommitted() bool {
	applied := g.machine.Applied().Configuration
	return len(applied) > 0 &&
		slices.Equal(raft.DecodeConfiguration(applied).Servers, g.raft().GetConfiguration().Configuration().Servers)
}

// AddLearner adds a replica that receives the log but does not vote. Every new replica starts as a learner, because Raft's
// AddVoter would count it toward the quorum before it has any entries.
func (g *Group) AddLearner(ctx context.Context, replicaID string) error {
	return g.changeMembers(ctx, "add learner "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.AddNonvoter(raft.ServerID(replicaID), raft.ServerAddress(replicaID), 0, enqueueTimeout)
	})
}

// Promote makes a learner a voter. The caller must make sure that it is caught up.
func (g *Group) Promote(ctx context.Context, replicaID string) error {
	return g.changeMembers(ctx, "promote "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.AddVoter(raft.ServerID(replicaID), raft.ServerAddress(replicaID), 0, enqueueTimeout)
	})
}

// Demote makes a voter a learner.
func (g *Group) Demote(ctx context.Context, replicaID string) error {
	return g.changeMembers(ctx, "demote "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.DemoteVoter(raft.ServerID(replicaID), 0, enqueueTimeout)
	})
}

// Remove removes a replica from the group.
func (g *Group) Remove(ctx context.Context, replicaID string) error {
	return g.changeMembers(ctx, "remove "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.RemoveServer(raft.ServerID(replicaID), 0, enqueueTimeout)
	})
}

// lockMembers waits until no other membership change, leadership transfer or split is running, or until ctx is done.
func (g *Group) lockMembers(ctx context.Context) error {
	select {
	case g.membersSem <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (g *Group) unlockMembers() { <-g.membersSem }

// changeMembers runs one membership change on the leader and waits until it is applied. The parameter what describes the change in errors
// and logs.
func (g *Group) changeMembers(ctx context.Context, what string, start func(*raft.Raft) raft.IndexFuture) error {
	if err := g.lockMembers(ctx); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}

	defer g.unlockMembers()
	if !g.IsLeader() {
		return fmt.Errorf("%s: %w", what, fsm.ErrNotLeader)
	}

	in := g.current.Load()
	if !in.acquire() {
		return fmt.Errorf("%s: %w", what, fsm.ErrNotLeader)
	}

	future := start(in.raft)
	err := in.wait(ctx, future)
	if err == nil {
		err = g.WaitApplied(ctx, future.Index()) // so that ConfigCommitted is true when this call returns
	}
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}

	g.log.Info("group changed", "change", what)
	return nil
}

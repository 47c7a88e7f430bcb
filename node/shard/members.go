package shard

import (
	"context"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

// Member is a replica in the group's Raft configuration.
type Member struct {
	ReplicaID string
	Voter     bool
}

// Members returns the group's replicas, as far as this one knows them.
func (g *Group) Members() []Member {
	var members []Member
	for _, s := range g.raft().GetConfiguration().Configuration().Servers {
		members = append(members, Member{ReplicaID: string(s.ID), Voter: s.Suffrage == raft.Voter})
	}
	return members
}

// Settled reports whether the configuration that Members returns is committed. Before that, a later leader may not know
// it, and a replica that has left may vote again.
func (g *Group) Settled() bool {
	applied := g.machine.Applied().Configuration
	return len(applied) > 0 &&
		slices.Equal(raft.DecodeConfiguration(applied).Servers, g.raft().GetConfiguration().Configuration().Servers)
}

// AddLearner adds a replica that receives the log but has no vote. Every new replica starts like this, because Raft's
// AddVoter would count it for the quorum before it has any entries.
func (g *Group) AddLearner(ctx context.Context, replicaID string) error {
	return g.change(ctx, "add learner "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.AddNonvoter(raft.ServerID(replicaID), raft.ServerAddress(replicaID), 0, enqueueTimeout)
	})
}

// Promote makes a learner a voter. The caller must make sure that it is caught up.
func (g *Group) Promote(ctx context.Context, replicaID string) error {
	return g.change(ctx, "promote "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.AddVoter(raft.ServerID(replicaID), raft.ServerAddress(replicaID), 0, enqueueTimeout)
	})
}

// Demote makes a voter a learner.
func (g *Group) Demote(ctx context.Context, replicaID string) error {
	return g.change(ctx, "demote "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.DemoteVoter(raft.ServerID(replicaID), 0, enqueueTimeout)
	})
}

// Remove removes a replica from the group.
func (g *Group) Remove(ctx context.Context, replicaID string) error {
	return g.change(ctx, "remove "+replicaID, func(r *raft.Raft) raft.IndexFuture {
		return r.RemoveServer(raft.ServerID(replicaID), 0, enqueueTimeout)
	})
}

// lockMembers waits until no other change of the membership or transfer of leadership is running.
func (g *Group) lockMembers(ctx context.Context) error {
	select {
	case g.members <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (g *Group) unlockMembers() { <-g.members }

func (g *Group) change(ctx context.Context, what string, start func(*raft.Raft) raft.IndexFuture) error {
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
		err = g.WaitApplied(ctx, future.Index()) // from then on Settled reports the change
	}
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}

	g.log.Info("group changed", "change", what)
	return nil
}

package node

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/node/shard"
)

type liveMembers struct{}

func (liveMembers) alive(string) bool        { return true }
func (liveMembers) update(*catalog.Topology) {}
func (liveMembers) view() placement.View     { return placement.View{} }

// fakeReplicaSet records the calls that would change the replicas.
type fakeReplicaSet struct {
	open  map[uint32]*localReplica
	calls []string
}

func (s *fakeReplicaSet) all() map[uint32]*localReplica { return s.open }
func (s *fakeReplicaSet) converge(*catalog.Topology)    { s.calls = append(s.calls, "converge") }
func (s *fakeReplicaSet) handOver(context.Context)      { s.calls = append(s.calls, "handOver") }

func newTestReconciler(t *testing.T, replicas *fakeReplicaSet, topology *catalog.Topology) *reconciler {
	return &reconciler{
		ctx: t.Context(), log: slog.New(slog.DiscardHandler), self: "a", heartbeat: time.Second,
		wakeups: sleep.NewWakeup(), slow: make(slowPeers), members: liveMembers{}, replicas: replicas,
		refreshTopology: func() bool { return false },
		recorded:        func() *catalog.Topology { return topology },
		leaderOf:        func(uint32) string { return "a" },
	}
}

func TestReconcilerHandsOverBeforeRemovedNodeStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		topology := threeNodes()
		topology.Nodes[0].State = catalog.Removed
		replicas := &fakeReplicaSet{}
		r := newTestReconciler(t, replicas, topology)
		r.fatal = func(err error) {
			replicas.calls = append(replicas.calls, "fatal")
			if !errors.Is(err, ErrRemoved) {
				t.Errorf("fatal error = %v, want ErrRemoved", err)
			}
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		r.ctx = ctx

		r.run()
		if want := []string{"handOver", "fatal"}; !slices.Equal(replicas.calls, want) {
			t.Errorf("calls = %v, want %v", replicas.calls, want)
		}
	})
}

func TestReconcilerAddsOneLearnerPerRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		topology := threeNodes()
		topology.Shards[0].Replicas[1].Role = catalog.Learner
		topology.Shards[0].Replicas[2].Role = catalog.Learner
		m := openLoneReplica(t, 1, openMemState(t), true)
		r := newTestReconciler(t, &fakeReplicaSet{open: map[uint32]*localReplica{1: m}}, topology)
		r.caughtUp = func(context.Context, *shard.Group, string) bool { return false }

		// Learners that have not caught up are not promoted, so the third round changes nothing.
		ledSince := make(map[uint32]time.Time)
		for round, want := range []map[string]bool{
			{"a/1": true, "b/1": false},
			{"a/1": true, "b/1": false, "c/1": false},
			{"a/1": true, "b/1": false, "c/1": false},
		} {
			r.reconcileGroups(topology, ledSince)
			synctest.Wait()
			if got := r.asGroup(m.Group).Members; !maps.Equal(got, want) {
				t.Fatalf("round %d: voter status by replica = %v, want %v", round, got, want)
			}
		}
	})
}

func TestReconcilerBatchesPlannedCommands(t *testing.T) {
	for name, tt := range map[string]struct {
		err         error
		wantWakeups int
	}{
		"success starts the next round": {nil, 1},
		"failure waits for the tick":    {errNoLeader, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var batches []int
				r := newTestReconciler(t, &fakeReplicaSet{}, threeNodes())
				r.commandAndWait = func(_ context.Context, calls ...fsm.Call) error {
					batches = append(batches, len(calls))
					return tt.err
				}
				for range fsm.MaxOps + 1 {
					r.plan(catalog.OpFinishSplit, catalog.FinishSplit{Shard: 1, Child: 2})
				}

				// Each round plans from scratch, so the second flush has nothing to send.
				r.flushPlanned()
				r.flushPlanned()

				if want := []int{fsm.MaxOps, 1}; !slices.Equal(batches, want) {
					t.Errorf("batch sizes = %v, want %v", batches, want)
				}
				if got := len(r.wakeups); got != tt.wantWakeups {
					t.Errorf("pending wakeups = %d, want %d", got, tt.wantWakeups)
				}
			})
		})
	}
}

package node

import (
	"bytes"
	"context"
	"crypto/rand"
	"log/slog"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/growth"
)

// newTestAutoSplitter returns an autoSplitter for an empty shard that covers all hash slots, in a healthy cluster of three nodes.
func newTestAutoSplitter(t *testing.T) (*autoSplitter, *catalog.Topology) {
	types, err := fsm.New(counters()...)
	mustSucceed(t, err)

	topology := threeNodes()
	topology.Cluster.Replicas = 3
	topology.Shards[0].Last = math.MaxUint16

	state := openMemState(t)
	return &autoSplitter{
		ctx: t.Context(), log: slog.New(slog.DiscardHandler), state: state.Shard, types: types,
		catalogView: viewOf(state.Shard(catalogGroup)),
		recorded:    func() *catalog.Topology { return topology },
		diskOf:      func(string) (alive, full bool) { return true, false },
		nodeStatus:  func(context.Context, string, uint32) (Status, error) { return Status{}, nil },
	}, topology
}

func TestAutoSplitterRequiresHealthyCluster(t *testing.T) {
	for name, disturb := range map[string]func(*testing.T, *autoSplitter){
		"dead node": func(_ *testing.T, a *autoSplitter) {
			a.diskOf = func(id string) (alive, full bool) { return id != "c", false }
		},
		"full disk": func(_ *testing.T, a *autoSplitter) {
			a.diskOf = func(id string) (alive, full bool) { return true, id == "c" }
		},
		"unresponsive node": func(_ *testing.T, a *autoSplitter) {
			a.nodeStatus = func(ctx context.Context, _ string, _ uint32) (Status, error) {
				<-ctx.Done()
				return Status{}, ctx.Err()
			}
		},
		"restore in progress": func(t *testing.T, a *autoSplitter) {
			putRow(t, a.state(catalogGroup), []byte(fsm.KeyRestore), fsm.Restore{Phase: fsm.Idle + 1}.Append(nil))
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, topology := newTestAutoSplitter(t)
				if !a.maySplit(&topology.Shards[0], 1) {
					t.Fatal("maySplit = false in a healthy cluster")
				}

				disturb(t, a)
				if a.maySplit(&topology.Shards[0], 1) {
					t.Error("maySplit = true, want false")
				}
			})
		})
	}
}

func TestAutoSplitterSplitsLargeShardOnlyIfBothHalvesHaveData(t *testing.T) {
	const rowBytes = 1000
	for name, tt := range map[string]struct {
		keys       []byte // the upper half begins at 8
		wantSplits int
	}{
		"balanced": {[]byte{0, 1, 8, 9}, 1},
		"skewed":   {[]byte{0, 1, 2, 3}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, topology := newTestAutoSplitter(t)
				topology.Cluster.AutoSplit.Bytes = 3 * rowBytes
				s := topology.Shards[0]

				// The size on disk includes only SSTables, which are compressed, so write random values and then compact.
				for _, key := range tt.keys {
					value := make([]byte, rowBytes)
					_, _ = rand.Read(value) // never fails
					putRow(t, a.state(s.ID), []byte{counterType, key}, value)
				}
				mustSucceed(t, a.state(s.ID).Compact(t.Context()))

				splits := 0
				want := catalog.Call(catalog.OpBeginSplit, catalog.BeginSplit{Shard: s.ID, Reason: "it has reached the size limit"})
				a.commandAndWait = func(_ context.Context, calls ...fsm.Call) error {
					splits++
					if got := calls[0]; got.Op != want.Op || !bytes.Equal(got.Body, want.Body) {
						t.Errorf("command = %d %s, want %d %s", got.Op, got.Body, want.Op, want.Body)
					}
					return nil
				}
				a.awaitTopology = func(context.Context, func() bool) error { return nil }

				// The first observation starts the history, and the second makes a measurement due.
				var history growth.History
				history.Observe(&s, time.Hour, 0, nil)
				history.Observe(&s, time.Hour, 0, nil)

				mustSucceed(t, a.splitIfNeeded(topology, &s, &history))
				if splits != tt.wantSplits {
					t.Errorf("splits = %d, want %d", splits, tt.wantSplits)
				}

				size, err := a.state(s.ID).Size()
				mustSucceed(t, err)
				if tt.wantSplits == 0 && history.ShouldMeasureSize(topology, size) {
					t.Error("the next scan of the shard was not postponed")
				}
			})
		})
	}
}

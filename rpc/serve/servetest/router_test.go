package servetest_test

import (
	"context"
	"errors"
	"maps"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestCallsAreForwardedAfterSplit(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		w.Split(w.Split(1))
		if _, err := w.Do(t.Context(), 1, []fsm.Call{call(opAdd, top), call(opAdd, low), call(opAdd, top)}); err != nil {
			t.Fatal(err)
		}

		w.SetTopology(w.InitialTopology)
		got, at, err := w.Query(t.Context(), 1, []fsm.Call{call(opGet, top), call(opGet, low), call(opGet, high, top)})
		if err != nil || got[0].Body[0] != 2 || got[1].Body[0] != 1 || got[2].Code != fsm.Moved {
			t.Errorf("got %v, %v; want 2, 1 and Moved", got, err)
		}
		if !at.LastSplit.Slots().Has(slotOf(top)) {
			t.Errorf("the position %+v is not from the shard of the first call", at)
		}
	})
}

func TestPartlyExecutedCallsHaveAnUnknownOutcome(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		w.Shard(w.Split(1)).FailNext(servetest.Rejected)
		if _, err := w.Do(t.Context(), 1, []fsm.Call{call(opAdd, low), call(opAdd, top)}); !errors.Is(err, fsm.ErrOutcomeUnknown) || fsm.IsSafeToRetry(err) {
			t.Errorf("got %v, want an unknown outcome", err)
		}
	})
}

func TestRetryIsReplayedAfterSplitSeparatesItsSlots(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		child := w.Split(1)
		f := &fsm.Frame{Client: fsm.OneShotClientID([16]byte{}), Seq: 1, Deadline: servetest.Now(), Calls: []fsm.Call{call(opAdd, high, top)}}
		if _, err := w.Propose(t.Context(), 1, f); err != nil {
			t.Fatal(err)
		}

		w.Split(child)
		w.SetTopology(w.InitialTopology)
		time.Sleep(time.Second)
		if out, err := w.Propose(t.Context(), 1, f); err != nil || !out.Replayed {
			t.Errorf("got %+v, %v; want the first result", out, err)
		}

		w.expect(counts{high: 1, top: 1})
	})
}

func TestBatchesAndPagesCoverEachKeyOnceWheneverShardsSplit(t *testing.T) {
	var keys []byte
	want := make(counts)
	for key := byte(0); key < 240; key += 15 {
		keys = append(keys, key)
		want[key] = 1
	}

	for step, reached := 1, true; reached && !t.Failed(); step++ {
		withFixture(t, func(t *testing.T, w *fixture) {
			fired := w.BeforeStep(step, func(uint32) {
				w.SplitAll()
				w.SplitBefore(3)
			})

			if err := serve.BySlot(t.Context(), w, keys, slotOf, w.add); err != nil {
				t.Fatal(err)
			}

			got := make(counts)
			query := func(from byte) fsm.Call { return call(opList, 2, from) }
			err := serve.EachPage(t.Context(), w, 0, query, func(shard uint32, page []byte) (byte, bool, error) {
				if len(page) == 0 {
					return 0, false, nil
				}
				return page[len(page)-2] + 1, true, got.add(shard, page)
			})
			if err != nil || !maps.Equal(got, want) {
				t.Errorf("split before step %d: the pages have %v, %v; want %v", step, got, err, want)
			}

			w.expect(want)
			reached = fired()
		})
	}
}

func TestAllShardsVisitsShardsThatSplitOffMeanwhile(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		var visits [7]int
		err := serve.AllShards(t.Context(), w, func(_ context.Context, shard uint32) error {
			if visits[shard]++; shard == 1 || shard == 4 {
				w.Split(shard)
			}
			return nil
		})
		if want := [7]int{0, 1, 1, 1, 1, 1}; err != nil || visits != want {
			t.Errorf("got the visits %v, %v; want %v", visits, err, want)
		}
	})
}

func TestIdempotencyKeyIsRecordedInItsCurrentShard(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		w.SplitAt(w.ShardForKey("key").ID, routing.Slot("key"))

		for _, want := range []bool{false, true} {
			ctx, err := serve.WithProtocolKey(servetest.Context(t), w.Conn.Table, "key", &pb.Op{})
			if err != nil {
				t.Fatal(err)
			}
			if got := serve.CallerOf(ctx, w).IsRetry; got != want {
				t.Errorf("got IsRetry %v, want %v", got, want)
			}
			w.PublishTopology()
		}
	})
}

package servetest_test

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// frame returns a frame for shard 1 with an operation for each list of keys.
func frame(method uint32, keys ...raw) *pb.PackedFrame {
	q := &pb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1, Seq: 1, Query: method == opGet}
	for _, k := range keys {
		request := servetest.Packed(&pb.Op{Method: method, Request: k})[0]
		q.Ops = append(q.Ops, servetest.Packed(&pb.Op{Type: counterType, Method: method, Request: request})...)
	}
	return q
}

const retry = "REASON_UNKNOWN_OUTCOME"

func describe(r *pb.FrameResponse) (text string) {
	if r.Error != nil {
		return r.Error.Reason.String()
	}

	for _, o := range r.Results {
		if text += o.Reason; o.Code == 0 {
			text += fmt.Sprint(o.Response)
		}
	}
	return text
}

func (w *world) send(q *pb.PackedFrame, want string) *pb.FrameResponse {
	w.t.Helper()
	r := w.Frames(q)[0]
	if got := describe(r); got != want {
		w.t.Fatalf("got %s, want %s: %v", got, want, r)
	}
	return r
}

func TestForwardedOperationsHaveTheirOwnPosition(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		child := w.Split(1)
		if err := w.add(t.Context(), child, raw{high}); err != nil { // the logs of the halves now differ in length
			t.Fatal(err)
		}

		for _, test := range []struct {
			method uint32
			want   string
		}{{opAdd, "[1][1][2]"}, {opGet, "[2][1][2]"}} {
			r := w.send(frame(test.method, raw{top}, raw{low}, raw{top}), test.want)
			f, at := r.Results[2].Forwarded, w.Shard(child).Machine.Applied()
			if f.GetShard() != child || f.Index != at.Index || f.Position != 1 || r.Results[1].Forwarded != nil || r.Shards != 4 {
				t.Errorf("got %v, want 4 shards and the last operation at index %d of shard %d", r, at.Index, child)
			}
		}
	})
}

func TestFramesTakeEffectOnceWhateverTheirRetriesMeet(t *testing.T) {
	for seed := range uint64(60) {
		inWorld(t, func(t *testing.T, w *world) {
			random := rand.New(rand.NewPCG(seed, 0))
			q := frame(opAdd, raw{top}, raw{low}, raw{high}, raw{top}, raw{30}, raw{top})

			const want = "[1][1][1][2][1][3]"
			var known []*catalog.Topology
			for range 4 {
				known = append(known, w.Topology())
				w.SetTopology(known[random.IntN(len(known))])

				for i := range uint32(len(w.Shards)) {
					w.Shard(i + 1).FailNext(servetest.Fault(random.IntN(6) % 4))
				}

				w.SplitBefore(1 + random.IntN(3))
				if r := w.Frames(q)[0]; r.Error == nil && describe(r) != want {
					t.Fatalf("seed %d: got %s, want %s", seed, describe(r), want)
				}
			}

			for _, s := range w.Shards {
				s.FailNext(servetest.None)
			}

			w.send(q, want)
			w.expect(counts{low: 1, 30: 1, high: 1, top: 3})
		})
	}
}

// The first attempt does not learn whether the child has executed the operation. The second cannot execute it.
func TestRetryFindsTheForwardedResultOrRulesItOut(t *testing.T) {
	for name, test := range map[string]struct {
		change    func(*world)
		rejection string
	}{
		"deadline passed": {func(*world) { time.Sleep(20 * time.Second) }, "EXPIRED"},
		"full disk":       {func(w *world) { w.Shard(4).FailNext(servetest.DiskFull) }, "DISK_FULL"},
		"placeholder":     {func(w *world) { w.replan.Store(&raw{}) }, "UNAVAILABLE"},
		"other slots":     {func(w *world) { w.replan.Store(&raw{high + 1}) }, "UNAVAILABLE"},
		"separated slots": {func(w *world) { w.Split(4) }, "UNAVAILABLE"},
	} {
		for _, fault := range []servetest.Fault{servetest.Lost, servetest.ResponseLost} {
			t.Run(fmt.Sprint(name, fault), func(t *testing.T) {
				inWorld(t, func(_ *testing.T, w *world) {
					second := test.rejection
					third := "UNAVAILABLE"

					want := counts{}
					if fault == servetest.ResponseLost {
						second = "[1 1]"
						third = "[1 1]"
						want = counts{high: 1, top: 1}
					}

					w.Shard(w.Split(1)).FailNext(fault)
					q := frame(opAdd, raw{high, top})
					q.DeadlineMs = w.send(q, retry).DeadlineMs
					test.change(w)
					w.send(q, second)
					w.replan.Store(nil)
					q.DeadlineMs = 0 // a delayed copy of the first attempt
					w.send(q, third)
					w.expect(want)
				})
			})
		}
	}
}

func TestPlaceholderInAFormerShardDoesNotHideTheResult(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		child := w.Split(1)
		w.Publish()
		stale := w.Topology()
		w.Split(child)
		w.Publish()

		q := frame(opAdd, raw{top})
		w.send(q, "[1]")
		w.SetTopology(stale)
		w.replan.Store(&raw{})
		w.send(q, "[1]")
	})
}

func TestFrameIsNotForwardedAfterTheChildHasForgottenIt(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.Split(1)
		q := frame(opAdd, raw{top})
		next := frame(opAdd, raw{low})
		w.send(q, "[1]")
		time.Sleep(2 * time.Minute)
		next.Seq = 2 // keeps the client's window in the parent
		w.send(next, "[1]")
		time.Sleep(2 * time.Minute)
		w.send(q, retry)
		w.expect(counts{low: 1, top: 1})
	})
}

func TestOnlyAShardThatNeverSplitRejectsForeignOperations(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.send(frame(opAdd, raw{200}), "INVALID")
		q := frame(opAdd, raw{top})
		q.Shard = w.Split(1) // the node's topology lacks this shard
		w.send(q, "[1]")
		w.expect(counts{top: 1})
	})
}

func TestClientNumbersItsFramesForTheChildFromOne(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		q := frame(opAdd, raw{top})
		w.send(q, "[1]")
		child := w.Split(1)
		w.send(q, "[1]")
		q.Shard = child
		w.send(q, "[2]")
	})
}

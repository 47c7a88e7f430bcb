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
	req := &pb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1, Seq: 1, Query: method == opGet}
	for _, k := range keys {
		request := servetest.Packed(&pb.Op{Method: method, Request: k})[0]
		req.Ops = append(req.Ops, servetest.Packed(&pb.Op{Type: counterType, Method: method, Request: request})...)
	}
	return req
}

const unknownOutcome = "REASON_UNKNOWN_OUTCOME"

func describe(resp *pb.FrameResponse) (text string) {
	if resp.Error != nil {
		return resp.Error.Reason.String()
	}

	for _, o := range resp.Results {
		if text += o.Reason; o.Code == 0 {
			text += fmt.Sprint(o.Response)
		}
	}
	return text
}

func (w *fixture) send(req *pb.PackedFrame, want string) *pb.FrameResponse {
	w.t.Helper()
	resp := w.Frames(req)[0]
	if got := describe(resp); got != want {
		w.t.Fatalf("got %s, want %s: %v", got, want, resp)
	}
	return resp
}

func TestForwardedOperationsHaveTheirOwnPosition(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		child := w.Split(1)
		if err := w.add(t.Context(), child, raw{high}); err != nil { // the parent's and child's logs now differ in length
			t.Fatal(err)
		}

		for _, test := range []struct {
			method uint32
			want   string
		}{{opAdd, "[1][1][2]"}, {opGet, "[2][1][2]"}} {
			resp := w.send(frame(test.method, raw{top}, raw{low}, raw{top}), test.want)
			f, at := resp.Results[2].Forwarded, w.Shard(child).Machine.Applied()
			if f.GetShard() != child || f.Index != at.Index || f.Position != 1 || resp.Results[1].Forwarded != nil || resp.Shards != 4 {
				t.Errorf("got %v, want 4 shards and the last operation at index %d of shard %d", resp, at.Index, child)
			}
		}
	})
}

func TestFramesTakeEffectOnceUnderRandomFaultsAndSplits(t *testing.T) {
	for seed := range uint64(60) {
		withFixture(t, func(t *testing.T, w *fixture) {
			random := rand.New(rand.NewPCG(seed, 0))
			req := frame(opAdd, raw{top}, raw{low}, raw{high}, raw{top}, raw{30}, raw{top})

			const want = "[1][1][1][2][1][3]"
			var known []*catalog.Topology
			for range 4 {
				known = append(known, w.Topology())
				w.SetTopology(known[random.IntN(len(known))])

				for i := range uint32(len(w.Shards)) {
					w.Shard(i + 1).FailNext(servetest.Fault(random.IntN(6) % 4))
				}

				w.SplitBefore(1 + random.IntN(3))
				if resp := w.Frames(req)[0]; resp.Error == nil && describe(resp) != want {
					t.Fatalf("seed %d: got %s, want %s", seed, describe(resp), want)
				}
			}

			for _, s := range w.Shards {
				s.FailNext(servetest.None)
			}

			w.send(req, want)
			w.expect(counts{low: 1, 30: 1, high: 1, top: 3})
		})
	}
}

// The first attempt is forwarded to the child shard and has an unknown outcome. Each case then makes the retry unable to execute
// the operation. The retry must return the stored result if there is one, and otherwise prevent a delayed copy from executing.
func TestRetryReturnsForwardedResultOrPreventsLaterExecution(t *testing.T) {
	for name, test := range map[string]struct {
		change    func(*fixture)
		rejection string
	}{
		"deadline passed": {func(*fixture) { time.Sleep(20 * time.Second) }, "EXPIRED"},
		"full disk":       {func(w *fixture) { w.Shard(4).FailNext(servetest.DiskFull) }, "DISK_FULL"},
		"placeholder":     {func(w *fixture) { w.replan.Store(&raw{}) }, "UNAVAILABLE"},
		"other slots":     {func(w *fixture) { w.replan.Store(&raw{high + 1}) }, "UNAVAILABLE"},
		"separated slots": {func(w *fixture) { w.Split(4) }, "UNAVAILABLE"},
	} {
		for _, fault := range []servetest.Fault{servetest.Lost, servetest.ResponseLost} {
			t.Run(fmt.Sprint(name, fault), func(t *testing.T) {
				withFixture(t, func(_ *testing.T, w *fixture) {
					second := test.rejection
					third := "UNAVAILABLE"

					want := counts{}
					if fault == servetest.ResponseLost {
						second = "[1 1]"
						third = "[1 1]"
						want = counts{high: 1, top: 1}
					}

					w.Shard(w.Split(1)).FailNext(fault)
					req := frame(opAdd, raw{high, top})
					req.DeadlineMs = w.send(req, unknownOutcome).DeadlineMs
					test.change(w)
					w.send(req, second)
					w.replan.Store(nil)
					req.DeadlineMs = 0 // a delayed copy of the first attempt
					w.send(req, third)
					w.expect(want)
				})
			})
		}
	}
}

func TestRetryAsNoopWithStaleTopologyReturnsOriginalResult(t *testing.T) {
	withFixture(t, func(_ *testing.T, w *fixture) {
		child := w.Split(1)
		w.PublishTopology()
		stale := w.Topology()
		w.Split(child)
		w.PublishTopology()

		req := frame(opAdd, raw{top})
		w.send(req, "[1]")
		w.SetTopology(stale)
		w.replan.Store(&raw{})
		w.send(req, "[1]")
	})
}

func TestFrameIsNotForwardedAfterChildRecordExpires(t *testing.T) {
	withFixture(t, func(_ *testing.T, w *fixture) {
		w.Split(1)
		req := frame(opAdd, raw{top})
		next := frame(opAdd, raw{low})
		w.send(req, "[1]")
		time.Sleep(2 * time.Minute)
		next.Seq = 2 // keeps the client's window in the parent
		w.send(next, "[1]")
		time.Sleep(2 * time.Minute)
		w.send(req, unknownOutcome)
		w.expect(counts{low: 1, top: 1})
	})
}

func TestOnlyAShardThatNeverSplitRejectsForeignOperations(t *testing.T) {
	withFixture(t, func(_ *testing.T, w *fixture) {
		w.send(frame(opAdd, raw{200}), "INVALID")
		req := frame(opAdd, raw{top})
		req.Shard = w.Split(1) // the node's topology lacks this shard
		w.send(req, "[1]")
		w.expect(counts{top: 1})
	})
}

func TestSequenceNumbersStartAtOneInChildShard(t *testing.T) {
	withFixture(t, func(_ *testing.T, w *fixture) {
		req := frame(opAdd, raw{top})
		w.send(req, "[1]")
		child := w.Split(1)
		w.send(req, "[1]")
		req.Shard = child
		w.send(req, "[2]")
	})
}

package frames

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// work is the state of a frame while it is being executed. Like reply, it is pooled across all streams, because allocating both
// for every frame would cause most of a leader's garbage collection work.
type work struct {
	ops     []op
	frame   fsm.Frame
	batches []batch
	callers tracing.ParentSpans // the spans of ops
}

// batch pairs a data type with its serve.Batch for the current frame.
type batch struct {
	dataType *serve.Operations
	serve.Batch
}

// acquireWork returns a cleared work for a frame of n operations.
func (srv *Server) acquireWork(n int) *work {
	w, _ := srv.workPool.Get().(*work)
	if w == nil {
		w = &work{}
	}

	w.ops = slices.Grow(w.ops[:0], n)[:n]
	w.frame.Calls = slices.Grow(w.frame.Calls[:0], n)[:n]
	return w
}

// batchOf returns the frame's batch for a data type, creating it on first use. A linear search is enough, because almost all frames have
// only one data type.
func (w *work) batchOf(t *serve.Operations) serve.Batch {
	for i := range w.batches {
		if w.batches[i].dataType == t {
			return w.batches[i].Batch
		}
	}

	w.batches = append(w.batches, batch{t, t.NewBatch(len(w.ops))})
	return w.batches[len(w.batches)-1].Batch
}

// releaseWork clears w and returns it to the pool. Nothing may refer to w afterwards.
func (srv *Server) releaseWork(w *work) {
	for _, b := range w.batches {
		b.Release()
	}

	clear(w.batches)
	w.batches = w.batches[:0]
	w.callers = nil
	clear(w.ops)
	clear(w.frame.Calls)
	srv.workPool.Put(w)
}

// maxPooledBuffer is the size of the largest buffer that is pooled, in bytes. Without a limit, small frames would hold on to the
// buffers of large ones without being charged for them.
const maxPooledBuffer = 64 << 10

// reply is a response together with the reusable memory that backs its results.
type reply struct {
	pb.FrameResponse
	results    []pb.OpResult
	resultPtrs []*pb.OpResult // pointers to the elements of results
	buf        []byte         // backs the results' encoded responses
}

// acquireReply returns a reply with n empty results and a buffer of at least bytesPerResult for each.
func (srv *Server) acquireReply(n, bytesPerResult int) *reply {
	r, _ := srv.replyPool.Get().(*reply)
	if r == nil {
		r = &reply{}
	}

	if cap(r.results) < n {
		r.results = make([]pb.OpResult, n)
		r.resultPtrs = make([]*pb.OpResult, n)
		for i := range r.results {
			r.resultPtrs[i] = &r.results[i]
		}
	}

	r.Results = r.resultPtrs[:n]
	r.buf = slices.Grow(r.buf[:0], bytesPerResult*n)
	return r
}

// releaseReply clears r and returns it to the pool. gRPC must have finished encoding it.
func (srv *Server) releaseReply(r *reply) {
	for _, o := range r.Results {
		o.Reset()
	}

	r.Reset()
	if cap(r.buf) > maxPooledBuffer {
		r.buf = nil
	}

	srv.replyPool.Put(r)
}

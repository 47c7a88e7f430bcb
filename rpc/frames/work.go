package frames

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// work is the memory for a frame that is being executed, and reply that for its answer. Both are reused for later
// frames of any stream, because allocating them for each frame would cause half of a leader's garbage.
type work struct {
	ops     []op
	frame   fsm.Frame
	batches []batch
	callers tracing.Callers // the spans of ops
}

// batch is the batch of one data type.
type batch struct {
	dataType *serve.Operations
	serve.Batch
}

// acquireWork returns empty memory for a frame of n operations.
func (s *Server) acquireWork(n int) *work {
	w, _ := s.workPool.Get().(*work)
	if w == nil {
		w = &work{}
	}

	w.ops = slices.Grow(w.ops[:0], n)[:n]
	w.frame.Calls = slices.Grow(w.frame.Calls[:0], n)[:n]
	return w
}

// batchOf returns the frame's batch for a data type. Almost all frames have only one.
func (w *work) batchOf(t *serve.Operations) serve.Batch {
	for i := range w.batches {
		if w.batches[i].dataType == t {
			return w.batches[i].Batch
		}
	}

	w.batches = append(w.batches, batch{t, t.Begin(len(w.ops))})
	return w.batches[len(w.batches)-1].Batch
}

// releaseWork clears the memory of a frame and makes it available for reuse.
func (s *Server) releaseWork(w *work) {
	for _, b := range w.batches {
		b.End()
	}

	clear(w.batches)
	w.batches = w.batches[:0]
	w.callers = nil
	clear(w.ops)
	clear(w.frame.Calls)
	s.workPool.Put(w)
}

// maxPooledBuffer is the maximum size of a buffer that is reused, in bytes. Otherwise, small frames would keep the memory of
// large ones, which is not counted for them.
const maxPooledBuffer = 64 << 10

type reply struct {
	pb.FrameResponse
	results    []pb.OpResult
	resultPtrs []*pb.OpResult // pointers to the elements of room
	buf        []byte         // content of the results
}

// acquireReply returns a reply with n empty results and room for the given number of bytes for each.
func (s *Server) acquireReply(n, bytes int) *reply {
	r, _ := s.replyPool.Get().(*reply)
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
	r.buf = slices.Grow(r.buf[:0], bytes*n)
	return r
}

// releaseReply makes the memory of an answer available for reuse. gRPC has already encoded it.
func (s *Server) releaseReply(r *reply) {
	for _, o := range r.Results {
		o.Reset()
	}

	r.Reset()
	if cap(r.buf) > maxPooledBuffer {
		r.buf = nil
	}

	s.replyPool.Put(r)
}

package frames

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
)

// Memory that is reused must not contain data of earlier frames, which may belong to other clients.
func TestReusedWorkIsEmpty(t *testing.T) {
	s := &Server{}
	w := s.acquireWork(3)
	for i := range w.ops {
		w.ops[i] = op{method: 1, err: fsm.ErrClosed}
		w.frame.Calls[i] = fsm.Call{Type: 1, Body: []byte("somebody's")}
	}

	ops := w.ops
	calls := w.frame.Calls
	s.releaseWork(w)

	for i := range ops {
		if ops[i].err != nil || ops[i].method != 0 || calls[i].Body != nil {
			t.Errorf("operation %d was not cleared: %+v, %+v", i, ops[i], calls[i])
		}
	}

	for _, n := range []int{1, 3, 200, 2} {
		w := s.acquireWork(n)
		if len(w.ops) != n || len(w.frame.Calls) != n || len(w.batches) != 0 {
			t.Errorf("acquireWork(%d) returns %d operations, %d calls, %d batches", n, len(w.ops), len(w.frame.Calls), len(w.batches))
		}
		s.releaseWork(w)
	}
}

func TestReusedReplyIsEmpty(t *testing.T) {
	s := &Server{}
	for _, n := range []int{2, 1, 40, 3} {
		r := s.acquireReply(n, commandResultBytes)
		if len(r.Results) != n || len(r.buf) != 0 || cap(r.buf) < n*commandResultBytes || r.Id != 0 || r.Error != nil {
			t.Fatalf("for %d results: got %v", n, r)
		}

		for i, o := range r.Results {
			if o.Code != 0 || o.Message != "" || o.Response != nil {
				t.Fatalf("result %d of %d is not empty: %v", i, n, o)
			}
			o.Code = 1
			o.Message = "m"
			o.Response = []byte("x")
		}

		r.Id = 7
		r.Error = &pb.FrameError{Message: "e"}
		s.releaseReply(r)
	}
}

// A small frame must not reuse the buffer of a large one, because that memory would not be charged to the budget.
func TestBuffersOfLargeResponsesAreNotReused(t *testing.T) {
	s := &Server{}
	r := s.acquireReply(1, maxPooledBuffer+1)
	s.releaseReply(r)
	if r.buf != nil {
		t.Errorf("a buffer of %d bytes is kept", cap(r.buf))
	}
}

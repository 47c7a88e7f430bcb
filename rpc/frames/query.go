package frames

import (
	"context"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxAsyncQueries is the size of the largest frame of queries that is completed in the shard's callback. Larger frames would delay
// other clients' reads, and the cost of a goroutine matters less for them.
const maxAsyncQueries = 8

// startQueries starts executing a frame of queries at the leader's replica, and does not wait for the result. A few point lookups need
// no goroutine, context or timer of their own, which would cost more than the lookups.
func (s *stream) startQueries(req *pb.PackedFrame, w *work, replica serve.Replica, start time.Time) {
	if calls := w.queries(); len(calls) > 0 && len(w.ops) <= maxAsyncQueries && !w.hasList() {
		s.handlers.Add(1)
		onResults := func(results []fsm.Result, applied fsm.Applied, err error) {
			defer s.handlers.Done()
			s.handleResults(req, w, results, applied, err, start)
		}

		if replica.QueryAsync(w.callers.Context(s.ctx), calls, onResults) {
			return
		}
		s.handlers.Done()
	}

	s.handlers.Go(func() { s.handleQueries(req, w, replica, start) })
}

// handleResults turns the results of serve.Replica.QueryAsync into a response. It is the shard's callback, so it must not block.
func (s *stream) handleResults(req *pb.PackedFrame, w *work, results []fsm.Result, applied fsm.Applied, err error, start time.Time) {
	if err != nil {
		s.rejectQueries(req, w, err)
		return
	}

	reservation, err := s.reserveResponse(results)
	if err != nil {
		reservation.Release()
		s.rejectWithError(req, w, err)
		return
	}

	r := s.server.acquireQueryReply(req, w, applied)
	moved := w.matchResults(results, applied)
	var deferred []int
	if !moved {
		deferred = w.finish(s.ctx, r)
	}

	if !moved && len(deferred) == 0 {
		defer reservation.Release()
		s.server.recordResponse(req.Shard, w, r, start)
		s.server.releaseWork(w)
		s.respond(req, r)
		return
	}

	// The rest needs other shards, and can block.
	s.handlers.Go(func() {
		defer reservation.Release()
		ctx, cancel := s.queryContext(req)
		defer cancel()

		if moved {
			s.completeMoved(ctx, req, w, r, start)
		} else {
			s.completeQueries(ctx, req, w, r, deferred, start)
		}
	})
}

// handleQueries executes a frame of queries and responds to it. All queries for this shard read one consistent view of it. Queries for
// other shards are sent to those shards' leaders.
func (s *stream) handleQueries(req *pb.PackedFrame, w *work, shard querier, start time.Time) {
	ctx, cancel := s.queryContext(req)
	defer cancel()

	listReservation, err := s.reserveLists(ctx, w)
	defer listReservation.Release()
	if err != nil {
		s.rejectWithError(req, w, err)
		return
	}

	var results []fsm.Result
	var applied fsm.Applied
	if calls := w.queries(); len(calls) > 0 {
		results, applied, err = shard.Query(w.callers.Context(ctx), calls)
		if err != nil {
			s.rejectQueries(req, w, err)
			return
		}
	}

	// A reservation for lists already covers the response.
	if listReservation == nil {
		reservation, err := s.reserveResponse(results)
		defer reservation.Release()
		if err != nil {
			s.rejectWithError(req, w, err)
			return
		}
	}

	r := s.server.acquireQueryReply(req, w, applied)
	if moved := w.matchResults(results, applied); moved {
		s.completeMoved(ctx, req, w, r, start)
		return
	}

	if deferred := w.finish(s.ctx, r); len(deferred) > 0 {
		s.completeQueries(ctx, req, w, r, deferred, start)
		return
	}

	s.server.recordResponse(req.Shard, w, r, start)
	s.server.releaseWork(w)
	s.respond(req, r)
}

// queryContext returns a context with the timeout of a frame of queries.
func (s *stream) queryContext(req *pb.PackedFrame) (context.Context, context.CancelFunc) {
	timeout := serve.RequestTimeout
	if req.TimeoutMs != 0 {
		timeout = min(timeout, time.Duration(req.TimeoutMs)*time.Millisecond)
	}
	return context.WithTimeout(s.ctx, timeout)
}

// queries returns the calls to send to the shard. No-op calls are left out, so a frame with nothing to read in this shard does not query
// it at all.
func (w *work) queries() []fsm.Call {
	if len(w.ops) == 0 {
		return []fsm.Call{timeQuery}
	}

	isNoop := func(call fsm.Call) bool { return call.Type == 0 }
	if !slices.ContainsFunc(w.frame.Calls, isNoop) {
		return w.frame.Calls
	}
	return slices.DeleteFunc(slices.Clone(w.frame.Calls), isNoop)
}

// matchResults assigns the results of the calls from queries to their operations. It reports whether a split has moved any of them.
func (w *work) matchResults(results []fsm.Result, applied fsm.Applied) (moved bool) {
	moved = slices.ContainsFunc(results, isMoved)
	for i := range w.ops {
		w.ops[i].done = serve.StepResult{Result: fsm.Result{Code: fsm.Skipped}, ExecutedAt: applied.Time}
		if w.frame.Calls[i].Type != 0 {
			w.ops[i].done.Result = results[0]
			results = results[1:]
		}
	}
	return moved
}

// acquireQueryReply returns the reply, still without results, for a frame of queries that has read the state at applied.
func (srv *Server) acquireQueryReply(req *pb.PackedFrame, w *work, applied fsm.Applied) *reply {
	r := srv.acquireReply(len(w.ops), queryResultBytes)
	r.Id = req.Id
	r.Index = applied.Index
	r.ShardTimeMs = int64(applied.Time)
	return r
}

// rejectQueries rejects a frame that the shard could not read.
func (s *stream) rejectQueries(req *pb.PackedFrame, w *work, err error) {
	if !fsm.IsSafeToRetry(err) {
		err = fsm.ErrClosed // queries have no effect, so a retry is safe
	}
	s.rejectWithError(req, w, err)
}

// completeMoved forwards the queries that a split has moved, and then completes the frame.
func (s *stream) completeMoved(ctx context.Context, req *pb.PackedFrame, w *work, r *reply, start time.Time) {
	if err := s.server.forward(ctx, req, w); err != nil {
		s.abandon(req, w, pb.FrameError_REASON_UNAVAILABLE, err.Error())
		return
	}
	s.completeQueries(ctx, req, w, r, w.finish(s.ctx, r), start)
}

// completeQueries completes the deferred queries of a frame and responds to it. w does not go back to the pool, because later steps may
// still refer to it.
func (s *stream) completeQueries(ctx context.Context, req *pb.PackedFrame, w *work, r *reply, deferred []int, start time.Time) {
	reservation := s.server.budget.NewReservation(s.account)
	defer reservation.Release()

	w.completeDeferred(budget.NewContext(ctx, reservation), deferred, r.Results, true)
	s.server.recordResponse(req.Shard, w, r, start)
	s.respond(req, r)
}

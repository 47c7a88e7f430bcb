package frames

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

// startSpan starts the span of an authorized operation, unless the frame already has tracing.MaxParentSpans spans.
func (w *work) startSpan(t *tracing.Tracer, o *op, traceparent string) {
	if len(w.callers) == tracing.MaxParentSpans {
		return
	}

	ctx, request := tracing.Accept(context.Background(), "frame", traceparent)
	if callers := t.ParentSpans(t.Begin(ctx, o.dataType.SpanName(o.method))); callers != nil {
		o.trace = request
		w.callers = append(w.callers, callers...)
	}
}

// recordResponse records the metrics of a frame that has results, and ends its spans.
func (srv *Server) recordResponse(shard uint32, w *work, r *reply, start time.Time) {
	srv.metrics.observeFrame(shard, w.ops, start, w.callers != nil)
	if w.callers != nil {
		for i := range w.ops {
			w.ops[i].trace.EndCall(codes.Code(r.Results[i].Code))
		}
	}
}

// abandon rejects a frame whose operations have already been prepared, and ends their spans.
func (s *stream) abandon(req *pb.PackedFrame, w *work, reason pb.FrameError_Reason, message string) {
	if w.callers != nil {
		for i := range w.ops {
			w.ops[i].trace.End(reason.String(), true)
		}
	}
	s.reject(req, reason, message)
}

package frames

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

// startSpan starts the span of an authorized operation, unless its frame has too many.
func (w *work) startSpan(t *tracing.Tracer, o *op, traceparent string) {
	if len(w.callers) == tracing.MaxCallers {
		return
	}

	ctx, request := tracing.Accept(context.Background(), "frame", traceparent)
	if callers := t.Callers(t.Begin(ctx, o.dataType.SpanName(o.method))); callers != nil {
		o.trace, w.callers = request, append(w.callers, callers...)
	}
}

// recordResponse records the metrics and spans of a frame that has results.
func (s *Server) recordResponse(shard uint32, w *work, r *reply, begin time.Time) {
	s.metrics.observeFrame(shard, w.ops, begin, w.callers != nil)
	if w.callers != nil {
		for i := range w.ops {
			w.ops[i].trace.EndCall(codes.Code(r.Results[i].Code))
		}
	}
}

// abandon refuses a frame whose operations were already prepared, and ends their spans.
func (x *stream) abandon(q *pb.PackedFrame, w *work, reason pb.FrameError_Reason, message string) {
	if w.callers != nil {
		for i := range w.ops {
			w.ops[i].trace.End(reason.String(), true)
		}
	}
	x.reject(q, reason, message)
}

package frames

import (
	"slices"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

func TestTheSpansOfAFrameAreLimitedAndAlwaysEnd(t *testing.T) {
	const parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	ops := slices.Repeat([]*pb.Op{{Type: toyType, Method: toyWait, Traceparent: parent}}, fsm.MaxOps)
	ops[0], ops[1] = &pb.Op{Type: 77, Traceparent: parent}, &pb.Op{Type: toyType, Method: 9, Traceparent: parent}

	for want, end := range map[string]struct {
		out fsm.FrameOutcome
		err error
	}{
		"OK":                {out: fsm.FrameOutcome{Results: make([]fsm.Result, len(ops))}},
		"REASON_EXPIRED":    {out: fsm.FrameOutcome{Code: fsm.Expired}},
		"REASON_OVERLOADED": {err: fsm.ErrOverloaded},
	} {
		node, spans := &leader{now: 1}, tracetest.NewSpanRecorder()
		s := newServer(t, node)
		provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans), sdktrace.WithSampler(sdktrace.AlwaysSample()))
		s.tracer = tracing.New(provider, provider)
		newStream(local(t.Context()), s).handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(ops...)})

		node.done(end.out, end.err)
		if started, ended := len(spans.Started()), len(spans.Ended()); started != tracing.MaxParentSpans || ended != started {
			t.Fatalf("%s: %d spans started and %d ended, want %d", want, started, ended, tracing.MaxParentSpans)
		}

		if got := spans.Ended()[0].Attributes(); !slices.Contains(got, attribute.String("holdfast.code", want)) {
			t.Errorf("got %v, want the code %s", got, want)
		}
	}
}

package conn_test

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// routed adds a routing key to a request, to stand in for a data type that has no SDK package.
type routed struct{ *limitspb.CheckRequest }

func (req routed) RoutingKey() string { return "client:" + req.ClientId }

// dial returns a Conn without using package client.
func dial(t *testing.T, f *fake.Cluster) *conn.Conn {
	t.Helper()
	c, err := conn.Dial(t.Context(), conn.Config{Addrs: []string{"n1"}, Dial: f.Dial})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestDoSendsTheRequestToTheShardOfItsRoutingKey(t *testing.T) {
	f := fake.New(t, "n1")
	c := dial(t, f)
	for shard := uint32(1); shard <= 2; shard++ {
		req := routed{&limitspb.CheckRequest{ClientId: requestForShard(shard).Client}}
		for _, op := range []conn.Op{{Type: 9, Number: 1}, {Type: 9, Number: 63}, {Type: 9, Number: 64}} {
			resp, err := conn.Do[limitspb.CheckResponse](t.Context(), c, op, req)
			if err != nil || !resp.Allowed {
				t.Fatalf("%+v: %v, %v", op, resp, err)
			}

			log := f.ReceivedFrames()
			frame := log[len(log)-1]
			if frame.Shard != shard || len(frame.Ops) != 1 || frame.Ops[0].Type != op.Type || frame.Ops[0].Method != op.Number {
				t.Errorf("%+v on shard %d: the node received %v", op, shard, frame.FrameRequest)
			}
			if frame.Query != (op.Number >= 64) {
				t.Errorf("%+v was sent in a frame with query=%v", op, frame.Query)
			}

			var sent limitspb.CheckRequest
			if err := proto.Unmarshal(frame.Ops[0].Request, &sent); err != nil || sent.ClientId != req.ClientId {
				t.Errorf("the request arrived as %v, %v", &sent, err)
			}
		}
	}
}

func TestDoExecutesACommandOnceIfTheResponseIsLost(t *testing.T) {
	f := fake.New(t, "n1")
	f.SetReaction("n1", f.ReactFirst(func(req *corepb.FrameRequest) fake.Reaction {
		f.Execute(req)
		return fake.CloseStream
	}))

	req := routed{&limitspb.CheckRequest{ClientId: requestForShard(1).Client}}
	resp, err := conn.Do[limitspb.CheckResponse](t.Context(), dial(t, f), conn.Op{Type: 9, Number: 1}, req)
	if err != nil || resp.RemainingQuota != 1 || f.ExecutedCount() != 1 {
		t.Errorf("got %v, %v after %d executions, want the result of a single one", resp, err, f.ExecutedCount())
	}
}

func TestDoReturnsTheErrorOfTheOperation(t *testing.T) {
	f := fake.New(t, "n1")
	f.SetReaction("n1", fake.Always(fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{{Code: uint32(codes.Aborted), Message: "taken"}}}}}))
	resp, err := conn.Do[limitspb.CheckResponse](t.Context(), dial(t, f), conn.Op{Type: 9, Number: 1}, routed{&limitspb.CheckRequest{}})
	if resp != nil || !errors.Is(err, conn.ErrConflict) {
		t.Errorf("got %v, %v, want an ErrConflict", resp, err)
	}
}

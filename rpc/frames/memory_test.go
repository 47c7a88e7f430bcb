package frames

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// queryFrame returns a frame of queries for an unknown data type.
func queryFrame(ops int) *pb.PackedFrame {
	req := &pb.PackedFrame{Client: clientID, Shard: 1, Query: true}
	for range ops {
		req.Ops = append(req.Ops, packed(&pb.Op{Type: 99, Method: serve.FirstQuery, Request: make([]byte, 1<<10)})...)
	}
	return req
}

// flood sends the same frame again and again until ctx is done.
func flood(ctx context.Context, s *fakeStream, req *pb.PackedFrame) {
	for {
		select {
		case s.frames <- req:
		case <-ctx.Done():
			return
		}
	}
}

func TestReadingStopsWhenAStreamUsesTooMuchMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := newFakeStream(ctx, 0)
		service := newServer(t, &leader{})
		st := newStream(local(ctx), service)
		go st.read(s) // no writer
		req := queryFrame(200)
		req.Query, req.Seq = false, 1 // commands, which never get a response
		go flood(ctx, s, req)
		synctest.Wait()

		if n := int64(s.got) * requestMemory(req); n < maxStreamMemory || n > maxStreamMemory+requestMemory(req) || s.got >= maxFrames {
			t.Errorf("%d frames with %d bytes were read, want about %d bytes", s.got, n, maxStreamMemory)
		}
		if service.budget.Usage().Used != st.memory.Load() {
			t.Errorf("the stream uses %d bytes, but the node counts %d", st.memory.Load(), service.budget.Usage().Used)
		}

		cancel()
	})
}

// Unknown fields need memory twice: in the frame and as a copy.
func TestUnknownFieldsCountAsMemory(t *testing.T) {
	const size = 1 << 20
	text, err := proto.Marshal(queryFrame(1))
	if err != nil {
		t.Fatal(err)
	}

	var req pb.PackedFrame
	if err := codec.Unmarshal(protowire.AppendBytes(protowire.AppendTag(text, 1000, protowire.BytesType), make([]byte, size)), &req); err != nil {
		t.Fatal(err)
	}

	if more := requestMemory(&req) - requestMemory(queryFrame(1)); more < 2*size {
		t.Errorf("unknown fields of %d bytes count as %d bytes, want at least twice their size", size, more)
	}
}

func TestFramesAreRejectedWhenTheirPrincipalUsesItsShareOfMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := newFakeStream(ctx, 1)
		node := &leader{}
		service := newServer(t, node)
		others := service.budget.NewReservation(access.Account{Name: access.LocalName})
		others.ForceReserve(budgetSize/2 + 1)
		go func() { _ = service.Frames(s) }()
		req := queryFrame(1)
		req.Query = false
		req.Seq = 1

		s.frames <- req
		if resp := <-s.responses; resp.Error.GetReason() != pb.FrameError_REASON_OVERLOADED || resp.Error.RetryAfterMs == 0 || len(node.frames) != 0 {
			t.Errorf("got response %v and %d proposed frames, want OVERLOADED and none", resp, len(node.frames))
		}
		synctest.Wait()

		if n := service.budget.Usage().Used; n != budgetSize/2+1 {
			t.Errorf("%d bytes are still in use after the response was sent", n-budgetSize/2-1)
		}

		others.Release()
		s.frames <- req
		synctest.Wait()
		if len(node.frames) != 1 {
			t.Errorf("%d frames were proposed after memory was released, want 1", len(node.frames))
		}

		cancel()
		service.streams.Wait()
	})
}

// If stalled streams stayed open, a few clients that do not read their responses could hold the node's memory forever.
func TestStreamEndsWhenTheClientDoesNotReadResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := newFakeStream(ctx, 0)
		service := newServer(t, &leader{})
		go flood(ctx, s, queryFrame(200))
		begin := time.Now()
		err := service.Frames(s)
		if status.Code(err) != codes.ResourceExhausted || time.Since(begin) != stallTimeout {
			t.Errorf("the stream ended with %v after %v", err, time.Since(begin))
		}
		if service.budget.Usage().Used == 0 {
			t.Error("the stream used no memory")
		}

		cancel() // as gRPC does when the service returns
		service.streams.Wait()
		if n := service.budget.Usage().Used; n != 0 {
			t.Errorf("%d bytes are still in use after the stream ended", n)
		}
	})
}

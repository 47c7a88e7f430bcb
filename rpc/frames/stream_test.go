package frames

import (
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// fakeStream is a fake server-side gRPC stream. The test acts as the client by sending on frames and receiving from responses.
type fakeStream struct {
	grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]
	ctx       context.Context
	frames    chan *pb.PackedFrame
	responses chan *pb.FrameResponse // a test leaves it unread to simulate a stalled client
	got       int                    // number of frames that the server has received
}

var clientID = []byte("0123456789abcdef")

func newFakeStream(ctx context.Context, buffer int) *fakeStream {
	return &fakeStream{ctx: local(ctx), frames: make(chan *pb.PackedFrame), responses: make(chan *pb.FrameResponse, buffer)}
}

func (s *fakeStream) Context() context.Context { return s.ctx }

func (*fakeStream) SendHeader(metadata.MD) error { return nil }

func (s *fakeStream) RecvMsg(m any) error {
	select {
	case req := <-s.frames:
		s.got++
		proto.Merge(m.(*pb.PackedFrame), req)
		return nil
	case <-s.ctx.Done():
		return io.EOF
	}
}

// packed returns operations in the form in which nodes receive them.
func packed(ops ...*pb.Op) (list [][]byte) {
	for _, o := range ops {
		b, err := proto.Marshal(o)
		if err != nil {
			panic(err) // cannot happen: the operations contain no strings
		}
		list = append(list, b)
	}
	return list
}

func (s *fakeStream) Send(resp *pb.FrameResponse) error {
	select {
	case s.responses <- proto.Clone(resp).(*pb.FrameResponse):
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

// Unread responses need as many resources as frames in flight, so the server must stop reading.
func TestReadingStopsWhenResponsesAreNotRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := newFakeStream(ctx, 0)
		service := newServer(t, &leader{})
		done := make(chan error)
		go func() { done <- service.Frames(s) }()

		go func() {
			for {
				select {
				case s.frames <- &pb.PackedFrame{}: // malformed, so it is rejected immediately
				case <-ctx.Done():
					return
				}
			}
		}()
		synctest.Wait()

		if s.got != maxFrames+1 { // the last one waits for a free slot
			t.Errorf("%d frames were read, want %d", s.got, maxFrames+1)
		}

		for range 10 {
			<-s.responses
		}
		synctest.Wait()

		if s.got != maxFrames+11 {
			t.Errorf("%d frames were read after ten responses, want %d", s.got, maxFrames+11)
		}

		cancel()
		<-done
	})
}

// A node that shuts down waits for frames in flight, but not until its SDKs close their streams.
func TestStreamEndsOnShutdownAfterTheLastResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := newFakeStream(ctx, 0)
		service := newServer(t, &leader{})
		closing := make(chan struct{})
		service.closing = closing
		done := make(chan error, 1)
		go func() { done <- service.Frames(s) }()
		s.frames <- &pb.PackedFrame{Id: 7}
		synctest.Wait()

		close(closing)
		synctest.Wait()

		select {
		case <-done:
			t.Fatal("the stream ended before the response was sent")
		default:
		}

		if resp := <-s.responses; resp.Id != 7 {
			t.Errorf("got response %v, want id 7", resp)
		}

		<-done
		cancel() // as gRPC does when the service returns
		service.streams.Wait()
	})
}

// leader is a node that leads every shard, has its own clock, and records proposed frames.
type leader struct {
	serve.Node
	now    fsm.Time
	busy   bool
	frames []*fsm.Frame
	done   func(fsm.FrameOutcome, error) // call it to complete the last frame

	queries   []fsm.Call                             // of the last call of QueryAsync
	onResults func([]fsm.Result, fsm.Applied, error) // call it to complete them
}

func (l *leader) Replica(uint32) (serve.Replica, bool) { return leaderReplica{l}, true }

func (l *leader) Topology() *catalog.Topology { return &catalog.Topology{} }

// leaderReplica is the replica that the fake leader returns for every shard.
type leaderReplica struct{ *leader }

func (l leaderReplica) IsLeader() bool { return true }
func (l leaderReplica) Now() fsm.Time  { return l.now }
func (l leaderReplica) Watch(func(uint64, fsm.Time, []fsm.Event)) func() {
	return func() {}
}
func (leaderReplica) Applied() fsm.Applied { return fsm.Applied{} }

func (l leaderReplica) Query(context.Context, []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return nil, fsm.Applied{}, fsm.ErrNotLeader
}

func (l leaderReplica) QueryAsync(_ context.Context, calls []fsm.Call, done func([]fsm.Result, fsm.Applied, error)) bool {
	l.queries = calls
	l.onResults = done
	return true
}

func (l leaderReplica) ReadLocal([]fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return nil, fsm.Applied{}, fsm.ErrClosed
}
func (l leaderReplica) Overloaded() bool { return l.busy }

func (leaderReplica) LowOnSpace() bool { return false }

func (l leaderReplica) ProposeAsync(_ context.Context, f *fsm.Frame, done func(fsm.FrameOutcome, error)) error {
	l.frames = append(l.frames, f)
	l.done = done
	return nil
}

// A frame's deadline may have been set by a node whose clock is ahead of this one. The frame must still reach the shard, because an
// earlier attempt may have been executed.
func TestDeadlineMayComeFromAClockThatIsAhead(t *testing.T) {
	const now = 1_700_000_000_000
	for deadline, accepted := range map[int64]bool{
		now - 1: true, now + fsm.MaxDeadline: true, now + fsm.MaxDeadline + 2000: true, now + 2*fsm.MaxDeadline: false,
	} {
		node := &leader{now: now}
		st := newStream(local(t.Context()), newServer(t, node))
		st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, DeadlineMs: deadline, Ops: packed(&pb.Op{})})
		if len(node.frames) != 1 || len(st.queue) != 0 {
			t.Fatalf("deadline in %d ms: %d frames were proposed, responses %v", deadline-now, len(node.frames), st.queue)
		}

		// The shard serves an expired frame from the client's window, but does not execute it.
		if got := int64(node.frames[0].Deadline); (got == deadline) != accepted || (!accepted && got >= now) {
			t.Errorf("deadline in %d ms: the frame has a deadline in %d ms", deadline-now, got-now)
		}
	}
}

// Streams last for days, so they must not keep the memory of frames.
func TestStreamDoesNotKeepTheMemoryOfFrames(t *testing.T) {
	st := newStream(local(t.Context()), newServer(t, &leader{now: 1}))
	st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(&pb.Op{Type: toyType, Method: toyWait, Request: []byte("text")})})
	if len(st.queue) != 0 || st.scratchOp.Request != nil {
		t.Errorf("responses %v; the stream still refers to %v", st.queue, &st.scratchOp)
	}
}

// An operation that cannot be decoded must not affect the others in its frame.
func TestMalformedOperationDoesNotAffectOthers(t *testing.T) {
	node := &leader{now: 1}
	st := newStream(local(t.Context()), newServer(t, node))
	ops := append(packed(&pb.Op{Type: 77}), []byte{0xff})
	req := &pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: ops}

	st.handleFrame(req)
	if len(node.frames) != 1 || len(node.frames[0].Calls) != 2 {
		t.Fatalf("got proposed frames %v and responses %v, want one frame with 2 calls", node.frames, st.queue)
	}

	skipped := fsm.Result{Code: fsm.Skipped}
	node.done(fsm.FrameOutcome{Results: []fsm.Result{skipped, skipped}}, nil)

	for i, want := range []string{"no data type 77", "malformed operation"} {
		if got := st.queue[0].Results[i]; !strings.Contains(got.Message, want) {
			t.Errorf("operation %d: got %v, want %q", i, got, want)
		}
	}
}

// The fingerprint lets a shard notice that a frame number is reused for other operations.
func TestFingerprintDependsOnTheOperations(t *testing.T) {
	node := &leader{now: 1}
	st := newStream(local(t.Context()), newServer(t, node))
	wait := &pb.Op{Type: toyType, Method: toyWait}

	other := &pb.Op{Type: toyType, Method: toyWait, Request: []byte("\x0a\x01a")}
	seen := make(map[uint64]bool)
	for _, ops := range [][]*pb.Op{{wait}, {other}, {wait, other}, {other, wait}, {wait, wait}} {
		for i := range 2 {
			st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(ops...), Id: uint64(i), DeadlineMs: int64(i)})
		}

		first := node.frames[len(node.frames)-2].Fingerprint
		again := node.frames[len(node.frames)-1].Fingerprint
		if first != again || first == 0 || seen[first] {
			t.Errorf("%v: got fingerprint %d, for a retry %d; earlier ones: %v", ops, first, again, seen)
		}
		seen[first] = true
	}
}

func TestStoredResultsOfAnotherFrameAreNotReturned(t *testing.T) {
	for _, results := range []int{0, 1, 3} {
		node := &leader{now: 1}
		st := newStream(local(t.Context()), newServer(t, node))
		st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(&pb.Op{}, &pb.Op{})})
		node.done(fsm.FrameOutcome{Replayed: true, Results: make([]fsm.Result, results)}, nil)
		if len(st.queue) != 1 || st.queue[0].Error.GetReason() != pb.FrameError_REASON_INVALID {
			t.Errorf("%d results for 2 operations: responses %v", results, st.queue)
		}
	}
}

func TestTooLargeFrameIsRejected(t *testing.T) {
	for size, accepted := range map[int]bool{fsm.MaxBatchBytes - 100: true, fsm.MaxBatchBytes: false} {
		node := &leader{now: 1}
		st := newStream(local(t.Context()), newServer(t, node))
		st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(&pb.Op{Request: make([]byte, size/2)}, &pb.Op{Request: make([]byte, size/2)})})
		if (len(node.frames) == 1) != accepted {
			t.Errorf("%d bytes: %d frames were proposed, responses %v", size, len(node.frames), st.queue)
		}
	}
}

func TestSingleOperationMayExceedBatchLimit(t *testing.T) {
	for size, accepted := range map[int]bool{fsm.MaxFrameBytes - 100: true, fsm.MaxFrameBytes: false} {
		node := &leader{now: 1}
		st := newStream(local(t.Context()), newServer(t, node))
		st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(&pb.Op{Request: make([]byte, size)})})
		if (len(node.frames) == 1) != accepted {
			t.Errorf("%d bytes: %d frames were proposed, responses %v", size, len(node.frames), st.queue)
		}
	}
}

// A shard does not remember frames without a client id, so it would execute them again when they are retried.
func TestCommandsWithoutAClientIDAreRejected(t *testing.T) {
	for id, accepted := range map[string]bool{string(clientID): true, string(make([]byte, 16)): false, "short": false} {
		node := &leader{now: 1}
		st := newStream(local(t.Context()), newServer(t, node))
		st.handleFrame(&pb.PackedFrame{Client: []byte(id), Shard: 1, Seq: 1, Ops: packed(&pb.Op{})})
		if (len(node.frames) == 1) != accepted {
			t.Errorf("client %q: %d frames were proposed, responses %v", id, len(node.frames), st.queue)
		}
	}
}

// Frames that a busy shard would reject are rejected before any work is done for them. They can be retried.
func TestFramesForABusyShardAreRejectedEarly(t *testing.T) {
	node := &leader{now: 1, busy: true}
	st := newStream(local(t.Context()), newServer(t, node))
	st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, Ops: packed(&pb.Op{})})
	if len(node.frames) != 0 || len(st.queue) != 1 || st.queue[0].Error.GetReason() != pb.FrameError_REASON_OVERLOADED || st.queue[0].Error.RetryAfterMs == 0 {
		t.Errorf("%d frames were proposed, responses %v; want OVERLOADED", len(node.frames), st.queue)
	}
}

func TestQueriesEndAfterTheirTimeout(t *testing.T) {
	for ms, want := range map[uint32]time.Duration{0: serve.RequestTimeout, 300: 300 * time.Millisecond, 60_000: serve.RequestTimeout} {
		synctest.Test(t, func(t *testing.T) {
			st := newStream(local(t.Context()), newServer(t, &leader{}))
			begin := time.Now()

			st.handleFrame(&pb.PackedFrame{
				Client: make([]byte, 16), Shard: 1, Query: true, TimeoutMs: ms,
				Ops: packed(&pb.Op{Type: toyType, Method: toyAsk}, &pb.Op{Type: toyType, Method: toyAsk}),
			})
			st.handlers.Wait()

			if took := time.Since(begin); took != want {
				t.Errorf("timeout of %d ms: the query took %v, want %v", ms, took, want)
			}

			for _, r := range st.queue[0].Results {
				if codes.Code(r.Code) != codes.Unavailable {
					t.Errorf("got %v, want Unavailable", r)
				}
			}
		})
	}
}

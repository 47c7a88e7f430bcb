package conn_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// requestForShard returns a rate-limit request whose key is routed to the given shard of a fake cluster.
func requestForShard(shard uint32) limits.Request {
	for i := 0; ; i++ {
		name := fmt.Sprintf("c%d", i)
		if uint32(xxh3.HashString("client:"+name)>>63)+1 == shard {
			return limits.Request{Client: name}
		}
	}
}

// waiting is a context that closes w.on when Done is first called. An SDK call first calls Done once it has queued its
// operation and starts to wait for the response.
type waiting struct {
	context.Context
	once sync.Once
	on   chan struct{}
}

func newWaiting(ctx context.Context) *waiting { return &waiting{Context: ctx, on: make(chan struct{})} }

// Done implements context.Context.
func (w *waiting) Done() <-chan struct{} {
	w.once.Do(func() { close(w.on) })
	return w.Context.Done()
}

// asyncCall is a call that runs on its own goroutine.
type asyncCall struct {
	d    limits.Decision
	err  error
	done chan struct{}
}

func start(do func() (limits.Decision, error)) *asyncCall {
	s := &asyncCall{done: make(chan struct{})}
	go func() {
		defer close(s.done)
		s.d, s.err = do()
	}()
	return s
}

// startCheck starts a rate limit check and returns when its operation is queued.
func startCheck(ctx context.Context, c *client.Client, req limits.Request) *asyncCall {
	w := newWaiting(ctx)
	s := start(func() (limits.Decision, error) { return c.Limits().Check(w, req) })
	<-w.on
	return s
}

// wait returns the result of a call. It fails the test if the call does not return.
func (s *asyncCall) wait(t *testing.T) (limits.Decision, error) {
	t.Helper()
	select {
	case <-s.done:
	case <-time.After(time.Minute):
		t.Fatal("the call does not return")
	}
	return s.d, s.err
}

// sameFrame returns an error if b is not a retry of a. It ignores the request id, which is new for each attempt, and the deadline,
// which is assigned by the first node to respond.
func sameFrame(a, b fake.Frame) error {
	switch {
	case a.Seq != b.Seq:
		return fmt.Errorf("number %d, then %d", a.Seq, b.Seq)
	case !bytes.Equal(a.Client, b.Client):
		return fmt.Errorf("client %x, then %x", a.Client, b.Client)
	case a.Shard != b.Shard || a.AckUpTo != b.AckUpTo || a.Query != b.Query || a.TimeoutMs != b.TimeoutMs || len(a.Ops) != len(b.Ops):
		return fmt.Errorf("%v, then %v", a.FrameRequest, b.FrameRequest)
	}

	for i := range a.Ops {
		if !proto.Equal(a.Ops[i], b.Ops[i]) {
			return fmt.Errorf("operation %d: %v, then %v", i, a.Ops[i], b.Ops[i])
		}
	}
	return nil
}

func TestFrameNumbersAreConsecutiveAndUnique(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	const callers, each = 20, 25
	var running sync.WaitGroup

	var mu sync.Mutex
	numbers := make(map[uint32]bool) // from the responses; every caller must get a different one
	for range callers {
		running.Go(func() {
			for range each {
				d, err := c.Limits().Check(t.Context(), requestForShard(1))
				if err != nil || !d.Allowed {
					t.Errorf("%+v, %v", d, err)
				}
				mu.Lock()
				numbers[d.Remaining] = true
				mu.Unlock()
			}
		})
	}
	running.Wait()

	if len(numbers) != callers*each || f.ExecutedCount() != callers*each {
		t.Errorf("%d distinct responses and %d executed commands for %d calls", len(numbers), f.ExecutedCount(), callers*each)
	}

	frames := f.ReceivedFrames()
	numbered := make(map[uint64]bool)
	for _, req := range frames {
		if numbered[req.Seq] || req.Seq == 0 || req.Seq > uint64(len(frames)) {
			t.Errorf("frame number %d: not unique, or not from 1 to %d", req.Seq, len(frames))
		}

		numbered[req.Seq] = true
		if len(req.Client) != 16 || !bytes.Equal(req.Client, frames[0].Client) {
			t.Errorf("client id %x, before %x", req.Client, frames[0].Client)
		}
		if req.AckUpTo >= req.Seq || req.Shard != 1 || req.Query || len(req.Ops) == 0 {
			t.Errorf("malformed frame %v", req.FrameRequest)
		}
	}
}

func TestFramesAreNumberedPerShardExceptQueries(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	for range 3 {
		for shard := uint32(1); shard <= 2; shard++ {
			if _, err := c.Limits().Check(t.Context(), requestForShard(shard)); err != nil {
				t.Fatal(err)
			}
			if _, err := c.Limits().Peek(t.Context(), requestForShard(shard)); err != nil {
				t.Fatal(err)
			}
		}
	}

	next := map[uint32]uint64{1: 1, 2: 1}
	for _, req := range f.ReceivedFrames() {
		want := uint64(0)
		if !req.Query {
			want = next[req.Shard]
			next[req.Shard]++
		}

		if req.Seq != want || req.AckUpTo != max(want, 1)-1 {
			t.Errorf("shard %d, query %v: number %d, acknowledged %d, want %d", req.Shard, req.Query, req.Seq, req.AckUpTo, want)
		}
	}

	if next[1] != 4 || next[2] != 4 {
		t.Errorf("next frame numbers by shard: got %v, want 4 and 4", next)
	}
}

func TestClientsHaveDifferentIDs(t *testing.T) {
	f := fake.New(t, "n1")
	for range 2 {
		if _, err := connect(f, 0).Limits().Check(t.Context(), requestForShard(1)); err != nil {
			t.Fatal(err)
		}
	}

	if log := f.ReceivedFrames(); len(log) != 2 || bytes.Equal(log[0].Client, log[1].Client) {
		t.Errorf("two clients have the same id:\n%s", f.Describe())
	}
}

// holdFrames makes node n1 wait before it executes frames, until the returned function is called.
func holdFrames(f *fake.Cluster) (release func()) {
	gate := make(chan struct{})
	f.SetReaction("n1", func(req *pb.FrameRequest) fake.Reaction {
		<-gate
		return f.Execute(req)
	})
	return sync.OnceFunc(func() { close(gate) })
}

func TestCallsDuringAFrameShareTheNextFrame(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	release := holdFrames(f)
	defer release()

	calls := []*asyncCall{startCheck(t.Context(), c, requestForShard(1))}
	f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == 1 })

	for range largeFrame - 1 {
		calls = append(calls, startCheck(t.Context(), c, requestForShard(1)))
	}

	release()
	for _, s := range calls {
		if d, err := s.wait(t); err != nil || !d.Allowed {
			t.Fatalf("%+v, %v", d, err)
		}
	}

	if log := f.ReceivedFrames(); len(log) != 2 || len(log[1].Ops) != largeFrame-1 {
		t.Errorf("want the calls in the second frame:\n%s", f.Describe())
	}
}

// largeFrame is the number of operations at which a frame is sent without waiting for the previous frame's response.
const largeFrame = 32

// startLarge starts largeFrame calls.
func startLarge(t *testing.T, c *client.Client) []*asyncCall {
	t.Helper()
	calls := make([]*asyncCall, largeFrame)
	for i := range calls {
		calls[i] = startCheck(t.Context(), c, requestForShard(1))
	}
	return calls
}

func TestLargeFramesDoNotWaitForThePreviousFrame(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	f.SetReaction("n1", fake.Always(fake.NoResponse))

	first := startCheck(t.Context(), c, requestForShard(1))
	f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == 1 })

	sent := []*asyncCall{first}
	const maxFramesInFlight = 6
	for n := 2; n <= maxFramesInFlight; n++ {
		sent = append(sent, startLarge(t, c)...)
		f.Await("another frame", func() bool { return len(f.ReceivedFrames()) == n })
		if log := f.ReceivedFrames(); len(log[n-1].Ops) != largeFrame {
			t.Errorf("want %d calls in frame %d:\n%s", largeFrame, n, f.Describe())
		}
	}

	waits := startLarge(t, c) // the maximum number of frames is in flight
	_ = c.Close()

	for _, s := range sent {
		if _, err := s.wait(t); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatalf("calls that were sent: got %v, want ErrOutcomeUnknown", err)
		}
	}

	for _, s := range waits {
		if _, err := s.wait(t); !errors.Is(err, client.ErrClosed) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatalf("calls that were not sent: got %v, want ErrClosed", err)
		}
	}
}

// While one frame is in flight, no later frame can be acknowledged, so they all stay in the client window. Large frames must not fill
// the window, because then no other frame could be sent until the response arrives.
func TestLargeFramesUseOnlyHalfOfTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		c := connect(f, 0)

		f.SetReaction("n1", func(req *pb.FrameRequest) fake.Reaction {
			if req.Seq == 1 {
				return fake.NoResponse
			}
			return f.Execute(req)
		})

		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup

		check := func() error {
			_, err := c.Limits().Check(ctx, requestForShard(1))
			return err
		}

		running.Go(func() { _ = check() })
		time.Sleep(time.Millisecond)

		for range 2 * largeFrame {
			running.Go(func() {
				for check() == nil {
				}
			})
		}

		time.Sleep(100 * time.Millisecond)
		const half = 8 // half of the window
		if n := len(f.ReceivedFrames()); n != half {
			t.Errorf("%d frames were sent at once, want %d", n, half)
		}

		time.Sleep(5 * time.Second)
		if n := len(f.ReceivedFrames()); n <= half {
			t.Errorf("still %d frames after 5 seconds, want more", n)
		}

		stop()
		running.Wait()
	})
}

func TestAFrameHasAtMost512Operations(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	release := holdFrames(f)
	defer release()

	var calls []*asyncCall
	for range 1200 {
		calls = append(calls, startCheck(t.Context(), c, requestForShard(1)))
	}

	release()
	for _, s := range calls {
		if _, err := s.wait(t); err != nil {
			t.Fatal(err)
		}
	}

	for _, req := range f.ReceivedFrames() {
		if len(req.Ops) > 512 {
			t.Errorf("a frame of %d operations", len(req.Ops))
		}
	}
}

// A shard rejects a frame that is too large, and all operations in it would fail.
func TestLargeRequestsAreSplitIntoSeveralFrames(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	release := holdFrames(f)
	defer release()

	req := requestForShard(1)
	req.Resource = string(bytes.Repeat([]byte("r"), 10<<10))

	var calls []*asyncCall
	for range 100 {
		calls = append(calls, startCheck(t.Context(), c, req))
	}

	release()
	for _, s := range calls {
		if _, err := s.wait(t); err != nil {
			t.Fatal(err)
		}
	}

	for _, req := range f.ReceivedFrames() {
		if size := proto.Size(req.FrameRequest); size > 256<<10 {
			t.Errorf("a frame of %d bytes with %d operations", size, len(req.Ops))
		}
	}
}

func TestErrorCodesBecomeErrorsOfTheSDK(t *testing.T) {
	for code, want := range map[codes.Code]error{
		codes.InvalidArgument: client.ErrInvalid, codes.NotFound: client.ErrNotFound, codes.Aborted: client.ErrConflict,
		codes.ResourceExhausted: client.ErrExhausted, codes.Unavailable: client.ErrUnavailable,
		codes.DeadlineExceeded: client.ErrOutcomeUnknown, codes.Internal: nil,
	} {
		t.Run(code.String(), func(t *testing.T) {
			f := fake.New(t, "n1")
			f.SetReaction("n1", fake.Always(fake.Reaction{Responses: []*pb.FrameResponse{{Results: []*pb.OpResult{{Code: uint32(code), Message: "the reason"}}}}}))
			_, err := connect(f, 0).Limits().Check(t.Context(), requestForShard(1))
			if err == nil || (want != nil && !errors.Is(err, want)) || !bytes.Contains([]byte(err.Error()), []byte("the reason")) {
				t.Errorf("got %v, want %v", err, want)
			}

			if n := len(f.ReceivedFrames()); n != 1 {
				t.Errorf("an operation with a result was sent %d times", n)
			}
		})
	}
}

func TestInvalidResponsesFailTheCall(t *testing.T) {
	for name, response := range map[string]*pb.FrameResponse{
		"no results":   {},
		"too many":     {Results: []*pb.OpResult{fake.AllowedResult(t, 1), fake.AllowedResult(t, 2)}},
		"not a result": {Results: []*pb.OpResult{{Response: []byte{0xff}}}},
	} {
		t.Run(name, func(t *testing.T) {
			f := fake.New(t, "n1")
			f.SetReaction("n1", f.ReactFirst(fake.Always(fake.Reaction{Responses: []*pb.FrameResponse{response}})))

			c := connect(f, 0)
			if d, err := c.Limits().Check(t.Context(), requestForShard(1)); err == nil {
				t.Errorf("got %+v", d)
			}

			if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
				t.Errorf("the next call failed, too: %v", err)
			}
		})
	}
}

func TestResponsesMayArriveInAnyOrder(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	var one, two *pb.FrameResponse

	// The node responds to both frames after it has received the second one. It sends a response with an unknown id, then
	// the second response, then the first response twice.
	f.SetReaction("n1", f.ReactFirst(
		func(req *pb.FrameRequest) fake.Reaction {
			one = &pb.FrameResponse{Id: req.Id, Results: []*pb.OpResult{fake.AllowedResult(t, 11)}}
			return fake.NoResponse
		},
		func(req *pb.FrameRequest) fake.Reaction {
			two = &pb.FrameResponse{Id: req.Id}
			for range req.Ops {
				two.Results = append(two.Results, fake.AllowedResult(t, 22))
			}
			again := proto.Clone(one).(*pb.FrameResponse)
			return fake.Reaction{Responses: []*pb.FrameResponse{{Id: 1 << 40}, two, one, again}}
		},
	))

	first := startCheck(t.Context(), c, requestForShard(1))
	f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == 1 })
	rest := startLarge(t, c)
	if d, err := first.wait(t); err != nil || d.Remaining != 11 {
		t.Errorf("the first call got %+v, %v", d, err)
	}

	for _, s := range rest {
		if d, err := s.wait(t); err != nil || d.Remaining != 22 {
			t.Errorf("a call of the second frame got %+v, %v", d, err)
		}
	}

	if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Errorf("the next call failed: %v", err)
	}
}

// Without this load shedding, an overloaded client would send every operation just before its caller gives up, wasting the
// work.
func TestOperationsThatWouldMissTheirDeadlineAreNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		const took, callTimeout = 100 * time.Millisecond, 300 * time.Millisecond
		f.SetReaction("n1", func(req *pb.FrameRequest) fake.Reaction {
			time.Sleep(took)
			return f.Execute(req)
		})

		c := connect(f, 0)
		for range 30 { // so that the batcher knows how long a frame takes
			if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
				t.Fatal(err)
			}
		}

		release := holdFrames(f)
		first := startCheck(t.Context(), c, requestForShard(1))
		f.Await("a frame under way", func() bool { return len(f.ReceivedFrames()) == 31 })

		short, cancel := context.WithTimeout(t.Context(), callTimeout)
		defer cancel()

		long, cancelLong := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancelLong()

		impatient := startCheck(short, c, requestForShard(1))
		patient := startCheck(long, c, requestForShard(1))
		time.Sleep(callTimeout - took) // now impatient has less time left than two frames take

		release()
		if _, err := impatient.wait(t); !errors.Is(err, client.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("call without enough time: got %v, want ErrUnavailable", err)
		}

		for _, s := range []*asyncCall{first, patient} {
			if _, err := s.wait(t); err != nil {
				t.Errorf("call with enough time: %v", err)
			}
		}

		if n := f.ExecutedCount(); n != 32 {
			t.Errorf("%d operations were executed, want 32", n)
		}
	})
}

package conn_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestAFrameIsExecutedOnceIfItsResponseIsLost(t *testing.T) {
	f := fake.New(t, "n1")
	executeAndCut := func(req *pb.FrameRequest) fake.Reaction {
		f.Execute(req)
		return fake.CloseStream
	}

	f.SetReaction("n1", f.ReactFirst(executeAndCut, executeAndCut))
	c := connect(f, 0)
	d, err := c.Limits().Check(t.Context(), requestForShard(1))
	if err != nil || !d.Allowed || d.Remaining != 1 {
		t.Fatalf("got %+v, %v, want the result of the first attempt", d, err)
	}
	if f.ExecutedCount() != 1 {
		t.Errorf("executed %d times, want once", f.ExecutedCount())
	}

	log := f.ReceivedFrames()
	if len(log) != 3 {
		t.Fatalf("want three attempts:\n%s", f.Describe())
	}

	for _, req := range log[1:] {
		if err := sameFrame(log[0], req); err != nil {
			t.Error(err)
		}
	}

	// The next frame has a new sequence number.
	if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Fatal(err)
	}
	if req := f.ReceivedFrames()[3]; req.Seq != 2 || req.AckUpTo != 1 {
		t.Errorf("the next frame has number %d and acknowledges %d", req.Seq, req.AckUpTo)
	}
}

func TestEveryCallerOfARetriedFrameGetsItsOwnResult(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	release := holdFrames(f)
	defer release()

	var calls []*asyncCall
	for range 50 {
		calls = append(calls, startCheck(t.Context(), c, requestForShard(1)))
	}

	f.Await("a frame", func() bool { return len(f.ReceivedFrames()) > 0 })
	f.SetReaction("n1", f.ReactFirst(func(req *pb.FrameRequest) fake.Reaction {
		f.Execute(req)
		return fake.CloseStream
	}))

	release()
	got := make(map[uint32]bool)
	for _, s := range calls {
		d, err := s.wait(t)
		if err != nil || got[d.Remaining] {
			t.Fatalf("got %+v, %v, want a result that no other call got", d, err)
		}
		got[d.Remaining] = true
	}

	if f.ExecutedCount() != 50 {
		t.Errorf("%d operations were executed, want 50", f.ExecutedCount())
	}
}

// The first node sets the deadline. With a later deadline in a retry, the shard could forget the frame before the
// client stops retrying.
func TestRetriesKeepTheDeadlineFromTheFirstNode(t *testing.T) {
	f := fake.New(t, "n1")
	f.SetReaction("n1", f.ReactFirst(func(*pb.FrameRequest) fake.Reaction {
		resp := fake.Rejection(pb.FrameError_REASON_UNKNOWN_OUTCOME, "")
		resp.Responses[0].DeadlineMs = 123_456
		return resp
	}, fake.Always(fake.CloseStream)))

	if _, err := connect(f, 4*time.Second).Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Fatal(err)
	}

	log := f.ReceivedFrames()
	if len(log) != 3 || log[0].DeadlineMs != 0 || log[1].DeadlineMs != 123_456 || log[2].DeadlineMs != 123_456 {
		t.Errorf("deadlines of %d attempts: %v", len(log), log)
	}
	if log[0].TimeoutMs != 4000 {
		t.Errorf("got a timeout of %d ms, want 4000", log[0].TimeoutMs)
	}
}

func TestTemporaryErrorsAreRetriedWithTheSameNumber(t *testing.T) {
	for _, reason := range []pb.FrameError_Reason{
		pb.FrameError_REASON_NOT_LEADER, pb.FrameError_REASON_OVERLOADED, pb.FrameError_REASON_UNKNOWN_OUTCOME,
		pb.FrameError_REASON_WINDOW_FULL, pb.FrameError_REASON_UNAVAILABLE,
	} {
		t.Run(reason.String(), func(t *testing.T) {
			f := fake.New(t, "n1")
			f.SetReaction("n1", f.ReactFirst(fake.Reject(reason, ""), fake.Reject(reason, "")))
			d, err := connect(f, 0).Limits().Check(t.Context(), requestForShard(1))
			if err != nil || d.Remaining != 1 {
				t.Fatalf("%+v, %v", d, err)
			}

			log := f.ReceivedFrames()
			if len(log) != 3 {
				t.Fatalf("want three attempts:\n%s", f.Describe())
			}

			for _, req := range log[1:] {
				if err := sameFrame(log[0], req); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

func TestPermanentErrorsAreNotRetried(t *testing.T) {
	for reason, want := range map[pb.FrameError_Reason]error{
		pb.FrameError_REASON_INVALID: client.ErrInvalid,
		pb.FrameError_REASON_EXPIRED: client.ErrUnavailable,    // not executed, and never will be
		pb.FrameError_REASON_STALE:   client.ErrOutcomeUnknown, // perhaps executed, but the result is gone
	} {
		t.Run(reason.String(), func(t *testing.T) {
			f := fake.New(t, "n1")
			f.SetReaction("n1", fake.Reject(reason, ""))
			_, err := connect(f, 0).Limits().Check(t.Context(), requestForShard(1))
			if !errors.Is(err, want) {
				t.Errorf("got %v, want %v", err, want)
			}

			if n := len(f.ReceivedFrames()); n != 1 {
				t.Errorf("sent %d times, want once", n)
			}
		})
	}
}

func TestOverloadEndsInErrUnavailableAfterTheTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", fake.Reject(pb.FrameError_REASON_OVERLOADED, ""))
		began := time.Now()
		_, err := connect(f, 300*time.Millisecond).Limits().Check(t.Context(), requestForShard(1))
		if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("got %v", err)
		}

		if took := time.Since(began); took < 300*time.Millisecond {
			t.Errorf("gave up after %v", took)
		}
		if n := len(f.ReceivedFrames()); n < 2 || n > 100 {
			t.Errorf("%d attempts in 300 ms, want 2 to 100", n)
		}
	})
}

func TestLeaderHintsAreUsedForLaterFrames(t *testing.T) {
	f := fake.New(t, "n1", "n2")
	f.SetReaction("n1", fake.Reject(pb.FrameError_REASON_NOT_LEADER, "n2"))

	c := connect(f, 0)
	for range 3 {
		if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
			t.Fatal(err)
		}
	}

	log := f.ReceivedFrames()
	if len(log) != 4 || log[0].Node != "n1" || log[1].Node != "n2" || log[2].Node != "n2" || log[3].Node != "n2" {
		t.Fatalf("want one frame to n1 and then all to n2:\n%s", f.Describe())
	}

	if err := sameFrame(log[0], log[1]); err != nil {
		t.Error(err)
	}

	// The hint is only for shard 1.
	if _, err := c.Limits().Check(t.Context(), requestForShard(2)); err != nil {
		t.Fatal(err)
	}
	if req := f.ReceivedFrames()[4]; req.Node != "n1" || req.Shard != 2 {
		t.Errorf("the first frame for shard %d went to %s", req.Shard, req.Node)
	}
}

func TestLeaderHintToNodeMissingFromClusterMapIsFollowed(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	f.Add("n2")

	f.SetReaction("n1", fake.Reject(pb.FrameError_REASON_NOT_LEADER, "n2"))
	if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Fatal(err)
	}

	if log := f.ReceivedFrames(); len(log) != 2 || log[1].Node != "n2" {
		t.Errorf("frames:\n%s", f.Describe())
	}
}

func TestNotLeaderWithoutAHintRefreshesTheMap(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Fatal(err)
	}

	f.Add("n2") // joins after the client has connected
	f.SetLeader(1, "n2")
	f.SetReaction("n1", fake.Reject(pb.FrameError_REASON_NOT_LEADER, ""))

	for range 2 {
		if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
			t.Fatal(err)
		}
	}

	log := f.ReceivedFrames()
	if len(log) != 4 || log[1].Node != "n1" || log[2].Node != "n2" || log[3].Node != "n2" {
		t.Fatalf("want one frame to n1 after the change and then all to n2:\n%s", f.Describe())
	}

	if err := sameFrame(log[1], log[2]); err != nil {
		t.Error(err)
	}
}

func TestCallsWaitForALeader(t *testing.T) {
	f := fake.New(t, "n1")
	f.SetLeader(1, "")
	c := connect(f, 0)
	s := startCheck(t.Context(), c, requestForShard(1))

	f.Await("the client looks for a leader", func() bool { return f.MapRequests() >= 3 })
	if n := len(f.ReceivedFrames()); n != 0 {
		t.Errorf("%d frames were sent without a leader", n)
	}

	f.SetLeader(1, "n1")
	if _, err := s.wait(t); err != nil {
		t.Fatal(err)
	}
}

func TestAFrameIsExecutedOnceIfTheLeaderDies(t *testing.T) {
	f := fake.New(t, "n1", "n2")
	c := connect(f, 0)

	f.SetReaction("n1", func(req *pb.FrameRequest) fake.Reaction {
		f.Execute(req) // replicated before the node dies, so the new leader has the result
		f.SetLeader(1, "n2")
		return fake.Crash
	})

	d, err := c.Limits().Check(t.Context(), requestForShard(1))
	if err != nil || d.Remaining != 1 || f.ExecutedCount() != 1 {
		t.Fatalf("%+v, %v, %d executed commands", d, err, f.ExecutedCount())
	}

	log := f.ReceivedFrames()
	if len(log) != 2 || log[1].Node != "n2" {
		t.Fatalf("frames:\n%s", f.Describe())
	}

	if err := sameFrame(log[0], log[1]); err != nil {
		t.Error(err)
	}
}

func TestACommandSentToADyingNodeHasAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", fake.Always(fake.Crash))
		c := connect(f, 500*time.Millisecond)
		_, err := start(func() (limits.Decision, error) { return c.Limits().Check(t.Context(), requestForShard(1)) }).wait(t)
		if !errors.Is(err, client.ErrOutcomeUnknown) || errors.Is(err, client.ErrUnavailable) {
			t.Errorf("got %v", err)
		}

		if n := len(f.ReceivedFrames()); n != 1 {
			t.Errorf("%d frames", n)
		}
	})
}

func TestACommandThatWasNeverSentIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		c := connect(f, 500*time.Millisecond)
		f.Nodes["n1"].Stop()
		synctest.Wait() // the client must have noticed: a frame written to a closing connection might arrive

		_, err := c.Limits().Check(t.Context(), requestForShard(1))
		if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("got %v", err)
		}

		if n := len(f.ReceivedFrames()); n != 0 {
			t.Errorf("%d frames", n)
		}
	})
}

// A query has no effect, so callers do not need to know whether it was executed.
func TestQueriesNeverHaveAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", fake.Always(fake.Crash))
		c := connect(f, 500*time.Millisecond)
		_, err := start(func() (limits.Decision, error) { return c.Limits().Peek(t.Context(), requestForShard(1)) }).wait(t)
		if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("got %v", err)
		}
	})
}

// manualContext is a context that ends when the test closes done. Its error is then err.
type manualContext struct {
	context.Context
	done chan struct{}
	err  error
}

// Done implements context.Context.
func (e *manualContext) Done() <-chan struct{} { return e.done }

// Err implements context.Context.
func (e *manualContext) Err() error {
	select {
	case <-e.done:
		return e.err
	default:
		return nil
	}
}

func TestCallsEndWithTheirContext(t *testing.T) {
	for name, ended := range map[string]error{"cancelled": context.Canceled, "deadline": context.DeadlineExceeded} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1")
				f.SetReaction("n1", fake.Always(fake.NoResponse))
				c := connect(f, 0)

				// The first command is sent and may be executed. The second one waits in the queue. The query is sent too, but has no
				// side effects, so its outcome is never unknown.
				ctx := &manualContext{Context: t.Context(), done: make(chan struct{}), err: ended}
				first := startCheck(ctx, c, requestForShard(1))
				f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == 1 })

				second := startCheck(ctx, c, requestForShard(1))
				query := start(func() (limits.Decision, error) { return c.Limits().Peek(ctx, requestForShard(1)) })
				f.Await("the query", func() bool { return len(f.ReceivedFrames()) == 2 })
				close(ctx.done)

				began := time.Now()
				for i, s := range []*asyncCall{first, second, query} {
					_, err := s.wait(t)
					want := client.ErrOutcomeUnknown
					notWant := client.ErrUnavailable
					if i >= 1 {
						want, notWant = notWant, want
					}
					if !errors.Is(err, ended) || !errors.Is(err, want) || errors.Is(err, notWant) {
						t.Errorf("call %d: got %v, want %v", i, err, want)
					}
				}

				if took := time.Since(began); took > 3*time.Second { // the client's own timeout is 10 seconds
					t.Errorf("the calls returned after %v", took)
				}
			})
		})
	}
}

func TestCanceledCallsInTheQueueAreNotSent(t *testing.T) {
	f := fake.New(t, "n1")
	c := connect(f, 0)
	release := holdFrames(f)
	defer release()

	calls := []*asyncCall{startCheck(t.Context(), c, requestForShard(1))}
	f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == 1 })
	ctx, cancel := context.WithCancel(t.Context())
	canceled := startCheck(ctx, c, limits.Request{Client: requestForShard(1).Client, Resource: "left"})
	calls = append(calls, startCheck(t.Context(), c, requestForShard(1)))

	cancel()
	if _, err := canceled.wait(t); !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("canceled call: got %v, want ErrUnavailable", err)
	}

	release()
	for _, s := range calls {
		if _, err := s.wait(t); err != nil {
			t.Fatal(err)
		}
	}

	if f.ExecutedCount() != 2 {
		t.Errorf("%d operations were executed, want 2:\n%s", f.ExecutedCount(), f.Describe())
	}
}

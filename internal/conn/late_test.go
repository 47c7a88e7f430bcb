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

func TestCallsToASilentNodeEndAfterTheTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", fake.Always(fake.NoResponse))

		c := connect(f, 300*time.Millisecond)
		for name, tt := range map[string]struct {
			do   func(context.Context, limits.Request) (limits.Decision, error)
			want error
		}{
			"command": {c.Limits().Check, client.ErrOutcomeUnknown},
			"query":   {c.Limits().Peek, client.ErrUnavailable},
		} {
			_, err := start(func() (limits.Decision, error) { return tt.do(context.Background(), requestForShard(1)) }).wait(t)
			if !errors.Is(err, tt.want) {
				t.Errorf("%s: %v, want %v", name, err, tt.want)
			}
		}

		// The next frame acknowledges the first one, because no caller is waiting for the first one any more.
		f.SetReaction("n1", f.Execute)
		if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
			t.Fatal(err)
		}

		if log := f.ReceivedFrames(); log[len(log)-1].Seq != 2 || log[len(log)-1].AckUpTo != 1 {
			t.Errorf("frames:\n%s", f.Describe())
		}
	})
}

// An operation can wait for another shard for seconds. It must not delay later calls.
func TestALateResponseDoesNotBlockLaterCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", f.ReactFirst(fake.Always(fake.NoResponse)))
		c := connect(f, 0)
		late := startCheck(t.Context(), c, requestForShard(1))
		f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == 1 })

		began := time.Now()
		for range 3 {
			if _, err := startCheck(t.Context(), c, requestForShard(1)).wait(t); err != nil {
				t.Fatal(err)
			}
		}

		if took := time.Since(began); took > 8*time.Second {
			t.Errorf("three calls took %v", took)
		}

		select {
		case <-late.done:
			t.Errorf("the first call has a response: %v", late.err)
		default:
		}
	})
}

func TestRetriesRespectRetryAfter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", f.ReactFirst(func(*pb.FrameRequest) fake.Reaction {
			resp := fake.Rejection(pb.FrameError_REASON_OVERLOADED, "")
			resp.Responses[0].Error.RetryAfterMs = 400
			return resp
		}))

		began := time.Now()
		if _, err := connect(f, 0).Limits().Check(t.Context(), requestForShard(1)); err != nil {
			t.Fatal(err)
		}

		if took := time.Since(began); took < 400*time.Millisecond {
			t.Errorf("retried after %v, want at least 400ms", took)
		}
	})
}

// After the last caller's deadline, the shard need not execute a frame, and the client does not retry it.
func TestFrameUsesLatestCallerDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		const timeout = 10 * time.Second
		c := connect(f, timeout)
		for _, tt := range []struct {
			name        string
			callTimeout time.Duration
			want        time.Duration // the frame's timeout
		}{{"no deadline", 0, timeout}, {"a deadline of a second", time.Second, time.Second}, {"a deadline after the timeout", time.Minute, timeout}} {
			ctx := t.Context()
			if tt.callTimeout > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, tt.callTimeout)
				defer cancel()
			}

			if _, err := c.Limits().Check(ctx, requestForShard(1)); err != nil {
				t.Fatal(err)
			}

			log := f.ReceivedFrames()
			if got := time.Duration(log[len(log)-1].TimeoutMs) * time.Millisecond; got > tt.want || got < tt.want*3/4 {
				t.Errorf("%s: the frame has a timeout of %v, want %v", tt.name, got, tt.want)
			}
		}

		f.SetReaction("n1", fake.Always(fake.Rejection(pb.FrameError_REASON_OVERLOADED, "")))
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()

		if _, err := c.Limits().Check(ctx, requestForShard(1)); !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}

		time.Sleep(time.Second) // the last attempt may still arrive
		sent := len(f.ReceivedFrames())
		time.Sleep(time.Second) // the pause between retries is at most 250 ms
		if n := len(f.ReceivedFrames()); n != sent {
			t.Errorf("%d retries after the caller's deadline", n-sent)
		}
	})
}

// The connection to a node stays open when the node is suspended, hangs or disappears. The client must look for a new leader without
// waiting for the connection to break.
func TestFramesGoToTheNewLeaderIfTheOldOneIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, query := range []bool{false, true} {
			f := fake.New(t, "n1", "n2")
			f.SetReaction("n1", fake.Always(fake.NoResponse))
			c := connect(f, 0)
			begin := time.Now()

			call := start(func() (limits.Decision, error) {
				if query {
					return c.Limits().Peek(t.Context(), requestForShard(1))
				}
				return c.Limits().Check(t.Context(), requestForShard(1))
			})

			f.Await("a frame at the old leader", func() bool { return len(f.ReceivedFrames()) == 1 })
			asked := f.MapRequests()
			f.Await("a request for the cluster map", func() bool { return f.MapRequests() > asked })
			if n := len(f.ReceivedFrames()); n != 1 {
				t.Errorf("without a new leader, the frame was sent %d times, want once", n)
			}

			f.SetLeader(1, "n2")
			f.SetLeader(2, "n2")
			if _, err := call.wait(t); err != nil {
				t.Fatal(err)
			}

			log := f.ReceivedFrames()
			if len(log) != 2 || log[1].Node != "n2" || sameFrame(log[0], log[1]) != nil {
				t.Errorf("want the same frame at the new leader:\n%s", f.Describe())
			}

			if took := time.Since(begin); took > 5*time.Second {
				t.Errorf("it took %v", took)
			}
		}
	})
}

// These callers give up before the client looks for a new leader. The client must still find it, so that later calls succeed.
func TestCallersWithShortDeadlinesReachTheNewLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2")
		f.SetReaction("n1", fake.Always(fake.NoResponse))

		c := connect(f, 0)
		try := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			_, err := c.Limits().Check(ctx, requestForShard(1))
			return err
		}
		if err := try(); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatalf("silent leader: got %v, want ErrOutcomeUnknown", err)
		}

		f.SetLeader(1, "n2")
		f.SetLeader(2, "n2")

		for begin := time.Now(); try() != nil; {
			if time.Since(begin) > 5*time.Second {
				t.Fatal("no call reached the new leader within 5s")
			}
		}
	})
}

// The time that a frame needs to find the leader must not be included in the average frame latency. Otherwise the batcher
// would drop later operations.
func TestAnElectionDoesNotCauseLaterCallsToBeDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		c := connect(f, 0)

		begin := time.Now()
		f.SetReaction("n1", func(req *pb.FrameRequest) fake.Reaction {
			if time.Since(begin) < 3*time.Second {
				return fake.Rejection(pb.FrameError_REASON_NOT_LEADER, "")
			}
			return f.Execute(req)
		})

		if _, err := startCheck(t.Context(), c, requestForShard(1)).wait(t); err != nil {
			t.Fatal(err)
		}

		f.SetReaction("n1", f.ReactFirst(func(req *pb.FrameRequest) fake.Reaction {
			time.Sleep(400 * time.Millisecond)
			return f.Execute(req)
		}))

		before := len(f.ReceivedFrames())
		one := startCheck(t.Context(), c, requestForShard(1))
		f.Await("the slow frame", func() bool { return len(f.ReceivedFrames()) > before })

		ctx, cancel := context.WithTimeout(t.Context(), 700*time.Millisecond)
		defer cancel()

		if _, err := startCheck(ctx, c, requestForShard(1)).wait(t); err != nil { // sent after 250 ms, because the previous response is late
			t.Errorf("call with 0.45 s left: %v", err)
		}
		if _, err := one.wait(t); err != nil {
			t.Error(err)
		}
	})
}

func TestALateResponseOfTheOldLeaderIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2")
		late := make(chan struct{})
		f.SetReaction("n1", func(*pb.FrameRequest) fake.Reaction {
			<-late
			return fake.Rejection(pb.FrameError_REASON_INVALID, "")
		})

		f.SetReaction("n2", func(req *pb.FrameRequest) fake.Reaction {
			close(late)
			time.Sleep(50 * time.Millisecond) // so that the response of n1 arrives first
			return f.Execute(req)
		})

		c := connect(f, 0)
		call := startCheck(t.Context(), c, requestForShard(1))
		f.Await("a frame at the old leader", func() bool { return len(f.ReceivedFrames()) == 1 })
		f.SetLeader(1, "n2")

		f.SetLeader(2, "n2")
		if d, err := call.wait(t); err != nil || !d.Allowed {
			t.Errorf("%+v, %v", d, err)
		}
	})
}

func TestCallsEndAfterTheTimeoutWithoutANewLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		f.SetReaction("n1", fake.Always(fake.NoResponse))
		begin := time.Now()
		_, err := connect(f, time.Second).Limits().Check(t.Context(), requestForShard(1))
		if !errors.Is(err, client.ErrOutcomeUnknown) || time.Since(begin) > 4*time.Second {
			t.Errorf("%v after %v", err, time.Since(begin))
		}
	})
}

package conn_test

import (
	"context"
	"errors"
	"net"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestDialNeedsAnAddress(t *testing.T) {
	if _, err := client.Dial(t.Context(), client.Config{}); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("got %v", err)
	}
}

func TestResponsesMayExceed4MiB(t *testing.T) {
	f := fake.New(t, "n1")
	f.SetReaction("n1", func(*corepb.FrameRequest) fake.Reaction {
		b, err := proto.Marshal(&limitspb.CheckResponse{Allowed: true, PolicyApplied: strings.Repeat("x", 5<<20)})
		if err != nil {
			t.Error(err)
		}
		return fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{{Response: b}}}}}
	})

	if _, err := connect(f, 5*time.Second).Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Error(err)
	}
}

func TestDialTriesAllAddressesAndDiscoversOtherNodes(t *testing.T) {
	f := fake.New(t, "n1", "n2")
	f.SetLeader(1, "n1")
	c, err := client.Dial(t.Context(), client.Config{Addrs: []string{"nowhere", "n2"}, Dial: f.Dial})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Limits().Check(t.Context(), requestForShard(1)); err != nil {
		t.Fatal(err)
	}
	if log := f.ReceivedFrames(); len(log) != 1 || log[0].Node != "n1" {
		t.Errorf("the frame did not go to the leader n1, which is only in the cluster map:\n%s", f.Describe())
	}
}

func TestDialWaitsForANodeThatIsStarting(t *testing.T) {
	f := fake.New(t, "n1")
	f.Nodes["n1"].NoMap = true

	done := make(chan error, 1)
	go func() {
		c, err := client.Dial(t.Context(), client.Config{Addrs: []string{"n1"}, Dial: f.Dial})
		if err == nil {
			_ = c.Close()
		}
		done <- err
	}()

	f.Await("a second request for the cluster map", func() bool { return f.MapRequests() >= 2 })
	select {
	case err := <-done:
		t.Fatalf("Dial did not wait: %v", err)
	default:
	}

	f.Mu.Lock()
	f.Nodes["n1"].NoMap = false
	f.Mu.Unlock()

	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestDialEndsWithItsContextAndLeaksNoGoroutines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		assertNoLeak := goroutineLeakCheck(t)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()

		_, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:1"}, Dial: func(context.Context, string) (net.Conn, error) {
			return nil, errors.New("no route")
		}})
		if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "127.0.0.1:1") {
			t.Errorf("got %v, want an ErrUnavailable with the address", err)
		}

		assertNoLeak()
	})
}

// The error must help users who have not started a cluster.
func TestDialErrorListsAddressesAndReasons(t *testing.T) {
	hangingDial := func(ctx context.Context, _ string) (net.Conn, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	refused := func(context.Context, string) (net.Conn, error) { return nil, errors.New("connection refused") }
	within := func(d time.Duration) func(*testing.T) context.Context {
		return func(t *testing.T) context.Context {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			t.Cleanup(cancel)
			return ctx
		}
	}

	for name, tt := range map[string]struct {
		dial  func(context.Context, string) (net.Conn, error)
		limit time.Duration
		ctx   func(*testing.T) context.Context
		want  time.Duration
	}{
		"default":                          {refused, 0, (*testing.T).Context, 10 * time.Second},
		"no response":                      {hangingDial, 0, (*testing.T).Context, 10 * time.Second},
		"DialTimeout":                      {refused, 3 * time.Second, (*testing.T).Context, 3 * time.Second},
		"DialTimeout, context ends before": {refused, 3 * time.Second, within(time.Second), time.Second},
		"context":                          {refused, 0, within(time.Minute), time.Minute},
		"DialTimeout, context ends later":  {refused, 3 * time.Second, within(time.Minute), 3 * time.Second},
		"context, no DialTimeout":          {refused, -1, within(2 * time.Minute), 2 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				begun := time.Now()
				_, err := client.Dial(tt.ctx(t), client.Config{Addrs: []string{"192.0.2.1:7400", "192.0.2.2:7400"}, DialTimeout: tt.limit, Dial: tt.dial})
				if took := time.Since(begun); took != tt.want {
					t.Errorf("gave up after %v, want %v", took, tt.want)
				}
				if !errors.Is(err, client.ErrUnavailable) {
					t.Fatalf("got %v", err)
				}

				for _, part := range []string{"192.0.2.1:7400", "192.0.2.2:7400", tt.want.String(), "holdfast dev"} {
					if !strings.Contains(err.Error(), part) {
						t.Errorf("error %q does not contain %q", err, part)
					}
				}

				if name != "no response" && !strings.Contains(err.Error(), "connection refused") {
					t.Errorf("error %q does not contain the reason", err)
				}
			})
		})
	}
}

// goroutineLeakCheck counts the goroutines of the SDK and its connections. The returned function waits until the count is back at
// or below that baseline, and fails the test after a minute.
func goroutineLeakCheck(t *testing.T) (assertNoLeak func()) {
	t.Helper()
	count := func() (n int, all string) {
		buf := make([]byte, 1<<20)
		for {
			used := runtime.Stack(buf, true)
			if used < len(buf) {
				all = string(buf[:used])
				break
			}
			buf = make([]byte, 2*len(buf))
		}

		var ours []string
		for _, stack := range strings.Split(all, "\n\n") {
			if strings.Contains(stack, "holdfast/client.") || strings.Contains(stack, "http2Client") || strings.Contains(stack, "grpc.(*ClientConn)") {
				ours = append(ours, stack)
			}
		}
		return len(ours), strings.Join(ours, "\n\n")
	}

	before, _ := count()
	return func() {
		t.Helper()
		for end := time.Now().Add(time.Minute); ; time.Sleep(5 * time.Millisecond) {
			n, stacks := count()
			if n <= before {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("%d goroutines before, %d after:\n%s", before, n, stacks)
			}
		}
	}
}

func TestCloseEndsAllGoroutinesAndFailsPendingCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2")
		f.SetLeader(2, "n2")
		assertNoLeak := goroutineLeakCheck(t)

		c := connect(f, 0)
		for shard := uint32(1); shard <= 2; shard++ {
			if _, err := c.Limits().Check(t.Context(), requestForShard(shard)); err != nil {
				t.Fatal(err)
			}
			if _, err := c.Limits().Peek(t.Context(), requestForShard(shard)); err != nil {
				t.Fatal(err)
			}
		}

		f.SetReaction("n1", fake.Always(fake.NoResponse))
		f.SetReaction("n2", fake.Always(fake.CloseStream)) // the frame for n2 spends most of its time in retry backoff
		base := len(f.ReceivedFrames())
		first := startCheck(t.Context(), c, requestForShard(1))
		f.Await("the first frame", func() bool { return len(f.ReceivedFrames()) == base+1 })

		retried := startCheck(t.Context(), c, requestForShard(2))
		f.Await("a retry", func() bool { return len(f.ReceivedFrames()) >= base+3 })
		waits := startCheck(t.Context(), c, requestForShard(1)) // not sent, because the first frame is in flight

		began := time.Now()
		if err := c.Close(); err != nil {
			t.Errorf("close: %v", err)
		}

		for i, s := range []*asyncCall{first, retried} {
			if _, err := s.wait(t); !errors.Is(err, client.ErrOutcomeUnknown) {
				t.Errorf("call %d was sent: got %v, want ErrOutcomeUnknown", i, err)
			}
		}

		if _, err := waits.wait(t); !errors.Is(err, client.ErrClosed) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("the call was not sent: got %v, want ErrClosed", err)
		}
		if took := time.Since(began); took > 3*time.Second {
			t.Errorf("Close took %v", took)
		}

		assertNoLeak()
	})
}

func TestCloseStopsLeaderDiscovery(t *testing.T) {
	f := fake.New(t, "n1")
	f.SetLeader(1, "")
	assertNoLeak := goroutineLeakCheck(t)
	c := connect(f, 0)
	s := startCheck(t.Context(), c, requestForShard(1))

	f.Await("the client looks for a leader", func() bool { return f.MapRequests() >= 2 })
	if err := c.Close(); err != nil {
		t.Errorf("close: %v", err)
	}

	if _, err := s.wait(t); !errors.Is(err, client.ErrClosed) {
		t.Errorf("got %v", err)
	}

	assertNoLeak()
}

func TestCallsAfterCloseFail(t *testing.T) {
	f := fake.New(t, "n1")
	reserved, err := proto.Marshal(&limitspb.ReserveResponse{Check: &limitspb.CheckResponse{Allowed: true}, ReservationId: "r"})
	if err != nil {
		t.Fatal(err)
	}

	f.SetReaction("n1", fake.Always(fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{{Response: reserved}}}}}))
	c := connect(f, 0)
	r, err := c.Limits().Reserve(t.Context(), requestForShard(1), nil)
	if err != nil {
		t.Fatal(err)
	}

	for range 2 { // closing twice is no error
		if err := c.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	}

	base := len(f.ReceivedFrames())
	l := c.Limits()
	req := requestForShard(1)
	for name, do := range map[string]func() error{
		"check":   func() error { _, err := l.Check(t.Context(), req); return err },
		"peek":    func() error { _, err := l.Peek(t.Context(), req); return err },
		"async":   func() error { _, err := l.Async(t.Context(), req); return err },
		"status":  func() error { _, err := l.GetStatus(t.Context(), req); return err },
		"reset":   func() error { _, err := l.Reset(t.Context(), req); return err },
		"reserve": func() error { _, err := l.Reserve(t.Context(), req, nil); return err },
		"commit":  func() error { return r.Commit(t.Context(), 1) },
		"refund":  func() error { return r.Refund(t.Context()) },
		"release": func() error { return l.Release(t.Context(), req, "token") },
		"conn": func() error {
			_, err := limitspb.NewPoliciesClient(c.Conn()).CreatePolicy(t.Context(), &limitspb.CreatePolicyRequest{})
			return err
		},
		"stream": func() error {
			_, err := corepb.NewDataClient(c.Conn()).Frames(t.Context())
			return err
		},
	} {
		if err := do(); !errors.Is(err, client.ErrClosed) {
			t.Errorf("%s: %v", name, err)
		}
	}

	if n := len(f.ReceivedFrames()); n != base {
		t.Errorf("%d frames were sent after Close", n-base)
	}
}

func TestARequestThatCannotBeEncodedIsInvalid(t *testing.T) {
	c := connect(fake.New(t, "n1"), 0)
	if _, err := c.Queues().GetSchedule(t.Context(), "\xff"); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestUnaryCallsTryTheNextNodeIfOneIsUnreachable(t *testing.T) {
	f := fake.New(t, "n1", "n2")
	c := connect(f, 0)

	var served atomic.Int32
	f.Nodes["n2"].Create = func(req *limitspb.CreatePolicyRequest) (*limitspb.Policy, error) {
		served.Add(1)
		return &limitspb.Policy{Name: req.Name}, nil
	}

	// A call that was sent just before the client noticed the broken connection has an unknown outcome, so repeat the call until its
	// outcome is known.
	call := func() (err error) {
		eventually(t, "the client notices the broken connection", func() bool {
			_, err = limitspb.NewPoliciesClient(c.Conn()).CreatePolicy(t.Context(), &limitspb.CreatePolicyRequest{Name: "api"})
			return !errors.Is(err, client.ErrOutcomeUnknown)
		})
		return err
	}

	f.Nodes["n1"].Stop()
	if err := call(); err != nil || served.Load() != 1 {
		t.Errorf("got %v, served %d times, want once", err, served.Load())
	}

	f.Nodes["n2"].Stop()
	if err := call(); status.Code(err) != codes.Unavailable {
		t.Errorf("without any node: got %v, want Unavailable", err)
	}
}

func TestUnaryCallsReturnTheErrorOfTheNode(t *testing.T) {
	f := fake.New(t, "n1", "n2")
	f.Nodes["n1"].Create = func(*limitspb.CreatePolicyRequest) (*limitspb.Policy, error) {
		return nil, status.Error(codes.Aborted, "the name is taken")
	}

	f.Nodes["n2"].Create = func(*limitspb.CreatePolicyRequest) (*limitspb.Policy, error) {
		t.Error("the call was sent to a second node")
		return &limitspb.Policy{}, nil
	}

	_, err := limitspb.NewPoliciesClient(connect(f, 0).Conn()).CreatePolicy(t.Context(), &limitspb.CreatePolicyRequest{})
	if status.Code(err) != codes.Aborted || status.Convert(err).Message() != "the name is taken" {
		t.Errorf("got %v", err)
	}
}

// A node that dies during a call may have executed it. Another node could execute it a second time.
func TestUnaryCallsAreSentOnlyOnce(t *testing.T) {
	f := fake.New(t, "n1", "n2")
	c := connect(f, 0)

	f.Nodes["n1"].Create = func(*limitspb.CreatePolicyRequest) (*limitspb.Policy, error) {
		go f.Nodes["n1"].Stop() // Stop waits for this handler
		<-t.Context().Done()
		return nil, nil
	}

	f.Nodes["n2"].Create = func(*limitspb.CreatePolicyRequest) (*limitspb.Policy, error) {
		t.Error("the call was sent to a second node")
		return &limitspb.Policy{}, nil
	}

	_, err := limitspb.NewPoliciesClient(c.Conn()).CreatePolicy(t.Context(), &limitspb.CreatePolicyRequest{})
	if !errors.Is(err, client.ErrOutcomeUnknown) || status.Code(err) != codes.Unavailable {
		t.Errorf("got %v", err)
	}
}

// eventually waits for a condition.
func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting for: %s", what)
		}
	}
}

// connect returns a client that is closed at the end of the test. If addrs is empty, the first node is its only seed address.
func connect(f *fake.Cluster, timeout time.Duration, addrs ...string) *client.Client {
	f.T.Helper()
	c, err := client.Dial(f.T.Context(), client.Config{Addrs: f.Seeds(addrs...), Timeout: timeout, Dial: f.Dial})
	if err != nil {
		f.T.Fatal(err)
	}
	f.T.Cleanup(func() { _ = c.Close() })
	return c
}

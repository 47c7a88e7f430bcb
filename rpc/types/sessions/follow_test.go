package sessions

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// watcher is the client's end of a Follow stream.
type watcher struct {
	grpc.ServerStream
	ctx       context.Context
	pings     chan *pb.FollowRequest
	responses chan *pb.FollowResponse // unbuffered, so that Send blocks until it is read
	done      chan error              // result of Follow
}

// follow opens a Follow stream on a shard.
func (c *testCluster) follow(ctx context.Context, shard uint32) *watcher {
	w := &watcher{ctx: ctx, pings: make(chan *pb.FollowRequest), responses: make(chan *pb.FollowResponse), done: make(chan error, 1)}
	ctx, cancel := context.WithCancel(ctx)
	w.ctx = ctx

	go func() {
		err := serve.StatusOf(c.sessions.Follow(w))
		cancel() // as gRPC does when the service returns
		w.done <- err
	}()

	w.pings <- &pb.FollowRequest{Shard: shard, Ping: 1}
	return w
}

func (w *watcher) Context() context.Context { return w.ctx }

func (w *watcher) Recv() (*pb.FollowRequest, error) {
	select {
	case req, open := <-w.pings:
		if !open {
			return nil, io.EOF
		}
		return req, nil
	case <-w.ctx.Done():
		return nil, w.ctx.Err()
	}
}

func (w *watcher) Send(r *pb.FollowResponse) error {
	select {
	case w.responses <- proto.Clone(r).(*pb.FollowResponse):
		return nil
	case <-w.ctx.Done():
		return w.ctx.Err()
	}
}

// readUntilPong reads events until the given ping is acknowledged. last is the highest log index among the events.
func (w *watcher) readUntilPong(pong uint64) (events []string, last uint64) {
	for r := range w.responses {
		for _, e := range r.Events {
			events = append(events, e.Event+" "+e.Reason)
			last = max(last, e.Index)
		}
		if r.Pong == pong {
			break
		}
	}
	return events, last
}

func (w *watcher) waitCode(t *testing.T) codes.Code {
	t.Helper()
	select {
	case err := <-w.done:
		return status.Code(err)
	case <-time.After(time.Hour):
		t.Fatal("the stream did not end")
		return 0
	}
}

// The response to a ping must come after the events of all changes that were acknowledged before the ping was sent.
func TestFollowerGetsAllEventsInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		s := c.ShardForKey("alice")
		c.login("alice") // before the follower starts, so it does not get this event

		w := c.follow(servetest.Context(t), s.ID)
		if events, _ := w.readUntilPong(1); len(events) != 0 {
			t.Errorf("got events %q from before the start, want none", events)
		}

		for round := range uint64(20) {
			m := c.login("alice")
			next, err := c.Rotate(servetest.Context(t), &pb.RotateSessionRequest{Token: m.Token})
			if err != nil {
				t.Fatal(err)
			}

			if _, err := c.Logout(servetest.Context(t), &pb.LogoutRequest{Token: next.Token}); err != nil {
				t.Fatal(err)
			}

			at := s.Machine.Applied().Index
			go func() { w.pings <- &pb.FollowRequest{Ping: 2 + round} }()

			events, last := w.readUntilPong(2 + round)
			if len(events) != 3 || events[0] != "created " || events[1] != "changed " || events[2] != "ended logged_out" || last > at {
				t.Fatalf("got events %q up to entry %d of %d, want created, changed and ended", events, last, at)
			}
		}

		close(w.pings)
		if code := w.waitCode(t); code != codes.OK {
			t.Errorf("after the client closed the stream: got %v, want OK", code)
		}
		synctest.Wait()

		if s.Watchers() != 0 {
			t.Error("the shard still has a watcher")
		}
	})
}

func TestStreamEndsIfEventsAreMissed(t *testing.T) {
	for name, disrupt := range map[string]func(c *testCluster, s *servetest.Shard, w *watcher){
		"a gap": func(_ *testCluster, s *servetest.Shard, _ *watcher) { s.ReportWatchGap() },
		"a slow follower": func(c *testCluster, _ *servetest.Shard, w *watcher) {
			c.login("alice")
			synctest.Wait() // the stream now waits until this event is read

			for range maxEvents + 2 {
				c.login("alice", func(req *pb.CreateSessionRequest) { req.MaxSessions, req.OnLimit = proto.Uint32(1), onLimitEvict })
			}

			go func() {
				for range w.responses {
				}
			}()
		},
		"another leader": func(_ *testCluster, s *servetest.Shard, w *watcher) {
			s.StepDown()
			synctest.Wait()
			w.pings <- &pb.FollowRequest{Ping: 2}
		},
		"the end of the service": func(c *testCluster, _ *servetest.Shard, _ *watcher) { c.Close() },
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			if name != "the end of the service" {
				defer c.Close()
			}

			s := c.ShardForKey("alice")
			w := c.follow(servetest.Context(t), s.ID)
			w.readUntilPong(1)

			disrupt(c, s, w)
			if code := w.waitCode(t); code != codes.Unavailable {
				t.Errorf("%s: got %v, want UNAVAILABLE", name, code)
			}
			c.sessions.streams.Wait()
			close(w.responses)
		})
	}
}

func TestOnlyLeaderCanBeFollowed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		c.Shards[1].Follower = true
		for _, shard := range []uint32{1, 99} {
			if code := c.follow(servetest.Context(t), shard).waitCode(t); code != codes.Unavailable {
				t.Errorf("shard %d: got %v, want UNAVAILABLE", shard, code)
			}
		}
	})
}

func TestFollowSendsOnlyEventsOfTenantUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		ctx := access.With(t.Context(), servetest.Principal(t, "shop", "read:sessions:shop/*"))
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()

		w := c.follow(ctx, c.ShardForKey("shop/ann").ID)
		w.readUntilPong(1)

		for _, user := range append(users(20), "shop/ann") {
			c.login(user)
		}

		w.pings <- &pb.FollowRequest{Ping: 2}
		if events, _ := w.readUntilPong(2); len(events) != 1 {
			t.Errorf("got events %q, want only the login of shop/ann", events)
		}
	})
}

package conn_test

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// linkFault is what goes wrong between the client and one node.
type linkFault string

const (
	refused       linkFault = "connections are refused"
	requestsLost  linkFault = "requests are lost"
	responsesLost linkFault = "responses are lost"
)

// relayShardTime is the shard time that the nodes of a relayCluster report, in milliseconds.
const relayShardTime = 1_000_000

// relayCluster is a fake cluster of n1, n2 and n3, in which n1 leads and the others relay. The address "balancer" leads to n2 and
// n3 in turn.
type relayCluster struct {
	*fake.Cluster

	mu       sync.Mutex
	faults   map[string]linkFault // by node
	healed   chan struct{}
	open     map[string][]net.Conn // by node
	dialed   []string
	balanced int
}

func withRelays(t *testing.T, cfg conn.Config, test func(*testing.T, *relayCluster, *conn.Conn)) {
	synctest.Test(t, func(t *testing.T) {
		r := &relayCluster{
			Cluster: fake.New(t, "n1", "n2", "n3"),
			faults:  make(map[string]linkFault),
			healed:  make(chan struct{}),
			open:    make(map[string][]net.Conn),
		}
		r.SetReaction("n2", r.relay)
		r.SetReaction("n3", r.relay)

		cfg.Dial = r.dial
		c, err := conn.Dial(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		test(t, r, c)
	})
}

// relay reacts to a frame like a node that does not lead the shard.
func (r *relayCluster) relay(req *pb.FrameRequest) fake.Reaction {
	if !req.Relay || (!req.Query && req.DeadlineMs == 0) {
		return fake.Rejection(pb.FrameError_REASON_NOT_LEADER, "n1")
	}

	reaction := r.Execute(req)
	reaction.Responses[0].ShardTimeMs = relayShardTime
	return reaction
}

// tooOldToRelay reacts to a frame like a node that ignores FrameRequest.Relay.
func tooOldToRelay(req *pb.FrameRequest) fake.Reaction {
	if len(req.Ops) == 0 {
		return fake.Rejection(pb.FrameError_REASON_INVALID, "")
	}
	return fake.Rejection(pb.FrameError_REASON_NOT_LEADER, "n1")
}

// onCommands returns a reaction that relays queries and reacts to commands with react.
func (r *relayCluster) onCommands(react func(*pb.FrameRequest) fake.Reaction) func(*pb.FrameRequest) fake.Reaction {
	return func(req *pb.FrameRequest) fake.Reaction {
		if req.Query {
			return r.relay(req)
		}
		return react(req)
	}
}

func (r *relayCluster) dial(ctx context.Context, addr string) (net.Conn, error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.dialed = append(r.dialed, addr)
	node := addr
	if addr == "balancer" {
		node = []string{"n2", "n3"}[r.balanced%2]
		r.balanced++
	}
	if r.faults[node] == refused && addr != "balancer" {
		return nil, syscall.ECONNREFUSED
	}

	raw, err := r.Dial(ctx, node)
	if err != nil {
		return nil, err
	}

	c := &faultyConn{Conn: raw, r: r, node: node, closed: make(chan struct{})}
	r.open[addr] = append(r.open[addr], c)
	return c, nil
}

func (r *relayCluster) cut(node string, fault linkFault) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.faults[node] = fault
	if fault == refused {
		for _, c := range r.open[node] {
			_ = c.Close()
		}
	}
}

// heal ends all faults. What was lost in the meantime arrives now, as TCP retransmits it.
func (r *relayCluster) heal() {
	r.mu.Lock()
	defer r.mu.Unlock()
	clear(r.faults)
	close(r.healed)
}

// lastFrame returns the frame that the nodes have received last.
func (r *relayCluster) lastFrame() fake.Frame {
	frames := r.ReceivedFrames()
	return frames[len(frames)-1]
}

// faultyConn is a connection that stalls in one direction while its node has a fault.
type faultyConn struct {
	net.Conn
	r         *relayCluster
	node      string
	closed    chan struct{}
	closeOnce sync.Once
}

func (c *faultyConn) stallDuring(fault linkFault) {
	c.r.mu.Lock()
	isActive := c.r.faults[c.node] == fault
	c.r.mu.Unlock()

	if isActive {
		select {
		case <-c.r.healed:
		case <-c.closed:
		case <-c.r.T.Context().Done():
		case <-time.After(time.Minute):
		}
	}
}

func (c *faultyConn) Write(p []byte) (int, error) {
	c.stallDuring(requestsLost)
	return c.Conn.Write(p)
}

func (c *faultyConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.stallDuring(responsesLost)
	return n, err
}

func (c *faultyConn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

func command(t *testing.T, c *conn.Conn) error {
	_, err := c.Execute(t.Context(), 1, conn.Op{Type: 1, Number: 1}, &pb.ClusterMapRequest{})
	return err
}

// commandWithin executes a command, which must succeed within limit.
func commandWithin(t *testing.T, c *conn.Conn, limit time.Duration) {
	t.Helper()
	start := time.Now()
	if err := command(t, c); err != nil {
		t.Fatal(err)
	}
	if took := time.Since(start); took > limit {
		t.Errorf("the command took %v, want at most %v", took, limit)
	}
}

func TestFramesAreRelayedOnlyWhileTheLeaderIsUnreachable(t *testing.T) {
	for _, fault := range []linkFault{refused, requestsLost, responsesLost} {
		t.Run(string(fault), func(t *testing.T) {
			withRelays(t, conn.Config{Addrs: []string{"n1"}}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
				commandWithin(t, c, 0)

				r.cut("n1", fault)
				commandWithin(t, c, 2*time.Second)
				if f := r.lastFrame(); f.Node == "n1" || !f.Relay || f.Seq != 2 || f.AckUpTo != 1 {
					t.Errorf("got %v, want frame 2 at a relay", f)
				}

				// Later calls do not wait for the detection.
				time.Sleep(7 * time.Second)
				commandWithin(t, c, 0)

				r.heal()
				time.Sleep(3 * time.Second)
				commandWithin(t, c, 0)
				if f := r.lastFrame(); f.Node != "n1" || f.Relay {
					t.Errorf("got %v, want a direct frame", f)
				}

				if n := r.ExecutedCount(); n != 4 {
					t.Errorf("%d commands were executed, want 4:\n%s", n, r.Describe())
				}
			})
		})
	}
}

func TestFramesForASlowLeaderAreNotRelayed(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"n1"}}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		r.SetReaction("n1", func(req *pb.FrameRequest) fake.Reaction {
			time.Sleep(5 * time.Second)
			return r.Execute(req)
		})

		commandWithin(t, c, 5*time.Second)
		if n := len(r.ReceivedFrames()); n != 1 {
			t.Errorf("want one attempt:\n%s", r.Describe())
		}
	})
}

func TestRelayedFrameKeepsItsDeadlineAtTheNextRelay(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"n2", "n3"}, NoDiscovery: true}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		r.SetReaction("n2", r.onCommands(fake.Reject(pb.FrameError_REASON_NOT_LEADER, "n1")))
		commandWithin(t, c, time.Second)

		frames := r.ReceivedFrames()
		if len(frames) != 3 || len(frames[0].Ops) != 0 || frames[2].Node != "n3" {
			t.Fatalf("want a query for the time, an attempt at n2 and one at n3:\n%s", r.Describe())
		}

		const want = relayShardTime + 10_000 + 250
		if frames[1].DeadlineMs != want || frames[2].DeadlineMs != want {
			t.Errorf("got the deadlines %d and %d, want %d", frames[1].DeadlineMs, frames[2].DeadlineMs, want)
		}
	})
}

func TestOnlyAnIdleClientAsksARelayForTheTime(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"balancer"}, NoDiscovery: true}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		for _, step := range []struct {
			pause  time.Duration
			frames int
		}{{0, 2}, {time.Second, 3}, {4 * time.Second, 4}, {time.Minute, 6}} {
			time.Sleep(step.pause)
			commandWithin(t, c, 0)
			if n := len(r.ReceivedFrames()); n != step.frames {
				t.Fatalf("after a pause of %v, want %d frames:\n%s", step.pause, step.frames, r.Describe())
			}
		}
	})
}

func TestNodesThatAreTooOldToRelayAreSkipped(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"n1"}}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		r.SetReaction("n2", tooOldToRelay)
		r.cut("n1", refused)
		commandWithin(t, c, time.Second)
		commandWithin(t, c, 0)
	})
}

func TestAnOldLeaderWorksWithoutDiscovery(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"balancer"}, NoDiscovery: true}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		r.SetReaction("n2", func(req *pb.FrameRequest) fake.Reaction {
			if len(req.Ops) == 0 {
				return tooOldToRelay(req)
			}
			return r.Execute(req)
		})
		commandWithin(t, c, 0)
	})
}

func TestCommandIsUnavailableIfTheRelayNeverReturnsTheTime(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"n2"}, NoDiscovery: true}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		r.SetReaction("n2", fake.Always(fake.NoResponse))
		if err := command(t, c); !errors.Is(err, conn.ErrUnavailable) || errors.Is(err, conn.ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrUnavailable", err)
		}
	})
}

// The direct attempt has no deadline, so the leader executes it whenever it arrives.
func TestExpiryAtARelayIsAnUnknownOutcomeWhileADirectAttemptIsInTransit(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"n1"}}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		commandWithin(t, c, 0)
		r.SetReaction("n2", r.onCommands(fake.Reject(pb.FrameError_REASON_EXPIRED, "")))
		r.cut("n1", requestsLost)

		if err := command(t, c); !errors.Is(err, conn.ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrOutcomeUnknown", err)
		}

		// The next frame is only relayed.
		if err := command(t, c); !errors.Is(err, conn.ErrUnavailable) || errors.Is(err, conn.ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrUnavailable", err)
		}
		r.heal()
	})
}

func TestLoadBalancerIsDialedAgainIfItsNodeFails(t *testing.T) {
	for name, fail := range map[string]func(*relayCluster){
		"the node is silent":  func(r *relayCluster) { r.cut("n2", responsesLost) },
		"the node is too old": func(r *relayCluster) { r.SetReaction("n2", tooOldToRelay) },
		"the node is cut off from the cluster": func(r *relayCluster) {
			r.SetReaction("n2", fake.Always(fake.NoResponse))
			r.Nodes["n2"].Health.SetServingStatus("", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRelays(t, conn.Config{Addrs: []string{"balancer"}, NoDiscovery: true}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
				commandWithin(t, c, 0)
				fail(r)
				commandWithin(t, c, 3*time.Second)

				if f := r.lastFrame(); f.Node != "n3" || r.ExecutedCount() != 2 {
					t.Errorf("%d commands were executed, want 2 with the last one through n3:\n%s", r.ExecutedCount(), r.Describe())
				}
				r.heal()
			})
		})
	}
}

func TestConfiguredAddressIsTheRelayIfNoAdvertisedOneWorks(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"balancer"}}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		for _, node := range []string{"n1", "n2", "n3"} {
			r.cut(node, refused)
		}

		commandWithin(t, c, time.Second)
		commandWithin(t, c, 0)
	})
}

func TestFramesAreRelayedIfAllNodesAdvertiseTheLoadBalancer(t *testing.T) {
	for _, noDiscovery := range []bool{false, true} {
		withRelays(t, conn.Config{Addrs: []string{"balancer"}, NoDiscovery: noDiscovery}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
			r.Mu.Lock()
			for _, n := range r.Nodes {
				n.Stale = func(m *pb.ClusterMapResponse) {
					for _, member := range m.Nodes {
						member.GrpcAddr = "balancer"
					}
				}
			}
			r.Mu.Unlock()

			time.Sleep(time.Minute) // for the next refresh
			commandWithin(t, c, 0)

			r.cut("n2", responsesLost)
			commandWithin(t, c, 3*time.Second)
			r.heal()
		})
	}
}

func TestFramesAreRelayedIfTheAddressOfTheLeaderLeadsToAnotherCluster(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"balancer"}}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		rejection := fake.CallError(t, codes.Unavailable, "UNAVAILABLE")
		rejectCall := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			if info.FullMethod == pb.Data_ClusterMap_FullMethodName {
				return handle(ctx, req)
			}
			return nil, rejection
		}
		rejectStream := func(any, grpc.ServerStream, *grpc.StreamServerInfo, grpc.StreamHandler) error { return rejection }

		r.Nodes["n1"].Stop()
		foreign := r.Add("n1", grpc.UnaryInterceptor(rejectCall), grpc.StreamInterceptor(rejectStream))
		r.Mu.Lock()
		foreign.Stale = func(m *pb.ClusterMapResponse) { m.ClusterId = "other" }
		r.Mu.Unlock()

		commandWithin(t, c, time.Second)
		for range 60 {
			time.Sleep(700 * time.Millisecond)
			commandWithin(t, c, 0)
		}
	})
}

func TestWithoutDiscoveryOnlyConfiguredAddressesAreDialed(t *testing.T) {
	withRelays(t, conn.Config{Addrs: []string{"balancer"}, NoDiscovery: true}, func(t *testing.T, r *relayCluster, c *conn.Conn) {
		call := func(ctx context.Context, node grpc.ClientConnInterface) error {
			_, err := pb.NewDataClient(node).ClusterMap(ctx, &pb.ClusterMapRequest{})
			return err
		}

		errs := []error{command(t, c), call(t.Context(), c.Retrying()), c.LongPoll(t.Context(), 1, time.Second, call)}
		c.Subscribe(t.Context(), 1, func(ctx context.Context, leader grpc.ClientConnInterface) bool {
			errs = append(errs, call(ctx, leader))
			return false
		})
		for node := range c.Nodes() {
			errs = append(errs, call(t.Context(), node))
		}

		if err := errors.Join(errs...); err != nil || len(errs) != 5 {
			t.Errorf("got %v from %d calls, want no error from 5", err, len(errs))
		}

		_, err := c.NewTransfer().Send(t.Context(), http.MethodGet, "/", nil, nil, 0) //nolint:bodyclose // there is no response
		if !errors.Is(err, conn.ErrInvalid) || !strings.Contains(err.Error(), "HTTPURLs") {
			t.Errorf("got %v for a download, want an ErrInvalid that names HTTPURLs", err)
		}

		time.Sleep(time.Minute) // for the background refresh and the watch of the nodes
		r.mu.Lock()
		defer r.mu.Unlock()
		if !slices.Equal(r.dialed, []string{"balancer"}) {
			t.Errorf("dialed %v, want only the balancer", r.dialed)
		}
	})
}

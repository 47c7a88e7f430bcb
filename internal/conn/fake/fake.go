// Package fake is an in-memory cluster for tests of the SDK. Each test defines how the nodes respond to requests.
// Unlike package holdfasttest, it does not depend on the server.
package fake

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Cluster is a fake cluster. It stores no data other than the results of executed frames, which it uses to deduplicate retries. The
// address of a node is its name.
type Cluster struct {
	T testing.TB

	Mu       sync.Mutex
	Nodes    map[string]*Node
	members  []string                         // names of the nodes in the cluster map
	Leaders  map[uint32]string                // names of the leaders by shard, in the cluster map
	mapCalls int                              // number of requests for the cluster map
	Window   map[string]*corepb.FrameResponse // client window: responses to executed frames
	executed int                              // number of executed commands
	frames   []Frame                          // all frames that nodes have received
	changed  chan struct{}                    // closed when a field above changes
}

// Frame is a frame that a node has received.
type Frame struct {
	Node string
	*corepb.FrameRequest
}

// Node is a node of a fake cluster.
type Node struct {
	corepb.UnimplementedDataServer
	limitspb.UnimplementedPoliciesServer
	f      *Cluster
	name   string
	lis    *bufconn.Listener
	server *grpc.Server
	Health *health.Server

	// Guarded by Cluster.Mu.
	Serve  func(req *corepb.FrameRequest) Reaction
	NoMap  bool                             // the node does not know the cluster map
	Stale  func(*corepb.ClusterMapResponse) // changes the cluster map that the node returns
	Slow   time.Duration                    // delay before the node returns the cluster map
	Create func(*limitspb.CreatePolicyRequest) (*limitspb.Policy, error)
	Sweep  func(*sessionspb.RevokeMatchingRequest) (*sessionspb.RevokeMatchingResponse, error)
	Put    func(*sessionspb.PutSessionPolicyRequest) (*sessionspb.SessionPolicy, error)
	Flags  flagspb.FlagsServer // only Watch and Put are called
	Watch  func(corepb.Data_WatchNodesServer) error
	Follow func(grpc.BidiStreamingServer[sessionspb.FollowRequest, sessionspb.FollowResponse]) error
}

// Reaction describes what a node does when it receives a frame.
type Reaction struct {
	Responses    []*corepb.FrameResponse // sent in this order
	closesStream bool                    // afterwards the stream is closed
	crashes      bool                    // afterwards the node stops
}

// NoResponse sends no response.
var NoResponse = Reaction{}

// CloseStream closes the stream without a response.
var CloseStream = Reaction{closesStream: true}

// Crash stops the node without a response.
var Crash = Reaction{crashes: true}

// New starts a cluster with two shards: shard 1 has the lower half of the slots, shard 2 the upper half. The first node
// leads both. By default, every node executes the frames that it receives.
func New(t testing.TB, names ...string) *Cluster {
	t.Helper()
	f := &Cluster{
		T: t, Nodes: make(map[string]*Node), Leaders: map[uint32]string{1: names[0], 2: names[0]},
		Window: make(map[string]*corepb.FrameResponse), changed: make(chan struct{}),
	}

	for _, name := range names {
		f.Add(name)
	}

	t.Cleanup(func() {
		for _, n := range f.All() {
			n.Stop()
		}
	})
	return f
}

// Add starts a node and adds it to the cluster map. It can replace a stopped node.
func (f *Cluster) Add(name string, options ...grpc.ServerOption) *Node {
	n := &Node{f: f, name: name, lis: bufconn.Listen(1 << 16), Health: health.NewServer()}
	n.server = grpc.NewServer(append(options, grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second}))...)
	n.Serve = f.Execute
	grpc_health_v1.RegisterHealthServer(n.server, n.Health)
	corepb.RegisterDataServer(n.server, n)
	limitspb.RegisterPoliciesServer(n.server, n)
	sessionspb.RegisterSessionsServer(n.server, sessionsServer{n: n})
	flagspb.RegisterFlagsServer(n.server, flagsServer{n: n})
	go func() { _ = n.server.Serve(n.lis) }()

	f.Mu.Lock()
	defer f.Mu.Unlock()

	f.Nodes[name] = n
	if !slices.Contains(f.members, name) {
		f.members = append(f.members, name)
	}
	return n
}

// All returns all nodes.
func (f *Cluster) All() []*Node {
	f.Mu.Lock()
	defer f.Mu.Unlock()

	var list []*Node
	for _, n := range f.Nodes {
		list = append(list, n)
	}
	return list
}

// Stop stops the node and closes its connections.
func (n *Node) Stop() { n.server.Stop() }

// Dial connects to a node by its name. It is for client.Config.Dial.
func (f *Cluster) Dial(ctx context.Context, addr string) (net.Conn, error) {
	f.Mu.Lock()
	n := f.Nodes[addr]
	f.Mu.Unlock()

	if n == nil {
		return nil, fmt.Errorf("no route to %q", addr)
	}
	return n.lis.DialContext(ctx)
}

// Seeds returns the addresses with which a client starts: the given ones, or else the first node's address.
func (f *Cluster) Seeds(addrs ...string) []string {
	if len(addrs) == 0 {
		return f.members[:1:1]
	}
	return addrs
}

// SetReaction sets the reaction of a node to frames.
func (f *Cluster) SetReaction(name string, serve func(*corepb.FrameRequest) Reaction) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	f.Nodes[name].Serve = serve
}

// SetLeader sets the leader of a shard in the cluster map.
func (f *Cluster) SetLeader(shard uint32, name string) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	f.Leaders[shard] = name
}

// ClusterMap implements the Data service. The map includes stopped nodes.
func (n *Node) ClusterMap(ctx context.Context, _ *corepb.ClusterMapRequest) (*corepb.ClusterMapResponse, error) {
	f := n.f
	f.Mu.Lock()
	slow := n.Slow
	f.Mu.Unlock()

	if err := sleep.For(ctx, slow); err != nil {
		return nil, err
	}

	f.Mu.Lock()
	defer f.Mu.Unlock()

	f.mapCalls++
	f.notify()
	if n.NoMap {
		return nil, status.Error(codes.Unavailable, "the node does not know the cluster yet")
	}

	m := &corepb.ClusterMapResponse{ClusterId: "fake", Shards: []*corepb.ShardInfo{
		{Shard: 2, FirstSlot: 1 << 15, LastSlot: 1<<16 - 1, Leader: f.Leaders[2]},
		{Shard: 1, FirstSlot: 0, LastSlot: 1<<15 - 1, Leader: f.Leaders[1]},
	}}

	for _, name := range f.members {
		m.Nodes = append(m.Nodes, &corepb.NodeInfo{NodeId: name, Name: name, GrpcAddr: name, State: "up"})
	}

	if n.Stale != nil {
		n.Stale(m)
	}
	return m, nil
}

// WatchNodes implements the Data service. Without Node.Watch, the node responds Unimplemented, as older versions do.
func (n *Node) WatchNodes(req *corepb.WatchNodesRequest, st corepb.Data_WatchNodesServer) error {
	n.f.Mu.Lock()
	watch := n.Watch
	n.f.Mu.Unlock()

	if watch == nil {
		return n.UnimplementedDataServer.WatchNodes(req, st)
	}
	return watch(st)
}

// Frames implements the Data service.
func (n *Node) Frames(st grpc.BidiStreamingServer[corepb.FrameRequest, corepb.FrameResponse]) error {
	for {
		req, err := st.Recv()
		if err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}

		r := n.f.receiveFrame(n, req)
		for _, resp := range r.Responses {
			if resp.Id == 0 {
				resp.Id = req.Id
			}
			if err := st.Send(resp); err != nil {
				return err
			}
		}

		switch {
		case r.crashes:
			go n.Stop() // Stop waits for this handler
			<-st.Context().Done()
			return st.Context().Err()
		case r.closesStream:
			return status.Error(codes.Unavailable, "the stream is cut")
		}
	}
}

// CreatePolicy implements the Policies service.
func (n *Node) CreatePolicy(_ context.Context, req *limitspb.CreatePolicyRequest) (*limitspb.Policy, error) {
	n.f.Mu.Lock()
	create := n.Create
	n.f.Mu.Unlock()
	return create(req)
}

// sessionsServer implements the methods of the Sessions service that the SDK calls outside of frames.
type sessionsServer struct {
	sessionspb.UnimplementedSessionsServer
	n *Node
}

// Follow implements the Sessions service.
func (s sessionsServer) Follow(st grpc.BidiStreamingServer[sessionspb.FollowRequest, sessionspb.FollowResponse]) error {
	s.n.f.Mu.Lock()
	follow := s.n.Follow
	s.n.f.Mu.Unlock()

	if follow == nil {
		return status.Error(codes.Unavailable, "the node has no event stream")
	}
	return follow(st)
}

// RevokeMatching implements the Sessions service.
func (s sessionsServer) RevokeMatching(_ context.Context, req *sessionspb.RevokeMatchingRequest) (*sessionspb.RevokeMatchingResponse, error) {
	return s.n.Sweep(req)
}

// PutPolicy implements the Sessions service.
func (s sessionsServer) PutPolicy(_ context.Context, req *sessionspb.PutSessionPolicyRequest) (*sessionspb.SessionPolicy, error) {
	return s.n.Put(req)
}

// receiveFrame records a frame and returns the node's reaction.
func (f *Cluster) receiveFrame(n *Node, req *corepb.FrameRequest) Reaction {
	f.Mu.Lock()
	f.frames = append(f.frames, Frame{n.name, proto.Clone(req).(*corepb.FrameRequest)})
	serve := n.Serve
	f.notify()
	f.Mu.Unlock()
	return serve(req)
}

// notify wakes Await. Called with Mu held.
func (f *Cluster) notify() {
	close(f.changed)
	f.changed = make(chan struct{})
}

// Execute executes a frame as a shard does. For a retried frame, it returns the results stored in Window.
func (f *Cluster) Execute(req *corepb.FrameRequest) Reaction {
	f.Mu.Lock()
	defer f.Mu.Unlock()

	key := fmt.Sprintf("%x/%d/%d", req.Client, req.Shard, req.Seq)
	if resp := f.Window[key]; resp != nil && !req.Query {
		return Reaction{Responses: []*corepb.FrameResponse{proto.Clone(resp).(*corepb.FrameResponse)}}
	}

	resp := &corepb.FrameResponse{}
	for range req.Ops {
		if !req.Query {
			f.executed++
		}
		resp.Results = append(resp.Results, AllowedResult(f.T, uint32(f.executed)))
	}

	f.Window[key] = proto.Clone(resp).(*corepb.FrameResponse)
	return Reaction{Responses: []*corepb.FrameResponse{resp}}
}

// AllowedResult returns the result of a rate limit check that was allowed. The remaining quota is set to number, so that tests can
// distinguish results.
func AllowedResult(t testing.TB, number uint32) *corepb.OpResult {
	b, err := proto.Marshal(&limitspb.CheckResponse{Allowed: true, RemainingQuota: number})
	if err != nil {
		t.Error(err)
	}
	return &corepb.OpResult{Response: b}
}

// Rejection rejects a frame with the given reason and leader hint.
func Rejection(reason corepb.FrameError_Reason, hint string) Reaction {
	e := &corepb.FrameError{Reason: reason, Message: "because", LeaderHint: hint}
	return Reaction{Responses: []*corepb.FrameResponse{{Error: e}}}
}

// CallError returns the error with which a node rejects a unary call.
func CallError(t testing.TB, code codes.Code, reason string) error {
	t.Helper()
	s, err := status.New(code, "because").WithDetails(&errdetails.ErrorInfo{Reason: reason, Domain: "holdfast"})
	if err != nil {
		t.Fatal(err)
	}
	return s.Err()
}

// ReactFirst returns a function that applies the given reactions to the first frames, one each, and executes all later frames.
func (f *Cluster) ReactFirst(reactions ...func(*corepb.FrameRequest) Reaction) func(*corepb.FrameRequest) Reaction {
	var mu sync.Mutex
	return func(req *corepb.FrameRequest) Reaction {
		mu.Lock()
		react := f.Execute
		if len(reactions) > 0 {
			react = reactions[0]
			reactions = reactions[1:]
		}
		mu.Unlock()

		return react(req)
	}
}

// Always returns a function that has the same reaction to every frame.
func Always(r Reaction) func(*corepb.FrameRequest) Reaction {
	return func(*corepb.FrameRequest) Reaction { return r }
}

// Reject returns a function that rejects every frame with the given reason and leader hint.
func Reject(reason corepb.FrameError_Reason, hint string) func(*corepb.FrameRequest) Reaction {
	return func(*corepb.FrameRequest) Reaction { return Rejection(reason, hint) }
}

// ReceivedFrames returns all frames that the nodes have received.
func (f *Cluster) ReceivedFrames() []Frame {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	return slices.Clone(f.frames)
}

// MapRequests returns how often clients have requested the cluster map.
func (f *Cluster) MapRequests() int {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	return f.mapCalls
}

// ExecutedCount returns the number of executed commands. Retries that were served from the window do not count.
func (f *Cluster) ExecutedCount() int {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	return f.executed
}

// Await waits until ok returns true. It calls ok again after every frame and every request for the cluster map.
func (f *Cluster) Await(what string, ok func() bool) {
	f.T.Helper()
	timeout := time.After(time.Minute)
	for {
		f.Mu.Lock()
		changed := f.changed
		f.Mu.Unlock()

		if ok() {
			return
		}

		select {
		case <-changed:
		case <-timeout:
			f.T.Fatalf("timed out waiting for: %s; frames:\n%s", what, f.Describe())
		}
	}
}

// Describe lists all received frames, for error messages.
func (f *Cluster) Describe() string {
	var b strings.Builder
	for _, req := range f.ReceivedFrames() {
		fmt.Fprintf(&b, "%s: shard %d seq %d of %d operations, query %v\n", req.Node, req.Shard, req.Seq, len(req.Ops), req.Query)
	}
	return b.String()
}

// flagsServer passes calls on to Node.Flags, which tests set after the node has started.
type flagsServer struct {
	flagspb.UnimplementedFlagsServer
	n *Node
}

func (s flagsServer) current() flagspb.FlagsServer {
	s.n.f.Mu.Lock()
	defer s.n.f.Mu.Unlock()
	return s.n.Flags
}

func (s flagsServer) Watch(req *flagspb.WatchRequest, st flagspb.Flags_WatchServer) error {
	return s.current().Watch(req, st)
}

func (s flagsServer) Put(ctx context.Context, req *flagspb.PutRequest) (*flagspb.Item, error) {
	return s.current().Put(ctx, req)
}

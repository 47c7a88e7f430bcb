package raftnet

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/node/lineage"
)

// Config configures a Net. NodeID, Resolve, Key and KeyOf are required.
type Config struct {
	// NodeID is the id of this node.
	NodeID string
	// ClusterID returns the id of this node's cluster, or "" before the node has joined one.
	ClusterID func() string
	// Resolve returns the peer address (host:port) of a node.
	Resolve func(nodeID string) (addr string, ok bool)
	// Dial opens a connection. Default: TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// Key is the private key of this node.
	Key ed25519.PrivateKey
	// KeyOf returns a node's public key in the format of EncodePublicKey, or "" if the node is unknown. member is false for a
	// node that was removed from the cluster.
	KeyOf func(nodeID string) (key string, member bool)
	// Addr is the address that this node advertises to its peers.
	Addr string
	// OnExpelled is called at most once, when a peer reports that this process must stop. reason is ErrRemoved,
	// ErrStaleDataDir or a *raftnet.DuplicateNodeError. It must not block, and may be nil.
	OnExpelled func(reason error)
	// Lineage detects nodes that run on an outdated copy of their data directory. It may be nil.
	Lineage *lineage.Tracker
	// OnPeerExit is called when a peer's stream has broken and connecting to the peer fails with ECONNREFUSED, which
	// usually means that its process has exited. It must not block, and may be nil.
	OnPeerExit func(nodeID string)
	// DiskStalled reports whether a sync of the Raft log is stalled. While it is, the node sends neither appends nor
	// heartbeats, so that its followers elect a new leader (hashicorp/raft #503). It may be nil.
	DiskStalled func() bool
	// Logger receives the log messages. Default: discard them.
	Logger *slog.Logger
	// Clock is the node's wall clock, which peers sample to detect clock skew. Default: time.Now.
	Clock func() time.Time
	// Heartbeat and Election are the timeouts of the Raft groups. They also serve as the timeouts of heartbeat and
	// vote requests, respectively. Heartbeat defaults to 1 s, and Election to Heartbeat.
	Heartbeat, Election time.Duration
	// MaxAppendEntries must match the setting in the groups' raft.Config. Default: 64.
	MaxAppendEntries int
	// OnFetch serves Fetch requests from other members. It may be nil.
	OnFetch FetchHandler
	// SnapshotRate limits this node's total outgoing catch-up traffic, in bytes per second. It covers snapshots,
	// fetches, and entries sent to learners outside of a pipeline. 0 means unlimited.
	SnapshotRate int
	// InjectFaults injects network faults in simulations. It is called for each outgoing frame and may delay, duplicate or
	// drop the frame by calling send later, repeatedly or never. It may be nil.
	InjectFaults func(to string, send func())
}

// Handler handles a call from the member whose node id is from. If it returns an error, a remote peer receives only the
// error's text.
type Handler func(ctx context.Context, from string, req []byte) ([]byte, error)

// NonMemberHandler handles a call from a node that has not joined a cluster. If the returned error wraps ErrRejected, its
// text is logged but not sent to that node.
type NonMemberHandler func(ctx context.Context, from PeerInfo, req []byte) ([]byte, error)

// Net is a node's endpoint for all traffic to and from its peers. Its methods are safe for concurrent use.
type Net struct {
	cfg Config
	log *slog.Logger

	certificate   func() (*tls.Certificate, error) // creates the certificate on first use
	handshakes    connLimit                        // incoming connections in the TLS handshake
	unauthConns   connLimit                        // incoming connections not yet authenticated as a member's
	expelOnce     sync.Once                        // limits Config.OnExpelled to one call
	runID         string                           // random id of this process; see run.go
	snapshotPacer pacer                            // enforces Config.SnapshotRate

	ctx  context.Context // canceled by Close
	stop context.CancelFunc
	wg   sync.WaitGroup // goroutines started by spawn

	mu                sync.Mutex
	peers             map[string]*peer            // by node id
	groups            map[uint32]*GroupTransport  // by group id
	handlers          map[string]Handler          // by method
	nonMemberHandlers map[string]NonMemberHandler // by method
	clocks            map[string]clockReading     // by node id
	contacts          map[string]contact          // by node id
	probing           map[string]bool             // ids of the nodes that are being probed
	runs              map[string]*peerRun         // by node id
	rejections        struct {
		count  int       // rejections since the last log message
		logged time.Time // time of the last log message
	}
}

var (
	// ErrClosed is returned (wrapped) after Close.
	ErrClosed = errors.New("raftnet: closed")
	// ErrNoAddress is returned (wrapped) if Resolve does not know a node.
	ErrNoAddress = errors.New("raftnet: the address of the node is unknown")
	// ErrRemoved means that this node was removed from its cluster.
	ErrRemoved = errors.New("raftnet: the node was removed from its cluster")
	// ErrStaleDataDir means that a peer has seen a newer state of this node's data directory, so the directory is an
	// outdated copy.
	ErrStaleDataDir = errors.New("raftnet: the data directory is an older copy")
	// ErrRejected is returned (wrapped) by a NonMemberHandler to reject a call, and by Call if the peer rejected the call.
	ErrRejected = errors.New("raftnet: rejected")
	// ErrNoMethod is returned (wrapped) by Call if the peer has no handler for the method.
	ErrNoMethod = errors.New("raftnet: no such method")
	// ErrUnreachable is returned (wrapped) by Call if no response arrived or the peer rejected the call. Other errors
	// from the peer's handler do not wrap it.
	ErrUnreachable = errors.New("raftnet: no response")

	errNoReplica      = errors.New("raftnet: no such replica on this node")
	errDiskStalled    = errors.New("raftnet: appends and heartbeats are suspended because the disk is stalled")
	errStreamEnded    = errors.New("raftnet: stream closed")
	errTimeout        = errors.New("raftnet: timeout")
	errBusy           = errors.New("raftnet: the replica has too many queued requests")
	errTooLarge       = errors.New("raftnet: too large for one message")
	errNotLeader      = errors.New("raftnet: the replica is no longer the leader")
	errBehind         = errors.New("raftnet: the replica is too far behind for pipelined replication")
	errReachableAgain = errors.New("raftnet: the replica is reachable again; retry with a new snapshot")
)

// callTimeout applies to calls whose context has no deadline.
const callTimeout = 30 * time.Second

// New returns a Net. Call Register to serve requests from peers, and Close to release its resources.
func New(cfg Config) *Net {
	cfg.Heartbeat = cmp.Or(cfg.Heartbeat, time.Second)
	cfg.Election = cmp.Or(cfg.Election, cfg.Heartbeat)
	cfg.MaxAppendEntries = cmp.Or(cfg.MaxAppendEntries, 64)
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Clock == nil {
		cfg.Clock = time.Now
	}
	if cfg.ClusterID == nil {
		cfg.ClusterID = func() string { return "" }
	}

	n := &Net{
		cfg:               cfg,
		log:               cfg.Logger,
		peers:             make(map[string]*peer),
		groups:            make(map[uint32]*GroupTransport),
		handlers:          make(map[string]Handler),
		nonMemberHandlers: make(map[string]NonMemberHandler),
		clocks:            make(map[string]clockReading),
		certificate:       sync.OnceValues(func() (*tls.Certificate, error) { return selfSignedCert(cfg.Key) }),
		runID:             rand.Text(),
		runs:              make(map[string]*peerRun),
		contacts:          make(map[string]contact),
		probing:           make(map[string]bool),
		handshakes:        connLimit{limit: maxHandshakes},
		unauthConns:       connLimit{limit: maxUnauthConns},
		snapshotPacer:     pacer{rate: cfg.SnapshotRate},
	}

	n.Handle(callRun, func(context.Context, string, []byte) ([]byte, error) { return []byte(n.runID), nil })
	n.ctx, n.stop = context.WithCancel(context.Background())
	return n
}

// spawn runs f in a goroutine that Close waits for, so f must return once n.ctx is done. If the Net is already closed,
// spawn returns false without running f.
func (n *Net) spawn(f func()) bool {
	n.mu.Lock() // keeps wg.Go from racing with wg.Wait in Close
	defer n.mu.Unlock()

	if n.ctx.Err() != nil {
		return false
	}

	n.wg.Go(f)
	return true
}

// Close closes all outgoing connections, fails the requests in flight, and waits for the Net's goroutines to exit. The
// caller must stop the gRPC server first.
func (n *Net) Close() {
	n.mu.Lock()
	n.stop()
	peers := n.peers
	n.peers = make(map[string]*peer)
	n.mu.Unlock()

	for _, p := range peers {
		p.close()
	}
	n.wg.Wait()
}

// Handle registers the handler for a method that only cluster members may call.
func (n *Net) Handle(method string, h Handler) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.handlers[method] = h
}

// HandleNonMember registers the handler for a method that nodes may call before they have joined a cluster.
func (n *Net) HandleNonMember(method string, h NonMemberHandler) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.nonMemberHandlers[method] = h
}

// push enqueues a frame by calling the given function. If Config.InjectFaults is set, that hook decides when and how
// often the function is called, and the function's errors are ignored.
func (n *Net) push(to string, f *frame, push func(*frame) error) error {
	if n.cfg.InjectFaults == nil {
		return push(f)
	}
	n.cfg.InjectFaults(to, func() { _ = push(f) })
	return nil
}

// handler returns the handler for a method. If member is true, it searches the handlers registered with Handle. Otherwise it
// searches those registered with HandleNonMember.
func (n *Net) handler(method string, member bool) (NonMemberHandler, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if !member {
		h, ok := n.nonMemberHandlers[method]
		return h, ok
	}

	h, ok := n.handlers[method]
	return func(ctx context.Context, from PeerInfo, req []byte) ([]byte, error) {
		return h(ctx, from.NodeID, req)
	}, ok
}

// peer returns the peer with the given node id, creating it on first use.
func (n *Net) peer(id string) (*peer, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if n.ctx.Err() != nil {
		return nil, ErrClosed
	}

	p := n.peers[id]
	if p == nil {
		p = &peer{net: n, id: id}
		n.peers[id] = p
	}
	return p, nil
}

// Call invokes a method on a node and waits for the response. If ctx has no deadline, the call times out after 30 s.
// If nodeID is this node, the handler runs directly and its error is returned unchanged.
//
// Call does not retry. After ErrUnreachable, the handler may or may not have run.
func (n *Net) Call(ctx context.Context, nodeID, method string, req []byte) ([]byte, error) {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, callTimeout)
		defer cancel()
	}

	if nodeID == n.cfg.NodeID {
		h, ok := n.handler(method, true)
		if !ok {
			return nil, fmt.Errorf("%w: %q", ErrNoMethod, method)
		}
		return h(ctx, PeerInfo{NodeID: nodeID}, req)
	}

	p, err := n.peer(nodeID)
	if err != nil {
		return nil, err
	}

	conn, err := p.conn(callConn)
	if err != nil {
		return nil, err
	}

	payload := encodeCall(method, req)
	var resp []byte
	if err := conn.Invoke(n.withIdentity(ctx, nodeID), methodCall, &payload, &resp); err != nil {
		n.checkExpelled(err)

		// Do not wrap err: its gRPC status describes this peer connection and must not leak into a client's response.
		switch s := status.Convert(err); s.Code() {
		case codes.Unimplemented:
			return nil, fmt.Errorf("%w: %q of node %s: %v", ErrNoMethod, method, nodeID, err) //nolint:errorlint // see above
		case codes.PermissionDenied:
			return nil, fmt.Errorf("%w: %w: call %s of node %s: see its log for the reason", ErrUnreachable, ErrRejected, method, nodeID)
		case codes.Unknown:
			return nil, fmt.Errorf("call %s of node %s: %s", method, nodeID, s.Message())
		}
		return nil, fmt.Errorf("%w: call %s of node %s: %v", ErrUnreachable, method, nodeID, err) //nolint:errorlint // see above
	}

	return resp, nil
}

// clockReading is a sample of a peer's wall clock.
type clockReading struct {
	wall time.Time // the peer's time
	at   time.Time // the local time of the sample; only its monotonic part is used, so local wall clock changes have no effect
}

// PeerTime estimates the current time on a peer's wall clock by extrapolating from the last sample that ConfirmTerms took.
// It returns false if there is no sample.
func (n *Net) PeerTime(nodeID string) (time.Time, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	r, ok := n.clocks[nodeID]
	return r.wall.Add(time.Since(r.at)), ok
}

// ServerOptions returns the options for the gRPC server that is passed to Register. They force this package's codec, so
// the server cannot host other services.
func (n *Net) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		n.serverCreds(), grpc.ConnectionTimeout(handshakeTimeout),
		grpc.ForceServerCodecV2(bytesCodec{}), grpc.MaxRecvMsgSize(maxMessage),
		grpc.WaitForHandlers(true), // handlers use resources that are closed after the server stops
		grpc.InitialWindowSize(streamWindow), grpc.InitialConnWindowSize(connWindow),
		// Peers ping idle connections, which gRPC's default policy would treat as abuse.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingInterval / 2, PermitWithoutStream: true}),
		// Server-side pings detect peers that have disappeared or that hang while sending a snapshot.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingInterval, Timeout: pingTimeout}),
	}
}

// bytesCodec is a gRPC codec for messages of type *[]byte, which are sent unchanged.
type bytesCodec struct{}

func (bytesCodec) Name() string { return "holdfast" }

func (bytesCodec) Marshal(v any) (mem.BufferSlice, error) {
	b, ok := v.(*[]byte)
	if !ok {
		return nil, fmt.Errorf("raftnet: cannot send %T", v)
	}
	return mem.BufferSlice{mem.SliceBuffer(*b)}, nil
}

func (bytesCodec) Unmarshal(data mem.BufferSlice, v any) error {
	b, ok := v.(*[]byte)
	if !ok {
		return fmt.Errorf("raftnet: cannot receive %T", v)
	}
	*b = data.Materialize() // copy out of gRPC's pooled buffers: decoded log entries keep referring to the message
	return nil
}

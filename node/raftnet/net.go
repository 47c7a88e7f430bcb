// Package raftnet is the network between nodes. It transports the requests of the Raft groups and calls between nodes.
//
// All groups share two gRPC streams for each direction between two nodes: one for entries, and one for heartbeats,
// votes and term queries. Waiting frames are sent together in one message. Snapshots and calls have separate
// connections, so that large messages do not delay heartbeats. Messages have their own encoding: see codec.go.
//
// Two rules protect the Raft library. First, all requests go through its main loop, because its fast path for
// heartbeats changes the term from another goroutine (hashicorp/raft #695). Second, nothing here blocks forever: every
// request has a deadline, and every queue has a limit.
package raftnet

import (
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

// Config configures a Net.
type Config struct {
	NodeID string
	// ClusterID returns the id of this node's cluster, or "" before it has joined one.
	ClusterID func() string
	// Resolve returns the address of a node.
	Resolve func(nodeID string) (addr string, ok bool)
	// Dial opens a connection. Default: TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// Key is the private key of this node.
	Key ed25519.PrivateKey
	// KeyOf returns the public key of another node, or "" if it is unknown. member is false for a node that was
	// removed.
	KeyOf func(nodeID string) (key string, member bool)
	// Addr is the address at which other nodes reach this one.
	Addr string
	// OnExpelled is called once if another member says that this process must stop. reason is ErrRemoved,
	// ErrOlderCopy or a TwinError. It must not block.
	OnExpelled func(reason error)
	// Lineage detects nodes whose data directories are older copies. It may be nil.
	Lineage *lineage.Book
	// OnGone is called when a node has closed its connection and refuses a new one. Its process has probably ended. It
	// must not block, and may be nil.
	OnGone func(nodeID string)
	// DiskStalled reports whether a sync of the Raft log hangs. Then no appends are sent, not even heartbeats, so that
	// a node whose disk hangs does not remain the leader (hashicorp/raft #503). It may be nil.
	DiskStalled func() bool
	Logger      *slog.Logger
	// Clock is the node's wall clock, which is compared with those of other nodes. Default: time.Now.
	Clock func() time.Time
	// Heartbeat and Election are the timeouts of the Raft groups. They limit how long a heartbeat and a vote request
	// wait for their responses. Heartbeat is 1 s by default, and Election the same as Heartbeat.
	Heartbeat, Election time.Duration
	// MaxAppendEntries is the same setting as in the groups' raft.Config. Default: 64.
	MaxAppendEntries int
	// OnFetch answers the Fetch of another member. It may be nil.
	OnFetch FetchHandler
	// SnapshotRate limits the data that this node sends to new and outdated replicas, in bytes per second for all of
	// them together: snapshots, and entries for replicas without a vote. 0 means unlimited.
	SnapshotRate int
	// Tamper is for simulations. It is called for each frame and can call send later, several times or never. It may be
	// nil.
	Tamper func(to string, send func())
}

// Handler handles a call from another node. The caller gets the text of an error.
type Handler func(ctx context.Context, from string, request []byte) ([]byte, error)

// OpenHandler handles a call from a node that is not in any cluster. If the error wraps ErrRejected, the caller does not
// get its text.
type OpenHandler func(ctx context.Context, from Caller, request []byte) ([]byte, error)

// Net connects a node with the other nodes. Its methods are safe for concurrent use.
type Net struct {
	cfg Config
	log *slog.Logger

	certificate func() (*tls.Certificate, error) // created on first use
	handshakes  connLimit
	strangers   connLimit
	expel       sync.Once
	run         string // random id of this process; see run.go

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup // goroutines started by spawn

	snapshotPacer pacer // for SnapshotRate

	mu       sync.Mutex
	peers    map[string]*peer
	groups   map[uint32]*GroupTransport
	handlers map[string]Handler
	open     map[string]OpenHandler
	clocks   map[string]reading
	contacts map[string]contact
	probed   map[string]bool // nodes for which suspect is running
	runs     map[string]*run // by node id
	refusals struct {
		count  int // since the last logged one
		logged time.Time
	}
}

var (
	// ErrClosed is returned (wrapped) after Close.
	ErrClosed = errors.New("raftnet: closed")
	// ErrNoAddress is returned (wrapped) if Resolve does not know a node.
	ErrNoAddress = errors.New("raftnet: the address of the node is unknown")
	// ErrRemoved means that this node was removed from its cluster.
	ErrRemoved = errors.New("raftnet: the node was removed from its cluster")
	// ErrOlderCopy means that another member has seen a later state of this node's data directory.
	ErrOlderCopy = errors.New("raftnet: the data directory is an older copy")
	// ErrRejected is returned (wrapped) by an OpenHandler that refuses a call, and by Call in the calling node.
	ErrRejected = errors.New("raftnet: refused")
	// ErrNoMethod is returned (wrapped) by Call if the other node does not have the method.
	ErrNoMethod = errors.New("raftnet: no such method")
	// ErrUnreachable is returned (wrapped) by Call if there was no response. Errors of the other node's handler do not
	// wrap it.
	ErrUnreachable = errors.New("raftnet: no response")

	errNoReplica   = errors.New("raftnet: no such replica on this node")
	errDiskStalled = errors.New("raftnet: the disk hangs, so this node sends no appends and heartbeats")
	errStreamEnded = errors.New("raftnet: stream ended")
	errTimeout     = errors.New("raftnet: timeout")
	errBusy        = errors.New("raftnet: the replica has too many waiting requests")
	errTooLarge    = errors.New("raftnet: too large for one message")
	errNotLeader   = errors.New("raftnet: the replica is no longer the leader")
	errBehind      = errors.New("raftnet: the replica lacks more entries than fit into one request: leave the pipeline")
	errWasSilent   = errors.New("raftnet: the replica answers again: send a new snapshot")
)

// callTimeout is the timeout of a call whose context has no deadline.
const callTimeout = 30 * time.Second

// New returns a Net. Register must be called to serve requests of other nodes, and Close to stop it.
func New(cfg Config) *Net {
	if cfg.Heartbeat == 0 {
		cfg.Heartbeat = time.Second
	}
	if cfg.Election == 0 {
		cfg.Election = cfg.Heartbeat
	}
	if cfg.MaxAppendEntries == 0 {
		cfg.MaxAppendEntries = 64
	}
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
		cfg: cfg, log: cfg.Logger, peers: make(map[string]*peer), groups: make(map[uint32]*GroupTransport),
		handlers: make(map[string]Handler), open: make(map[string]OpenHandler), clocks: make(map[string]reading),
		certificate: sync.OnceValues(func() (*tls.Certificate, error) { return certify(cfg.Key) }),
		run:         rand.Text(), runs: make(map[string]*run), contacts: make(map[string]contact), probed: make(map[string]bool),
		handshakes: connLimit{limit: maxHandshakes}, strangers: connLimit{limit: maxStrangers},
		snapshotPacer: pacer{rate: cfg.SnapshotRate},
	}

	n.Handle(callRun, func(context.Context, string, []byte) ([]byte, error) { return []byte(n.run), nil })
	n.ctx, n.stop = context.WithCancel(context.Background())
	return n
}

// spawn runs f in a goroutine. f must end when n.ctx is done, because Close waits for it. spawn returns false if the
// Net is closed.
func (n *Net) spawn(f func()) bool {
	n.mu.Lock() // so that no goroutine is added while Close waits
	defer n.mu.Unlock()

	if n.ctx.Err() != nil {
		return false
	}

	n.work.Go(f)
	return true
}

// Close closes all connections to other nodes. Requests in progress fail. The caller must stop the gRPC server first.
func (n *Net) Close() {
	n.mu.Lock()
	n.stop()
	peers := n.peers
	n.peers = make(map[string]*peer)
	n.mu.Unlock()

	for _, p := range peers {
		p.close()
	}
	n.work.Wait()
}

// Handle sets the handler of a method.
func (n *Net) Handle(method string, h Handler) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.handlers[method] = h
}

// HandleOpen sets the handler of a method for nodes that have not joined a cluster yet.
func (n *Net) HandleOpen(method string, h OpenHandler) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.open[method] = h
}

// push sends a frame, through Tamper if it is set. Then errors are ignored.
func (n *Net) push(to string, f *frame, push func(*frame) error) error {
	if n.cfg.Tamper == nil {
		return push(f)
	}
	n.cfg.Tamper(to, func() { _ = push(f) })
	return nil
}

// handler returns the handler of a method, for members or for strangers.
func (n *Net) handler(method string, member bool) (OpenHandler, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if !member {
		h, ok := n.open[method]
		return h, ok
	}

	h, ok := n.handlers[method]
	return func(ctx context.Context, from Caller, request []byte) ([]byte, error) {
		return h(ctx, from.NodeID, request)
	}, ok
}

func (n *Net) peer(id string) (*peer, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if n.ctx.Err() != nil {
		return nil, ErrClosed
	}

	p := n.peers[id]
	if p == nil {
		p = &peer{n: n, id: id}
		n.peers[id] = p
	}
	return p, nil
}

// Call calls a method of a node, which can be this one, and waits for the response until ctx ends.
func (n *Net) Call(ctx context.Context, nodeID, method string, request []byte) ([]byte, error) {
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
		return h(ctx, Caller{NodeID: nodeID}, request)
	}

	p, err := n.peer(nodeID)
	if err != nil {
		return nil, err
	}

	conn, err := p.conn(callConn)
	if err != nil {
		return nil, err
	}

	in := encodeCall(method, request)
	out := []byte(nil)
	if err := conn.Invoke(n.outgoing(ctx, nodeID), methodCall, &in, &out); err != nil {
		n.heed(err)

		// Do not wrap err: its status is about this connection, and must not become the status of a client's request.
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

	return out, nil
}

// reading is a reading of another node's wall clock.
type reading struct {
	wall time.Time
	at   time.Time // when it was read; only the monotonic time is used, so that changes of the local clock do not matter
}

// Clock returns the current time of another node's wall clock. It is extrapolated from the last reading by
// ConfirmTerms.
func (n *Net) Clock(nodeID string) (time.Time, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	r, ok := n.clocks[nodeID]
	return r.wall.Add(time.Since(r.at)), ok
}

// ServerOptions returns the options for the gRPC server that is passed to Register. The server cannot have other
// services.
func (n *Net) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		n.serverCreds(), grpc.ConnectionTimeout(handshakeTime),
		grpc.ForceServerCodecV2(bytesCodec{}), grpc.MaxRecvMsgSize(maxMessage),
		grpc.WaitForHandlers(true), // because what they use is closed after the server
		grpc.InitialWindowSize(streamWindow), grpc.InitialConnWindowSize(connWindow),
		// Clients send pings on idle connections. Without this option, the server would treat them as an attack.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingInterval / 2, PermitWithoutStream: true}),
		// The server's pings detect nodes that are gone, or that hang while they send a snapshot.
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
	*b = data.Materialize() // a copy, because log entries refer to it for long
	return nil
}

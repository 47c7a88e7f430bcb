package raftnet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/keepalive"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// peer holds the outgoing connections and streams to one other node. They are created on first use.
type peer struct {
	net *Net
	id  string

	mu      sync.Mutex
	addr    string
	conns   [numConns]*grpc.ClientConn
	streams [numStreams]*stream
	closed  bool
}

// Indexes of the connections to a peer. Traffic is separated so that large messages do not delay heartbeats.
const (
	entryConn   = iota // stream for the log entries of all Raft groups
	controlConn        // stream for heartbeats, votes and term queries
	callConn           // unary calls
	bulkConn           // snapshots and fetches
	numConns

	numStreams = callConn // only entryConn and controlConn carry a stream of frames
)

// gRPC flow control windows, in bytes. Fixed windows disable gRPC's bandwidth estimation, which would send a ping with
// almost every message.
const (
	streamWindow = 8 << 20
	connWindow   = 16 << 20
)

const (
	// connectTimeout bounds a connection attempt.
	connectTimeout = 2 * time.Second
	// maxReconnectDelay caps the backoff between connection attempts. It is short because a returning node may be needed
	// for a quorum.
	maxReconnectDelay = 200 * time.Millisecond
	// pingInterval and pingTimeout are the keepalive settings, which determine how soon a dead connection is detected.
	// The interval is the shortest that gRPC allows.
	pingInterval = 10 * time.Second
	pingTimeout  = 5 * time.Second
)

// conn returns the connection with the given index. If the peer's address has changed, all its connections are replaced.
func (p *peer) conn(connIndex int) (*grpc.ClientConn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.connLocked(connIndex)
}

func (p *peer) connLocked(connIndex int) (*grpc.ClientConn, error) {
	if p.closed {
		return nil, ErrClosed
	}

	addr, ok := p.net.locate(p.id)
	if !ok || addr == "" {
		return nil, fmt.Errorf("%w: %s", ErrNoAddress, p.id)
	}

	if addr != p.addr {
		p.closeConns()
		p.addr = addr
	}

	if p.conns[connIndex] != nil {
		return p.conns[connIndex], nil
	}

	c, err := p.net.dial(p.id, addr)
	if err != nil {
		return nil, err
	}

	p.conns[connIndex] = c
	return c, nil
}

// dial returns a client for the node at addr. The client connects lazily, on its first request.
func (n *Net) dial(nodeID, addr string) (*grpc.ClientConn, error) {
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(n.dialCreds(nodeID)),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bytesCodec{}), grpc.MaxCallRecvMsgSize(maxMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxReconnectDelay},
			MinConnectTimeout: connectTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout, PermitWithoutStream: true}),
		grpc.WithInitialWindowSize(streamWindow), grpc.WithInitialConnWindowSize(connWindow),
		grpc.WithDisableServiceConfig(),
		grpc.WithNoProxy(), // ignore proxy settings in the environment
	}

	if n.cfg.Dial != nil {
		options = append(options, grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return n.cfg.Dial(ctx, addr)
		}))
	}

	c, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		return nil, fmt.Errorf("connect to node %s: %w", nodeID, err)
	}
	return c, nil
}

// closeConns closes all connections, which also closes their streams. p.mu must be held.
func (p *peer) closeConns() {
	for i, c := range p.conns {
		if c != nil {
			_ = c.Close() // fails only if the connection is already closed
			p.conns[i] = nil
		}
	}
}

func (p *peer) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	p.closeConns()
}

// send enqueues a request on a stream without blocking. Use call.wait to wait for the response.
func (p *peer) send(connIndex int, f *frame) (*call, error) {
	s, err := p.open(connIndex)
	if err != nil {
		return nil, err
	}
	return s.send(f)
}

// open returns the stream on the given connection, and starts a new one if there is none or the last one has closed.
func (p *peer) open(connIndex int) (*stream, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	conn, err := p.connLocked(connIndex)
	if err != nil {
		return nil, err
	}

	if s := p.streams[connIndex]; s != nil && s.conn == conn && s.ctx.Err() == nil {
		return s, nil
	}

	s := &stream{
		net:       p.net,
		to:        p.id,
		connIndex: connIndex,
		conn:      conn,
		queue:     newQueue(p.net.cfg.Heartbeat / ticksPerHeartbeat),
		calls:     make(map[uint64]*call),
	}
	s.ctx, s.cancel = context.WithCancel(p.net.withIdentity(p.net.ctx, p.id))

	addr := p.addr
	if !p.net.spawn(func() { s.run(p.net.log.With("peer", p.id, "address", addr)) }) {
		s.cancel()
		return nil, ErrClosed
	}

	p.streams[connIndex] = s
	return s, nil
}

// stream is the client side of a stream of frames. It sends requests and matches the responses to them by id. A stream
// never reconnects; peer.open replaces it after it has closed.
type stream struct {
	net       *Net
	to        string // node id
	connIndex int
	conn      *grpc.ClientConn
	ctx       context.Context // canceled when the stream closes
	cancel    context.CancelFunc
	queue     *queue

	mu     sync.Mutex
	lastID uint64           // id of the most recent request
	calls  map[uint64]*call // requests in flight, by id
}

// run serves the stream until it closes, and then fails all requests in flight.
func (s *stream) run(log *slog.Logger) {
	reason := s.serve()
	s.net.checkExpelled(reason)
	s.cancel()
	if errors.Is(reason, wire.ErrCorrupt) {
		log.Error("cannot decode a message from another node", "error", reason)
	}

	// Close the queue first, so that no call is missed: a concurrent send either fails, or has already added its call to s.calls.
	s.queue.close()
	s.mu.Lock()
	calls := s.calls
	s.calls = make(map[uint64]*call)
	s.mu.Unlock()

	for _, c := range calls {
		c.err = fmt.Errorf("%w: %w", errStreamEnded, reason)
		close(c.done)
	}
}

// serve opens the gRPC stream, starts its writer, and dispatches responses. It returns the reason why the stream closed.
func (s *stream) serve() error {
	connectTimer := time.AfterFunc(connectTimeout, s.cancel)

	// The entry stream waits for the connection to become ready, because Raft backs off after a failed append. The
	// control stream fails fast, since the next heartbeat follows soon.
	client, err := s.conn.NewStream(s.ctx, &framesDesc, methodFrames, grpc.WaitForReady(s.connIndex == entryConn))
	if !connectTimer.Stop() && err == nil {
		err = errTimeout
	}
	if err != nil {
		return fmt.Errorf("connect: %w", err)
	}

	var writer sync.WaitGroup
	defer writer.Wait()
	defer s.cancel()

	writer.Go(func() {
		defer s.cancel()
		_ = s.queue.write(s.ctx, client.SendMsg) // RecvMsg below reports the failure
	})

	for {
		var b []byte
		if err := client.RecvMsg(&b); err != nil {
			return err
		}

		err := readFrames(b, func(f *frame) error {
			if c := s.removeCall(f.id); c != nil {
				c.finish(f)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
}

// send assigns f an id, registers a call for the response, and enqueues f.
func (s *stream) send(f *frame) (*call, error) {
	c := &call{stream: s, done: make(chan struct{})}
	s.mu.Lock()
	s.lastID++
	c.id = s.lastID
	f.id = s.lastID
	s.calls[c.id] = c
	s.mu.Unlock()

	push := s.queue.push
	if f.deferrable {
		push = s.queue.pushDeferred
	}

	if err := s.net.push(s.to, f, push); err != nil {
		s.removeCall(c.id)
		return nil, err
	}
	return c, nil
}

// removeCall unregisters and returns the call with the given id, or nil if it has already completed or been abandoned.
func (s *stream) removeCall(id uint64) *call {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.calls[id]
	delete(s.calls, id)
	return c
}

// call is an in-flight request. The goroutine that removes it from stream.calls owns it: only that goroutine may set body or
// err, and close done.
type call struct {
	stream *stream
	id     uint64
	done   chan struct{}
	body   []byte
	err    error
}

// finish completes the call with the response frame f.
func (c *call) finish(f *frame) {
	switch f.kind {
	case kindResponse:
		c.body = f.body
	case kindFailure:
		c.err = fmt.Errorf("raftnet: error from peer: %s", f.body)
	default:
		c.err = fmt.Errorf("raftnet: unexpected response of kind %d", f.kind)
	}

	close(c.done)
}

// wait returns the body of the response. It abandons the call with errTimeout after timeout, or with ErrClosed as soon as
// either of the two channels is closed.
func (c *call) wait(timeout time.Duration, stop, closed <-chan struct{}) ([]byte, error) {
	t := time.NewTimer(timeout)
	defer t.Stop()

	err := ErrClosed
	select {
	case <-c.done:
		return c.body, c.err
	case <-stop:
	case <-closed:
	case <-t.C:
		err = errTimeout
	}

	c.stream.removeCall(c.id)
	return nil, err
}

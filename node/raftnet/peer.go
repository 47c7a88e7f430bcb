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

// peer has the connections and streams to another node.
type peer struct {
	n  *Net
	id string

	mu      sync.Mutex
	addr    string
	conns   [conns]*grpc.ClientConn
	streams [streams]*stream
	closed  bool
}

// Connections to a node. Separate ones are used so that large messages do not delay heartbeats.
const (
	entryConn = iota // stream for the entries of all groups
	beatConn         // stream for heartbeats, votes and term queries
	callConn         // unary calls
	bulkConn         // snapshots
	conns

	streams = callConn // the connections before it have a stream
)

// Windows of gRPC's flow control. They are fixed, because gRPC would otherwise send a ping with almost every message to
// measure the bandwidth, which costs as much as the message.
const (
	streamWindow = 8 << 20
	connWindow   = 16 << 20
)

const (
	// connectTimeout is the maximum time for connecting.
	connectTimeout = 2 * time.Second
	// maxReconnect is the maximum pause between two attempts to connect. It is short, because a node that returns may
	// be needed for a majority.
	maxReconnect = 200 * time.Millisecond
	// pingInterval and pingTimeout determine how soon a broken connection is detected. gRPC does not allow a shorter
	// interval.
	pingInterval = 10 * time.Second
	pingTimeout  = 5 * time.Second
)

// conn returns a connection. If the node's address has changed, all connections are replaced.
func (p *peer) conn(which int) (*grpc.ClientConn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.connLocked(which)
}

func (p *peer) connLocked(which int) (*grpc.ClientConn, error) {
	if p.closed {
		return nil, ErrClosed
	}

	addr, ok := p.n.locate(p.id)
	if !ok || addr == "" {
		return nil, fmt.Errorf("%w: %s", ErrNoAddress, p.id)
	}

	if addr != p.addr {
		p.closeConns()
		p.addr = addr
	}

	if p.conns[which] != nil {
		return p.conns[which], nil
	}

	c, err := p.n.dial(p.id, addr)
	if err != nil {
		return nil, err
	}

	p.conns[which] = c
	return c, nil
}

// dial returns a connection to a node at an address. It is opened by the first request.
func (n *Net) dial(nodeID, addr string) (*grpc.ClientConn, error) {
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(n.dialCreds(nodeID)),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bytesCodec{}), grpc.MaxCallRecvMsgSize(maxMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxReconnect},
			MinConnectTimeout: connectTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout, PermitWithoutStream: true}),
		grpc.WithInitialWindowSize(streamWindow), grpc.WithInitialConnWindowSize(connWindow),
		grpc.WithDisableServiceConfig(),
		grpc.WithNoProxy(), // ignore proxy settings in the environment
	}

	if n.cfg.Dial != nil {
		options = append(options, grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) { return n.cfg.Dial(ctx, addr) }))
	}

	c, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		return nil, fmt.Errorf("connect to node %s: %w", nodeID, err)
	}
	return c, nil
}

func (p *peer) closeConns() {
	for i, c := range p.conns {
		if c != nil {
			_ = c.Close() // the error does not matter: its streams end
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

// send sends a request on a stream. It does not wait for the connection or the response; call.wait does.
func (p *peer) send(which int, f *frame) (*call, error) {
	s, err := p.open(which)
	if err != nil {
		return nil, err
	}
	return s.send(f)
}

// open returns the current stream, or opens a new one if it has ended.
func (p *peer) open(which int) (*stream, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	conn, err := p.connLocked(which)
	if err != nil {
		return nil, err
	}

	if s := p.streams[which]; s != nil && s.conn == conn && s.ctx.Err() == nil {
		return s, nil
	}

	s := &stream{n: p.n, to: p.id, which: which, conn: conn, queue: newQueue(p.n.cfg.Heartbeat / ticksPerHeartbeat), calls: make(map[uint64]*call)}
	s.ctx, s.end = context.WithCancel(p.n.outgoing(p.n.ctx, p.id))

	addr := p.addr
	if !p.n.spawn(func() { s.run(p.n.log.With("peer", p.id, "address", addr)) }) {
		s.end()
		return nil, ErrClosed
	}

	p.streams[which] = s
	return s, nil
}

// stream is a stream to a node. After it has ended, it is replaced by a new one.
type stream struct {
	n     *Net
	to    string // node id
	which int
	conn  *grpc.ClientConn
	ctx   context.Context // ends with the stream
	end   context.CancelFunc
	queue *queue

	mu    sync.Mutex
	next  uint64
	calls map[uint64]*call
}

// run connects and handles the stream until it ends. Then all calls in progress fail.
func (s *stream) run(log *slog.Logger) {
	reason := s.serve()
	s.n.heed(reason)
	s.end()
	if errors.Is(reason, wire.ErrCorrupt) {
		log.Error("cannot decode a message from another node", "error", reason)
	}

	s.queue.close() // before the calls are taken, so that no new call is missed
	s.mu.Lock()
	calls := s.calls
	s.calls = make(map[uint64]*call)
	s.mu.Unlock()

	for _, c := range calls {
		c.err = fmt.Errorf("%w: %w", errStreamEnded, reason)
		close(c.done)
	}
}

func (s *stream) serve() error {
	late := time.AfterFunc(connectTimeout, s.end)

	// Entries wait for the connection, because Raft makes a pause after a failed append. Heartbeats can fail, because
	// the next one comes soon.
	client, err := s.conn.NewStream(s.ctx, &framesDesc, methodFrames, grpc.WaitForReady(s.which == entryConn))
	if !late.Stop() && err == nil {
		err = errTimeout
	}
	if err != nil {
		return fmt.Errorf("connect: %w", err)
	}

	var writer sync.WaitGroup
	defer writer.Wait()
	defer s.end()

	writer.Go(func() {
		defer s.end()
		_ = s.queue.write(s.ctx, client.SendMsg) // the reader gets the reason of a failure
	})

	for {
		var b []byte
		if err := client.RecvMsg(&b); err != nil {
			return err
		}

		err := readFrames(b, func(f *frame) error {
			if c := s.forget(f.id); c != nil {
				c.finish(f)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
}

func (s *stream) send(f *frame) (*call, error) {
	c := &call{s: s, done: make(chan struct{})}
	s.mu.Lock()
	s.next++
	c.id, f.id = s.next, s.next
	s.calls[c.id] = c
	s.mu.Unlock()

	push := s.queue.push
	if f.patient {
		push = s.queue.pushPatient
	}

	if err := s.n.push(s.to, f, push); err != nil {
		s.forget(c.id)
		return nil, err
	}
	return c, nil
}

func (s *stream) forget(id uint64) *call {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.calls[id]
	delete(s.calls, id)
	return c
}

// call is a request that waits for its response.
type call struct {
	s    *stream
	id   uint64
	done chan struct{}
	body []byte
	err  error
}

func (c *call) finish(f *frame) {
	switch f.kind {
	case kindAnswer:
		c.body = f.body
	case kindFailure:
		c.err = fmt.Errorf("raftnet: error of the other node: %s", f.body)
	default:
		c.err = fmt.Errorf("raftnet: unexpected response of kind %d", f.kind)
	}

	close(c.done)
}

// wait waits for the response, for at most d or until one of the channels is closed.
func (c *call) wait(d time.Duration, stop, closed <-chan struct{}) ([]byte, error) {
	t := time.NewTimer(d)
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

	c.s.forget(c.id)
	return nil, err
}

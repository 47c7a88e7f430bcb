// Package conn is the transport of the SDK. It finds the leader of each shard, packs operations into frames, and
// retries frames until they are answered. The packages of the data types build on it. Programs use package client
// instead.
package conn

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Config configures a Conn. client.Config describes the fields.
type Config struct {
	Addrs        []string
	HTTPURLs     []string
	Timeout      time.Duration
	DialTimeout  time.Duration
	AllowOffline bool
	Creds        credentials.TransportCredentials
	Dial         func(ctx context.Context, addr string) (net.Conn, error)
	Tracer       Tracer
	OnWarning    func(ctx context.Context, warning string)

	APIKey            string
	Token             func(context.Context) (string, error)
	AllowPlaintextKey bool
	TLS               *tls.Config
	TLSFiles          TLSFiles
}

// Conn is a connection to a cluster. It is safe for concurrent use.
type Conn struct {
	cfg          Config
	creds        credentials.TransportCredentials
	id           [16]byte
	routes       atomic.Pointer[routes]
	unresponsive unresponsiveNodes
	excluded     sync.Map     // addresses of nodes that a recovery of the cluster has left behind
	polls        atomic.Int32 // calls of LongPoll in progress

	received       receivedMaps
	foreignOrigins map[string]bool // the origins of other clusters that have run beside this one; guarded by refreshing
	isChecking     atomic.Bool     // whether suspect is checking a node

	transport *http.Transport // of transfers

	online           chan struct{} // closed when a node has answered for the first time
	refreshRequested chan struct{} // signals that the cluster map should be fetched

	ctx        context.Context
	stop       context.CancelFunc
	goroutines sync.WaitGroup

	mu       sync.Mutex
	conns    map[string]*grpc.ClientConn
	streams  map[string]*stream
	batchers map[batcherKey]*batcher
	closed   bool

	operations  sync.Pool     // of *operation; not global, because their channels must stay in one synctest bubble
	refreshing  chan struct{} // a mutex with a context: full while a goroutine fetches the cluster map
	fetches     int           // how often nextFetchTargets had to choose; guarded by refreshing
	refreshedAt time.Time     // when the cluster map was last fetched; guarded by mu
}

type batcherKey struct {
	shard uint32
	query bool
}

const (
	defaultTimeout     = 10 * time.Second
	maxTimeout         = 60 * time.Second
	defaultDialTimeout = 10 * time.Second
)

// Dial connects to a cluster and waits until a node answers.
func Dial(ctx context.Context, cfg Config) (*Conn, error) {
	if len(cfg.Addrs) == 0 {
		return nil, fmt.Errorf("%w: no addresses", ErrInvalid)
	}
	if cfg.Timeout <= 0 {
		cfg.Timeout = defaultTimeout
	}

	cfg.Timeout = min(cfg.Timeout, maxTimeout)
	if cfg.AllowOffline && cfg.DialTimeout == 0 {
		cfg.DialTimeout = time.Second
	}

	c := &Conn{
		cfg: cfg, conns: make(map[string]*grpc.ClientConn), streams: make(map[string]*stream), batchers: make(map[batcherKey]*batcher),
		refreshing: make(chan struct{}, 1), online: make(chan struct{}), refreshRequested: make(chan struct{}, 1),
		foreignOrigins: make(map[string]bool),
	}

	var err error
	if c.creds, err = cfg.transport(); err == nil {
		err = c.checkToken()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}

	c.operations.New = func() any { return &operation{done: make(chan struct{}, 1)} }
	_, _ = rand.Read(c.id[:]) // never fails: crypto/rand stops the process instead
	c.ctx, c.stop = context.WithCancel(context.Background())
	c.transport = c.newTransport()
	c.routes.Store(offlineRoutes())

	if cfg.TLSFiles != (TLSFiles{}) {
		c.Go(c.reloadTLS)
	}

	if err := c.waitForCluster(ctx, cfg.DialTimeout); err != nil && (!cfg.AllowOffline || Denied(err)) {
		_ = c.Close()
		return nil, err
	}

	c.Go(c.refreshLoop)
	c.Go(c.watchNodes)
	return c, nil
}

// waitForCluster tries to fetch the cluster map until a node answers, or refuses the client. The limit is as Config.DialTimeout.
func (c *Conn) waitForCluster(ctx context.Context, limit time.Duration) error {
	if _, bounded := ctx.Deadline(); limit == 0 && !bounded {
		limit = defaultDialTimeout
	}

	if limit > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}

	begun := time.Now()
	var reason error // from the last round that ctx did not cut short
	for pause := 10 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		err := c.refresh(ctx)
		if err == nil || Denied(err) {
			return err
		}
		if limit >= 0 && len(c.cfg.Addrs) == 1 && errors.Is(err, ErrHandshake) {
			return fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		if reason == nil || ctx.Err() == nil {
			reason = err
		}

		if sleep.For(ctx, pause) != nil {
			return fmt.Errorf("%w: no node answered within %v: %w (check that a cluster is running and that these are its gRPC addresses; "+
				"`holdfast dev` starts one at 127.0.0.1:7400)", ErrUnavailable, time.Since(begun).Round(time.Millisecond), reason)
		}
	}
}

// Close closes all connections. Pending operations fail.
func (c *Conn) Close() error {
	c.mu.Lock()
	if c.closed {
		c.mu.Unlock()
		return nil
	}

	c.closed = true
	lanes := c.batchers
	streams := c.streams
	conns := c.conns
	c.mu.Unlock()

	c.transport.CloseIdleConnections()
	c.stop()

	for _, l := range lanes {
		l.close()
	}

	for _, s := range streams {
		s.cancel()
	}

	var errs []error
	for _, conn := range conns {
		errs = append(errs, conn.Close())
	}
	c.goroutines.Wait()
	return errors.Join(errs...)
}

// Done returns a channel that Close closes.
func (c *Conn) Done() <-chan struct{} { return c.ctx.Done() }

// Go runs f on a new goroutine. Close cancels the context of f and waits for f to return. After Close, Go does nothing.
func (c *Conn) Go(f func(ctx context.Context)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closed {
		c.goroutines.Go(func() { f(c.ctx) })
	}
}

// node returns the connection to an address. It creates the connection if there is none.
func (c *Conn) node(addr string) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nodeLocked(addr)
}

func (c *Conn) nodeLocked(addr string) (*grpc.ClientConn, error) {
	if c.closed {
		return nil, ErrClosed
	}
	if conn := c.conns[addr]; conn != nil {
		return conn, nil
	}

	options := []grpc.DialOption{
		grpc.WithTransportCredentials(c.creds),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 2 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		// The response to a frame with hundreds of queries can exceed gRPC's default limit of 4 MiB. Retrying would not
		// help.
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(codec.GRPC{}), grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithInitialWindowSize(1 << 20), grpc.WithInitialConnWindowSize(4 << 20),
		grpc.WithPerRPCCredentials(clusterHeader{c}),
		grpc.WithDisableServiceConfig(),
		grpc.WithChainUnaryInterceptor(c.passWarnings),
	}

	if c.hasToken() {
		options = append(options, grpc.WithPerRPCCredentials(bearer{&c.cfg, c.checkPrivate(addr)}))
	}
	if c.cfg.Tracer != nil {
		options = append(options, grpc.WithUnaryInterceptor(c.invokeTraced))
	}
	if c.cfg.Dial != nil {
		options = append(options, grpc.WithContextDialer(c.cfg.Dial))
	}

	conn, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		return nil, fmt.Errorf("%w: address %q: %w", ErrInvalid, addr, err)
	}

	c.conns[addr] = conn
	return conn, nil
}

// retireLocked forgets the connection to an address, and closes it when the calls in progress have had time to finish.
// The Conn must not be closed.
func (c *Conn) retireLocked(addr string) {
	conn := c.conns[addr]
	delete(c.conns, addr)
	delete(c.streams, addr)

	c.goroutines.Go(func() {
		_ = sleep.For(c.ctx, maxTimeout)
		_ = conn.Close()
	})
}

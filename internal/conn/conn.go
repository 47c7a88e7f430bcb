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

	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Config configures a Conn. The fields are documented on client.Config.
type Config struct {
	Addrs        []string
	NoDiscovery  bool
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
	// Set by Dial and constant afterwards.
	cfg       Config
	creds     credentials.TransportCredentials
	id        [16]byte        // random client ID, under which shards deduplicate this client's frames
	transport *http.Transport // for uploads and downloads
	clock     *timeskip.Clock // nil unless a test skips time

	// These fields do their own synchronization.
	routes             atomic.Pointer[routes]
	unresponsive       unresponsiveNodes
	reachability       *reachability
	received           receivedMaps
	excluded           sync.Map     // set of addresses of nodes that were excluded by a recovery from quorum loss
	polls              atomic.Int32 // number of LongPoll calls in progress
	healthCheckRunning atomic.Bool  // whether checkInBackground is running
	operations         sync.Pool    // of *operation; not global, because their channels must stay in one synctest bubble

	online           chan struct{} // closed when the first cluster map has arrived
	refreshRequested sleep.Wakeup  // wakes refreshLoop

	ctx        context.Context // canceled by Close
	stop       context.CancelFunc
	goroutines sync.WaitGroup

	// refreshing is a mutex that can be awaited with a context. It is locked by sending to it, is held while a goroutine fetches the
	// cluster map, and guards the two fields below it.
	refreshing     chan struct{}
	fetches        int             // round-robin position of nextFetchTargets
	foreignOrigins map[string]bool // origin IDs of other clusters that were seen running at the same time as this one

	mu          sync.Mutex
	conns       map[string]*grpc.ClientConn // by address
	streams     map[string]*stream          // by address
	batchers    map[batcherKey]*batcher
	openStreams map[*grpc.ClientConn]int // number of streams from NewStream that have not ended
	retired     int                      // number of retired connections that are still open
	redialedAt  time.Time                // when redial last replaced a connection
	refreshedAt time.Time                // when the cluster map was last fetched
	closed      bool
	beforeClose []func(context.Context)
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

// Dial connects to a cluster and waits until a node returns the cluster map. It returns ErrInvalid for a bad configuration,
// ErrUnauthenticated or ErrPermission if the credential is rejected, and ErrUnavailable if no node responds in time and
// Config.AllowOffline is not set.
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
		cfg:              cfg,
		reachability:     newReachability(),
		clock:            timeskip.FromContext(ctx),
		online:           make(chan struct{}),
		refreshRequested: sleep.NewWakeup(),
		refreshing:       make(chan struct{}, 1),
		foreignOrigins:   make(map[string]bool),
		conns:            make(map[string]*grpc.ClientConn),
		streams:          make(map[string]*stream),
		openStreams:      make(map[*grpc.ClientConn]int),
		batchers:         make(map[batcherKey]*batcher),
	}

	var err error
	if c.creds, err = cfg.transport(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if err := c.checkToken(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}

	c.operations.New = func() any { return &operation{done: make(chan struct{}, 1)} }
	_, _ = rand.Read(c.id[:]) // never fails: crypto/rand crashes the process instead
	c.ctx, c.stop = context.WithCancel(context.Background())
	c.transport = c.newTransport()
	c.routes.Store(offlineRoutes())

	if cfg.TLSFiles != (TLSFiles{}) {
		c.Go(c.reloadTLS)
	}

	if err := c.waitForCluster(ctx, cfg.DialTimeout); err != nil {
		// AllowOffline tolerates an unreachable cluster, but not a rejected credential.
		if !cfg.AllowOffline || IsAuthError(err) {
			_ = c.Close()
			return nil, err
		}
	}

	c.Go(c.refreshLoop)
	c.Go(c.watchNodes)
	return c, nil
}

// waitForCluster fetches the cluster map, with exponential backoff, until a node returns it or rejects the credential.
// A positive limit is the timeout. With a negative limit, only ctx bounds the wait. Zero means defaultDialTimeout unless ctx has a
// deadline.
func (c *Conn) waitForCluster(ctx context.Context, limit time.Duration) error {
	if _, hasDeadline := ctx.Deadline(); limit == 0 && !hasDeadline {
		limit = defaultDialTimeout
	}

	if limit > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}

	start := time.Now()
	var lastErr error // error of the last attempt that ctx did not interrupt
	for pause := retryBackoff(); ; {
		err := c.refresh(ctx)
		if err == nil {
			return nil
		}

		// Waiting does not fix a rejected credential, or a TLS mismatch with the only configured node.
		if IsAuthError(err) {
			return err
		}
		if limit >= 0 && len(c.cfg.Addrs) == 1 && errors.Is(err, ErrHandshake) {
			return fmt.Errorf("%w: %w", ErrUnavailable, err)
		}

		if lastErr == nil || ctx.Err() == nil {
			lastErr = err
		}

		if pause.Sleep(ctx) != nil {
			return fmt.Errorf("%w: no node responded within %v: %w (check that a cluster is running and that these are its gRPC addresses; "+
				"`holdfast dev` starts one at 127.0.0.1:7400)", ErrUnavailable, time.Since(start).Round(time.Millisecond), lastErr)
		}
	}
}

func retryBackoff() sleep.Backoff { return sleep.Backoff{Min: 10 * time.Millisecond, Max: time.Second} }

// Of returns the Conn behind the result of client.Client.Conn. It panics for any other connection. It lets the SDK's packages export
// constructors that name no internal type.
func Of(cc grpc.ClientConnInterface) *Conn {
	c, ok := cc.(*Conn)
	if !ok {
		panic(fmt.Sprintf("holdfast: got a connection of type %T, want the result of client.Client.Conn", cc))
	}
	return c
}

// SkipClock returns the clock of the cluster if holdfasttest has dialed the Conn and can skip time, and otherwise nil.
func (c *Conn) SkipClock() *timeskip.Clock { return c.clock }

// OnSkip registers a function that drops cached results. Until the Conn is closed, it is called before and after a test skips time.
func (c *Conn) OnSkip(drop func(context.Context)) {
	if c.clock != nil {
		context.AfterFunc(c.ctx, c.clock.OnWake(func() { drop(c.ctx) }))
	}
}

// BeforeClose registers a function that Close calls while the connections still work. All such functions share closeTimeout.
func (c *Conn) BeforeClose(f func(context.Context)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.beforeClose = append(c.beforeClose, f)
}

func (c *Conn) runBeforeClose() {
	c.mu.Lock()
	hooks := c.beforeClose
	c.beforeClose = nil
	c.mu.Unlock()

	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()

	for _, f := range hooks {
		f(ctx)
	}
}

// closeTimeout is how long Close lets the functions from BeforeClose run.
const closeTimeout = time.Second

// Close closes all connections, fails pending operations and waits for the Conn's goroutines. Closing twice is harmless.
func (c *Conn) Close() error {
	c.runBeforeClose()

	c.mu.Lock()
	if c.closed {
		c.mu.Unlock()
		return nil
	}

	c.closed = true
	batchers := c.batchers
	streams := c.streams
	conns := c.conns
	c.mu.Unlock()

	c.transport.CloseIdleConnections()
	c.stop()

	for _, b := range batchers {
		b.close()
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

// Done returns a channel that is closed when the Conn is closed.
func (c *Conn) Done() <-chan struct{} { return c.ctx.Done() }

// Go runs f on a new goroutine. Close cancels the context of f and waits for f to return. After Close, Go does nothing.
func (c *Conn) Go(f func(ctx context.Context)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closed {
		c.goroutines.Go(func() { f(c.ctx) })
	}
}

// node returns the gRPC connection to addr, creating it if necessary.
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
	if !c.mayDial(addr) {
		return nil, fmt.Errorf("%w: %q is not a configured address", ErrUnavailable, addr)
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
		grpc.WithChainUnaryInterceptor(c.reportWarnings),
	}

	if c.hasToken() {
		options = append(options, grpc.WithPerRPCCredentials(bearer{&c.cfg, c.checkTokenTransport(addr)}))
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

// retireLocked removes the connection to addr from the pool, and closes it once calls in progress have had time to finish.
// The caller must hold c.mu and have checked that the Conn is not closed.
func (c *Conn) retireLocked(addr string) {
	conn := c.conns[addr]
	delete(c.conns, addr)
	delete(c.streams, addr)
	c.retired++

	c.goroutines.Go(func() {
		// A stream such as a backup has no time limit.
		for sleep.For(c.ctx, maxTimeout) == nil {
			if !c.hasOpenStreams(conn) {
				break
			}
		}
		_ = conn.Close()

		c.mu.Lock()
		defer c.mu.Unlock()
		c.retired--
	})
}

// trackStream keeps conn open until done is called, even if it is retired. done may be called more than once.
func (c *Conn) trackStream(conn *grpc.ClientConn) (done func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.openStreams[conn]++

	return sync.OnceFunc(func() {
		c.mu.Lock()
		defer c.mu.Unlock()

		c.openStreams[conn]--
		if c.openStreams[conn] == 0 {
			delete(c.openStreams, conn)
		}
	})
}

func (c *Conn) hasOpenStreams(conn *grpc.ClientConn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.openStreams[conn] > 0
}

package rpc

import (
	"container/list"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// HandshakeTimeout is the maximum time between connecting and the first request of a client.
const HandshakeTimeout = 10 * time.Second

// healthReserve is the number of connections allowed beyond the busy limit, so that health checks succeed even when all
// other connections are busy.
const healthReserve = 4

// minIdle is how long an idle connection is protected from eviction by Accept. It gives a new client time to send its first
// request during a connection storm.
const minIdle = 50 * time.Millisecond

var errConnections = fmt.Errorf("%w: the maximum number of connections is busy", fsm.ErrOverloaded)

// LimitedListener is a listener that limits the number of open connections, so that enough file descriptors remain for storage
// and for other nodes. At the limit, a new connection evicts the one that has been idle longest. A connection is busy while
// it has requests in progress, as counted by this package's interceptors and middleware.
//
// If the wrapped listener is a preauth.Listener, that listener limits the unauthenticated connections, and a connection counts here
// only once it is authenticated. Public accounts share a lower limit, and their connections are evicted before those of
// clients with an API key.
type LimitedListener struct {
	net.Listener
	// maxBusy is the maximum number of busy connections.
	maxBusy int
	// maxPublic is the maximum number of connections, busy or idle, for all public accounts combined.
	maxPublic int
	closed    chan struct{}
	closeOnce func() error

	// mu guards the fields below, and the bookkeeping fields of every connection.
	mu          sync.Mutex
	idle        list.List // of *connection, longest idle first
	busy        int
	publicConns int
	byAccount   map[string]int // number of connections per public account
}

// LimitListener wraps l in a listener that allows at most maxBusy busy connections. Public clients may use three quarters of them.
func LimitListener(l net.Listener, maxBusy int) *LimitedListener {
	c := LimitPublicListener(l, maxBusy)
	c.maxPublic = max(maxBusy*3/4, 1)
	return c
}

// LimitPublicListener is like LimitListener, for a listener that serves only public clients. They may use all its connections.
func LimitPublicListener(l net.Listener, maxBusy int) *LimitedListener {
	c := &LimitedListener{Listener: l, maxBusy: maxBusy, maxPublic: maxBusy, closed: make(chan struct{}), byAccount: make(map[string]int)}
	c.closeOnce = sync.OnceValue(c.shutdown)
	return c
}

// Accept implements net.Listener.
func (l *LimitedListener) Accept() (net.Conn, error) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		// An unauthenticated connection stays under the preauth limits until connection.trust promotes it.
		c := &connection{Conn: raw, listener: l}
		if s, ok := raw.(*preauth.Conn); ok && !s.Trusted() {
			c.preauthConn = s
			c.unauthenticated.Store(true)
			return c, nil
		}

		wait, ok := l.admit(c)
		for wait > 0 {
			if sleep.ClosedWithin(wait, l.closed) {
				_ = raw.Close()
				return nil, net.ErrClosed
			}
			wait, ok = l.admit(c)
		}

		if ok {
			return c, nil
		}
		_ = raw.Close()
	}
}

// admit starts tracking c, evicting an idle connection if the listener is full. If it cannot, ok is false. A positive wait
// then means that the eviction candidate is still protected by minIdle, and the caller should retry after that long.
func (l *LimitedListener) admit(c *connection) (wait time.Duration, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.isFull() {
		old := l.nextToClose()
		if old == nil {
			return 0, false
		}

		if age := time.Since(old.idleSince); age < minIdle {
			return minIdle - age, false
		}
		old.evict()
	}

	c.markIdle()
	return 0, true
}

// isFull reports whether another connection would exceed the limit. The caller must hold l.mu.
func (l *LimitedListener) isFull() bool { return l.busy+l.idle.Len() >= l.maxBusy+healthReserve }

// isHalfFull reports whether the tracked connections amount to half of maxBusy. Unlike isFull, it takes l.mu itself.
func (l *LimitedListener) isHalfFull() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.busy+l.idle.Len() >= l.maxBusy/2
}

// nextToClose returns the next connection to evict, or nil if all are busy. It picks the connection that has been idle longest. If that
// one has presented a credential, an idle public connection is evicted in its place. The caller must hold l.mu.
func (l *LimitedListener) nextToClose() *connection {
	first := l.idle.Front()
	if first == nil {
		return nil
	}

	oldest, _ := first.Value.(*connection)
	if oldest.principal.Load() == nil || l.publicConns == 0 {
		return oldest
	}
	for e := first; e != nil; e = e.Next() {
		if c, _ := e.Value.(*connection); c.isPublic.Load() {
			return c
		}
	}
	return oldest
}

// Close implements net.Listener. It also closes connections that have never carried a request, because a graceful shutdown
// would otherwise wait for their first one.
func (l *LimitedListener) Close() error { return l.closeOnce() }

func (l *LimitedListener) shutdown() error {
	close(l.closed)
	err := l.Listener.Close()

	l.mu.Lock()
	defer l.mu.Unlock()

	for e := l.idle.Front(); e != nil; e = e.Next() {
		if c, _ := e.Value.(*connection); !c.served {
			_ = c.Conn.Close()
		}
	}
	return err
}

// connection is a connection accepted by a LimitedListener. It is unauthenticated, idle, busy or closed.
type connection struct {
	net.Conn
	listener    *LimitedListener
	preauthConn *preauth.Conn // nil unless the connection was unauthenticated when it was accepted

	// Guarded by listener.mu.
	idleElem        *list.Element // position in listener.idle; nil unless the connection is idle
	idleSince       time.Time
	requests        int         // requests that keep the connection busy
	served          bool        // has carried at least one request
	closed          bool        // closed and no longer counted
	account         string      // name of the public account, if isPublic is set
	credentialTimer *time.Timer // see watchCredential

	// Written under listener.mu, but may be read without it.
	unauthenticated atomic.Bool // still limited by preauth, and not counted by listener
	isPublic        atomic.Bool // the most recent request belonged to a public account

	handlers    atomic.Int32                     // HTTP requests in progress, including those that leave the connection idle
	recvTracker atomic.Pointer[recvTracker]      // nil for HTTP
	principal   atomic.Pointer[access.Principal] // from the most recently accepted credential
}

// isClosed reports whether the connection is closed. c may be nil.
func (c *connection) isClosed() bool {
	if c == nil {
		return false
	}
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()
	return c.closed
}

// evict closes the connection. The caller holds the listener's mutex.
func (c *connection) evict() {
	c.untrack()
	_ = c.Conn.Close()
}

// markIdle adds the connection to the end of the idle list. The caller holds the listener's mutex.
func (c *connection) markIdle() {
	c.idleElem = c.listener.idle.PushBack(c)
	c.idleSince = time.Now()
}

// untrack stops counting the connection. The caller holds the listener's mutex.
func (c *connection) untrack() {
	switch {
	case c.closed, c.unauthenticated.Load():
	case c.idleElem != nil:
		c.listener.idle.Remove(c.idleElem)
	default:
		c.listener.busy--
	}

	if c.credentialTimer != nil {
		c.credentialTimer.Stop()
	}

	c.leavePublic()
	c.idleElem = nil
	c.closed = true
}

// Close implements net.Conn.
func (c *connection) Close() error {
	c.listener.mu.Lock()
	c.untrack()
	c.listener.mu.Unlock()
	return c.Conn.Close()
}

// RemoteAddr implements net.Conn. The returned address points back to c, which lets a handler find its connection even when
// TLS or gRPC has wrapped it.
func (c *connection) RemoteAddr() net.Addr { return remoteAddr{c.Conn.RemoteAddr(), c} }

// remoteAddr is a client's address together with its connection.
type remoteAddr struct {
	net.Addr
	connection *connection
}

// beginRequest marks the connection behind addr as busy with one more request. The caller must call endRequest on the
// result, which is nil if the connection is not tracked. It returns an error if too many connections are busy.
func beginRequest(addr net.Addr) (*connection, error) {
	remote, ok := addr.(remoteAddr)
	if !ok || remote.connection.unauthenticated.Load() {
		return nil, nil // not tracked by a LimitedListener
	}

	c := remote.connection
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()

	overLimit := c.requests == 0 && c.listener.busy >= c.listener.maxBusy
	if c.closed || overLimit {
		return nil, serve.StatusOf(errConnections)
	}

	c.served = true
	c.addRequest()
	return c, nil
}

// addRequest counts a request, and moves the connection from idle to busy if it is the first. The caller must hold the
// listener's mutex.
func (c *connection) addRequest() {
	if c.requests == 0 && !c.closed {
		c.listener.idle.Remove(c.idleElem)
		c.idleElem = nil
		c.listener.busy++
	}
	c.requests++
}

// endRequest stops counting a request that has finished or is waiting for the client. c may be nil.
func (c *connection) endRequest() {
	if c == nil {
		return
	}

	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()

	c.requests--
	if c.requests == 0 && !c.closed {
		c.listener.busy--
		c.markIdle()
	}
}

// resumeRequest counts a request again after endRequest. It ignores the busy limit, because the request was already
// admitted. c may be nil.
func (c *connection) resumeRequest() {
	if c == nil {
		return
	}
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()
	c.addRequest()
}

// beginCall is beginRequest for a gRPC call. Health checks and WatchNodes streams do not make a connection busy.
func beginCall(ctx context.Context, method string) (*connection, error) {
	p, ok := peer.FromContext(ctx)
	if !ok || method == grpc_health_v1.Health_Check_FullMethodName {
		return nil, nil
	}
	if method == pb.Data_WatchNodes_FullMethodName {
		return nil, nil // even an idle SDK keeps this stream open, and tolerates losing it
	}
	return beginRequest(p.Addr)
}

// busyUnary is an interceptor that keeps the connection busy for the duration of a unary call.
func busyUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	c, err := beginCall(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	defer c.endRequest()
	return handle(ctx, req)
}

// BusyStreamInterceptor is an interceptor that keeps the connection busy for the duration of a stream. It is for gRPC servers whose
// listener comes from LimitListener.
func BusyStreamInterceptor(srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	c, err := beginCall(st.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	defer c.endRequest()
	return handle(srv, st)
}

type remoteKey struct{}

// WithConnection is the ConnContext for HTTP servers with a listener from LimitListener.
func WithConnection(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, remoteKey{}, c.RemoteAddr())
}

// busyHTTP keeps the connection busy while next runs, except when next is waiting for the client.
func busyHTTP(next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		addr, _ := r.Context().Value(remoteKey{}).(net.Addr)
		c, err := beginRequest(addr)
		if err != nil {
			writeProblem(w, r, err)
			return
		}
		defer c.endRequest()

		if c != nil {
			if r.Body != nil && r.Body != http.NoBody {
				r.Body = &trackedBody{r.Body, c}
			}
			w = trackedWriter{w, c}
		}

		next(w, r)
	})
}

// trackedWriter marks the connection idle during each write, so that clients that never read their responses can be evicted
// and cannot lock out others.
type trackedWriter struct {
	http.ResponseWriter
	c *connection
}

// Write implements http.ResponseWriter.
func (w trackedWriter) Write(p []byte) (int, error) {
	w.c.endRequest()
	defer w.c.resumeRequest()
	return w.ResponseWriter.Write(p)
}

// Unwrap is for http.ResponseController.
func (w trackedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// trackedBody marks the connection idle during each read, so that clients that never send their bodies can be evicted and
// cannot lock out others.
type trackedBody struct {
	io.ReadCloser
	c *connection
}

func (b *trackedBody) Read(p []byte) (int, error) {
	b.c.endRequest()
	defer b.c.resumeRequest()
	return b.ReadCloser.Read(p)
}

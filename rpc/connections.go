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
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// HandshakeTimeout is the maximum time between connecting and the first request of a client.
const HandshakeTimeout = 10 * time.Second

// healthReserve is the number of additional connections for health checks, so that they are answered even if all others
// are busy.
const healthReserve = 4

// minIdle is the minimum time that an idle connection stays open, so that clients can send their first request while
// many others connect.
const minIdle = 50 * time.Millisecond

var errConnections = fmt.Errorf("%w: the maximum number of connections is busy", fsm.ErrOverloaded)

// Connections is a listener that limits the number of open connections, so that enough file descriptors remain for
// storage and for other nodes. A new connection beyond the limit replaces the one that has been idle for longest. A
// connection is busy while it has requests. The interceptors and handlers of this package count them.
//
// The connections of strangers on a preauth.Listener are limited there, and only count here after trust.
// Those of public accounts have a lower limit together, and are closed before those of clients with a key.
type Connections struct {
	net.Listener
	// working is the maximum number of busy connections.
	working int
	// maxPublic is the maximum number of connections, busy or idle, of all public accounts together.
	maxPublic int
	closed    chan struct{}
	close     func() error

	mu        sync.Mutex
	idle      list.List // of *connection; the first has been idle for longest
	busy      int
	public    int
	byAccount map[string]int // the connections of each public account
}

// Bound returns a listener with at most the given number of busy connections. Public clients may use three quarters of them.
func Bound(l net.Listener, working int) *Connections {
	c := BoundPublic(l, working)
	c.maxPublic = max(working*3/4, 1)
	return c
}

// BoundPublic is like Bound, for a listener that serves only public clients. They may use all its connections.
func BoundPublic(l net.Listener, working int) *Connections {
	c := &Connections{Listener: l, working: working, maxPublic: working, closed: make(chan struct{}), byAccount: make(map[string]int)}
	c.close = sync.OnceValue(c.shut)
	return c
}

// Accept implements net.Listener.
func (l *Connections) Accept() (net.Conn, error) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		c := &connection{Conn: raw, all: l}
		if s, ok := raw.(*preauth.Conn); ok && !s.Trusted() {
			c.stranger = s
			c.uncounted.Store(true)
			return c, nil
		}

		wait, ok := l.admit(c)
		for ; wait > 0; wait, ok = l.admit(c) {
			select {
			case <-time.After(wait):
			case <-l.closed:
				_ = raw.Close()
				return nil, net.ErrClosed
			}
		}

		if ok {
			return c, nil
		}
		_ = raw.Close()
	}
}

// admit adds a connection and closes an idle one if there are too many. It returns false if there is no room. If wait
// is not 0, the caller must try again after that time, because a connection became idle only recently.
func (l *Connections) admit(c *connection) (wait time.Duration, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.full() {
		old := l.nextToClose()
		if old == nil {
			return 0, false
		}

		if age := time.Since(old.since); age < minIdle {
			return minIdle - age, false
		}
		old.evict()
	}

	c.rest()
	return 0, true
}

func (l *Connections) full() bool { return l.busy+l.idle.Len() >= l.working+healthReserve }

func (l *Connections) isHalfFull() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.busy+l.idle.Len() >= l.working/2
}

// nextToClose returns the connection that has been idle for longest, or nil if all are busy. It spares clients with a key while
// public clients have idle connections. The caller holds the mutex.
func (l *Connections) nextToClose() *connection {
	first := l.idle.Front()
	if first == nil {
		return nil
	}

	oldest, _ := first.Value.(*connection)
	if oldest.caller.Load() == nil || l.public == 0 {
		return oldest
	}
	for e := first; e != nil; e = e.Next() {
		if c, _ := e.Value.(*connection); c.isPublic.Load() {
			return c
		}
	}
	return oldest
}

// Close implements net.Listener. It also closes connections that never had a request. Otherwise, a server that shuts
// down would wait for their first one.
func (l *Connections) Close() error { return l.close() }

func (l *Connections) shut() error {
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

// connection is a connection of a listener.
type connection struct {
	net.Conn
	all      *Connections
	place    *list.Element // in all.idle; nil while the connection is busy
	since    time.Time     // when it became idle
	requests int           // in progress
	served   bool          // it has had a request
	gone     bool          // it is closed and no longer counted

	stranger  *preauth.Conn
	uncounted atomic.Bool // it still belongs to a stranger; changed with the listener's mutex

	isPublic atomic.Bool  // its last request had a public account; changed with the listener's mutex
	account  string       // the name of that account
	handlers atomic.Int32 // HTTP requests in progress, including those that leave the connection idle

	intake atomic.Pointer[intake]           // nil for HTTP
	caller atomic.Pointer[access.Principal] // of the last credential that was accepted
	watch  *time.Timer                      // see watchCaller
}

// isGone reports whether the connection is closed. c may be nil.
func (c *connection) isGone() bool {
	if c == nil {
		return false
	}
	c.all.mu.Lock()
	defer c.all.mu.Unlock()
	return c.gone
}

// evict closes the connection. The caller holds the listener's mutex.
func (c *connection) evict() {
	c.leave()
	_ = c.Conn.Close()
}

// rest adds the connection to the end of the idle list. The caller holds the listener's mutex.
func (c *connection) rest() {
	c.place = c.all.idle.PushBack(c)
	c.since = time.Now()
}

// leave stops counting the connection. The caller holds the listener's mutex.
func (c *connection) leave() {
	switch {
	case c.gone, c.uncounted.Load():
	case c.place != nil:
		c.all.idle.Remove(c.place)
	default:
		c.all.busy--
	}

	if c.watch != nil {
		c.watch.Stop()
	}

	c.leavePublic()
	c.place = nil
	c.gone = true
}

// Close implements net.Conn.
func (c *connection) Close() error {
	c.all.mu.Lock()
	c.leave()
	c.all.mu.Unlock()
	return c.Conn.Close()
}

// RemoteAddr implements net.Conn. The address refers to the connection, so that begin can find the connection of a
// request, even through TLS.
func (c *connection) RemoteAddr() net.Addr { return remoteAddr{c.Conn.RemoteAddr(), c} }

type remoteAddr struct {
	net.Addr
	connection *connection
}

// begin counts a request on the connection with the remote address addr. The caller must call end when the request is
// answered. It returns an error if too many connections are busy.
func begin(addr net.Addr) (*connection, error) {
	remote, ok := addr.(remoteAddr)
	if !ok || remote.connection.uncounted.Load() {
		return nil, nil // no Connections listener counts it
	}

	c := remote.connection
	c.all.mu.Lock()
	defer c.all.mu.Unlock()

	if c.gone || (c.requests == 0 && c.all.busy >= c.all.working) {
		return nil, serve.StatusOf(errConnections)
	}

	c.served = true
	c.work()
	return c, nil
}

// work counts another request. The caller holds the listener's mutex.
func (c *connection) work() {
	if c.requests == 0 && !c.gone {
		c.all.idle.Remove(c.place)
		c.place = nil
		c.all.busy++
	}
	c.requests++
}

// end is called when a request is answered. c may be nil.
func (c *connection) end() {
	if c == nil {
		return
	}

	c.all.mu.Lock()
	defer c.all.mu.Unlock()

	if c.requests--; c.requests == 0 && !c.gone {
		c.all.busy--
		c.rest()
	}
}

// resume counts a request again after end. c may be nil.
func (c *connection) resume() {
	if c == nil {
		return
	}
	c.all.mu.Lock()
	defer c.all.mu.Unlock()
	c.work()
}

func beginCall(ctx context.Context, method string) (*connection, error) {
	p, ok := peer.FromContext(ctx)
	if !ok || method == grpc_health_v1.Health_Check_FullMethodName {
		return nil, nil
	}
	if method == pb.Data_WatchNodes_FullMethodName {
		return nil, nil // even an idle SDK has this stream, and can do without it
	}
	return begin(p.Addr)
}

func busyUnary(ctx context.Context, q any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	c, err := beginCall(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	defer c.end()
	return handle(ctx, q)
}

// BusyStream is an interceptor for gRPC servers with a listener from Bound. Their connections are busy while they have
// streams.
func BusyStream(srv any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	c, err := beginCall(st.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	defer c.end()
	return handle(srv, st)
}

type remoteKey struct{}

// WithConnection is the ConnContext for HTTP servers with a listener from Bound.
func WithConnection(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, remoteKey{}, c.RemoteAddr())
}

func busyHTTP(next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		addr, _ := r.Context().Value(remoteKey{}).(net.Addr)
		c, err := begin(addr)
		if err != nil {
			writeProblem(r.Context(), nil, nil, w, r, err)
			return
		}
		defer c.end()

		if c != nil && r.Body != nil && r.Body != http.NoBody {
			r.Body = &trackedBody{r.Body, c}
		}
		if c != nil {
			w = trackedWriter{w, c}
		}

		next(w, r)
	})
}

// trackedWriter writes a response. The connection is idle while it waits for the client to read. Otherwise, clients that never
// do would block others.
type trackedWriter struct {
	http.ResponseWriter
	c *connection
}

// Write implements http.ResponseWriter.
func (w trackedWriter) Write(p []byte) (int, error) {
	w.c.end()
	defer w.c.resume()
	return w.ResponseWriter.Write(p)
}

// Unwrap is for http.ResponseController.
func (w trackedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// trackedBody is the body of a request. The connection is idle while it waits for the client to send the body.
// Otherwise, clients that never send it would block others.
type trackedBody struct {
	io.ReadCloser
	c *connection
}

func (b *trackedBody) Read(p []byte) (int, error) {
	b.c.end()
	defer b.c.resume()
	return b.ReadCloser.Read(p)
}

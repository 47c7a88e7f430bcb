package rpc

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/frames"
	"github.com/holdfastdb/holdfast/rpc/operations/cluster"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

// Options configures a Server.
type Options struct {
	// Types are the data types to serve.
	Types   []serve.Type
	Metrics *Metrics
	Tracer  *tracing.Tracer // may be nil
	Auth    Auth
	// Creds secures gRPC; nil means plain text.
	Creds credentials.TransportCredentials
	// Keys encrypts session data. If it is nil, session data is stored unencrypted.
	Keys fieldcrypt.AEAD
	Log  *slog.Logger
	// Profiles serves net/http/pprof at /debug/pprof/.
	Profiles bool
	// Hosts lists the host names to accept in HTTP requests, in addition to localhost and IP addresses.
	Hosts []string
	// Origins lists the origins of web pages that may use the serve.Protocol. "*" allows all.
	Origins []string
	// TypeOptions, Memory, Web and Dial are passed on to the types; see serve.Env. Memory also sets the budget for requests.
	TypeOptions []serve.Options
	Memory      int
	Web         serve.Web
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	// Console creates the handler for all paths below ConsolePath, unless that is empty.
	Console     func(serve.ConsoleEnv) (serve.Console, error)
	ConsolePath string
}

// Server serves gRPC and REST for a node. It can be used before Open is called. Until then, health checks and metrics
// work, and all other requests fail with UNAVAILABLE.
type Server struct {
	// GRPC is ready to Serve.
	GRPC *grpc.Server
	// HTTP handles REST, health, metrics and the serve.Site.
	HTTP http.Handler
	// Public handles only the serve.Site.
	Public http.Handler
	// Routes handles only the serve.Route of the types.
	Routes http.Handler
	routes publicRoutes
	// transfers has the patterns in serve.Type.Transfers.
	transfers *http.ServeMux
	segments  segments
	options   Options
	budget    *budget.Budget
	starting  atomic.Pointer[string] // why the node is not open yet
	open      atomic.Pointer[services]
	opened    chan struct{} // closed when open is set
	// EndHTTPStreams ends event streams and long polls. An HTTP server that shuts down would wait for them.
	EndHTTPStreams func()
	httpStreams    context.Context
	closing        chan struct{} // closed when streams must end

	local, anonymous *access.Principal
	// forwardedFor returns the address of a client behind the trusted proxies. It is nil if there are none.
	forwardedFor func(*http.Request) string
}

// services has the services of an open node.
type services struct {
	node     cluster.Node
	rest     http.Handler
	site     serve.Site
	protocol http.Handler
	console  serve.Console
	table    *serve.Table
	frames   *frames.Server

	authenticate access.Authenticate
}

// maxRequest is the maximum size of a request in bytes, over HTTP and gRPC.
const maxRequest = 4 << 20

// idleTime is how long a gRPC connection without calls stays open. Clients reconnect when they need to.
const idleTime = 5 * time.Minute

// New returns a server for a node that is not open yet. Close must be called to stop it.
func New(o Options) *Server {
	s := &Server{options: o, budget: newBudget(o.Memory), segments: make(segments), opened: make(chan struct{}), closing: make(chan struct{})}
	s.httpStreams, s.EndHTTPStreams = context.WithCancel(context.Background())
	s.local = access.Unrestricted(access.LocalName)
	s.anonymous = &access.Principal{Name: access.AnonymousName, Grants: o.Auth.Anonymous, Public: true}

	if len(o.Web.TrustedProxies) > 0 {
		s.forwardedFor = forwarded.XForwardedFor(o.Web.TrustedProxies...)
	}

	s.Starting("it is opening its data directory")
	options := []grpc.ServerOption{
		grpc.MaxRecvMsgSize(maxRequest), grpc.ForceServerCodecV2(codec.GRPC{}),
		// gRPC buffers up to a window of data for each stream, even if nothing reads from the stream.
		grpc.MaxConcurrentStreams(maxStreams), grpc.MaxHeaderListSize(MaxHeaderBytes), grpc.InTapHandle(s.admitCall),
		grpc.StaticStreamWindowSize(streamWindow), grpc.InitialConnWindowSize(4 << 20),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 30 * time.Second, Timeout: 10 * time.Second, MaxConnectionIdle: idleTime}),
		grpc.ConnectionTimeout(HandshakeTimeout),
		grpc.ChainUnaryInterceptor(o.Metrics.unary, busyUnary, bounded),
		grpc.ChainStreamInterceptor(s.identifyStream, BusyStream, s.budgetedStream),
		grpc.WaitForHandlers(true), // so that the state is not closed while handlers still read it
	}

	if o.Tracer != nil {
		o.Metrics.requests.tracer = o.Tracer
		options = append(options, grpc.UnaryInterceptor(tracedUnary)) // runs before the chain
	}

	if o.Creds == nil {
		o.Creds = insecure.NewCredentials()
	}

	options = append(options, grpc.Creds(countingCredentials{o.Creds}))
	s.GRPC = grpc.NewServer(options...)

	for _, name := range s.serviceNames() {
		s.register(name)
	}

	s.registerHealth()
	s.routes, s.transfers = newPublicRoutes(o.Types), newTransfers(o.Types)
	reflection.Register(s.GRPC)
	s.HTTP = retriedIntakes(o.Types, s.admitted(s.forThisCluster(s.withRoutes(true, s.front()))))
	s.Public = s.admitted(s.visit(true))
	s.Routes = s.admitted(s.withRoutes(false, http.HandlerFunc(noRoute)))
	return s
}

// serviceNames lists the gRPC services of the cluster and of all data types.
func (s *Server) serviceNames() []protoreflect.FullName {
	names := slices.Clone(cluster.Services)
	for i := range s.options.Types {
		names = append(names, s.options.Types[i].Services...)
	}
	return names
}

// Open starts to serve requests for a node. It must be called only once.
func (s *Server) Open(n cluster.Node) error {
	o := s.options
	o.Web.Visitors = cmp.Or(o.Web.Visitors, new(visitor.Reader))

	env := serve.Env{
		Node: n, Log: o.Log, Tracer: o.Tracer, Cipher: fieldcrypt.New(o.Keys), Closing: s.closing, Draining: s.httpStreams.Done(),
		Reserved: s.segments.reserved, Types: o.Types, Options: o.TypeOptions, Memory: o.Memory, Web: o.Web, Dial: o.Dial,
	}

	table, err := serve.Open(env, o.Types...)
	if err != nil {
		return err
	}

	open := &services{node: n, table: table, frames: frames.New(n, table, s.budget, o.Metrics.frames, o.Tracer, s.closing)}
	if err := table.Add(env, cluster.Type(n, open.frames)); err != nil {
		return err
	}

	if open.rest, err = s.newREST(table); err != nil {
		return err
	}

	o.Metrics.registry.MustRegister(newShardCollector(n), cluster.NewCollector(n))
	o.Metrics.registry.MustRegister(budgetMetrics(s.budget)...)
	o.Metrics.registry.MustRegister(capMetrics(n, table)...)

	for i := range o.Types {
		if area := o.Types[i].Area; area != "" {
			o.Metrics.requests.expect(area)
		}
	}

	for _, service := range table.Services() {
		o.Metrics.registry.MustRegister(service.Metrics...)
		if service.Authenticate != nil {
			open.authenticate = service.Authenticate
		}
		if service.Site != nil {
			open.site = service.Site
		}
		if service.Protocol != nil {
			open.protocol = service.Protocol
		}
	}

	if err := s.openConsole(env, open); err != nil {
		table.Close()
		return err
	}

	s.open.Store(open)
	close(s.opened)
	return nil
}

// withoutReadDeadline removes the deadline for reading the request. Otherwise, net/http would end handlers that take
// longer.
func withoutReadDeadline(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(w).SetReadDeadline(time.Time{}) // an error means that there is no deadline
		h(w, r)
	}
}

// Close stops the server. Calls in progress can finish until ctx is done.
func (s *Server) Close(ctx context.Context) {
	open := s.open.Load()
	if open != nil {
		for _, service := range open.table.Services() {
			if service.Leave != nil {
				service.Leave(ctx)
			}
		}
	}

	s.EndHTTPStreams()
	close(s.closing)

	stopped := make(chan struct{})
	go func() {
		s.GRPC.GracefulStop()
		close(stopped)
	}()

	select {
	case <-stopped:
	case <-ctx.Done():
		s.GRPC.Stop()
		<-stopped
	}

	if open != nil {
		if open.console != nil {
			open.console.Close()
		}
		open.frames.Wait()
		open.table.Close()
	}
}

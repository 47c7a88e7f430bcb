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
	// Creds secures gRPC connections; nil means plaintext.
	Creds credentials.TransportCredentials
	// Keys encrypts session data. If it is nil, session data is stored unencrypted.
	Keys fieldcrypt.AEAD
	Log  *slog.Logger
	// Profiles, if not nil, serves /debug/pprof/ to admins. This package does not import net/http/pprof, because that would publish
	// profiles on the http.DefaultServeMux of every program that embeds a node.
	Profiles http.Handler
	// Hosts lists the host names to accept in HTTP requests, in addition to localhost and IP addresses.
	Hosts []string
	// Origins lists the origins of web pages that may use the serve.Protocol. "*" allows all.
	Origins []string
	// TypeOptions, Memory, Web and Dial are passed on to the types; see serve.Env. Memory also sets the budget for requests.
	TypeOptions []serve.Options
	Memory      int
	Web         serve.Web
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	// Console creates the handler for all paths below ConsolePath. An empty ConsolePath disables the console.
	Console     func(serve.ConsoleEnv) (serve.Console, error)
	ConsolePath string
}

// Server serves gRPC and REST for a node. It can accept requests before Open is called: until then, health checks and
// metrics work, and all other requests fail with UNAVAILABLE.
type Server struct {
	// GRPC has all services registered. The caller calls its Serve method.
	GRPC *grpc.Server
	// HTTP handles REST, health checks, metrics, the console and the serve.Site.
	HTTP http.Handler
	// Public handles only the serve.Site: the paths for web visitors, such as short links.
	Public http.Handler
	// Routes handles only the data types' public routes; see serve.Route.
	Routes http.Handler
	// CloseHTTPStreams closes event streams and long polls, which would otherwise delay an HTTP server's shutdown.
	CloseHTTPStreams func()

	// Set by New, and not reassigned afterwards.
	options   Options
	budget    *budget.Budget
	routes    publicRoutes
	transfers transferRoutes
	segments  segments          // first path segments of the node's own routes; New and Open add to it
	local     *access.Principal // for clients of a listener that requires no credential
	anonymous *access.Principal // for clients without a credential on a listener that requires one
	// forwardedFor returns the address of the client behind the trusted proxies. It is nil if none are configured.
	forwardedFor func(*http.Request) string

	// Lifecycle.
	starting    atomic.Pointer[string]   // why the node is not open yet
	open        atomic.Pointer[services] // nil until Open succeeds
	opened      chan struct{}            // closed once open is set
	httpStreams context.Context          // canceled by CloseHTTPStreams
	closing     chan struct{}            // closed by Close to stop all streams
}

// services is the part of a Server that exists only once the node is open. It is immutable after Open has published it.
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

// maxConnectionIdle is how long a gRPC connection without calls stays open. Clients reconnect when they need to.
const maxConnectionIdle = 5 * time.Minute

// New returns a server for a node that is not open yet. Close must be called to stop it.
func New(o Options) *Server {
	s := &Server{options: o, budget: newBudget(o.Memory), segments: make(segments), opened: make(chan struct{}), closing: make(chan struct{})}
	s.httpStreams, s.CloseHTTPStreams = context.WithCancel(context.Background())
	s.local = access.Unrestricted(access.LocalName)
	s.anonymous = &access.Principal{Name: access.AnonymousName, Grants: o.Auth.Anonymous, Public: true}

	if len(o.Web.TrustedProxies) > 0 {
		s.forwardedFor = forwarded.XForwardedFor(o.Web.TrustedProxies...)
	}

	s.SetStartupStatus("it is opening its data directory")
	options := []grpc.ServerOption{
		grpc.MaxRecvMsgSize(maxRequest), grpc.ForceServerCodecV2(codec.GRPC{}),
		// gRPC buffers up to a window of data for each stream, even if nothing reads from the stream.
		grpc.MaxConcurrentStreams(maxStreams), grpc.MaxHeaderListSize(MaxHeaderBytes), grpc.InTapHandle(s.admitCall),
		grpc.StaticStreamWindowSize(streamWindow), grpc.InitialConnWindowSize(4 << 20),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 30 * time.Second, Timeout: 10 * time.Second, MaxConnectionIdle: maxConnectionIdle}),
		grpc.ConnectionTimeout(HandshakeTimeout),
		grpc.ChainUnaryInterceptor(o.Metrics.unary, busyUnary, timeoutUnary),
		grpc.ChainStreamInterceptor(s.identifyStream, BusyStreamInterceptor, s.budgetedStream),
		grpc.WaitForHandlers(true), // so that the state is not closed while handlers still read it
	}

	if o.Tracer != nil {
		o.Metrics.requests.tracer = o.Tracer
		options = append(options, grpc.UnaryInterceptor(tracedUnary)) // runs before the chain
	}

	if o.Creds == nil {
		o.Creds = insecure.NewCredentials()
	}

	options = append(options, grpc.Creds(recvTrackingCredentials{o.Creds}))
	s.GRPC = grpc.NewServer(options...)

	for _, name := range s.serviceNames() {
		s.register(name)
	}

	s.registerHealth()
	reflection.Register(s.GRPC)

	s.routes = newPublicRoutes(o.Types)
	s.transfers = newTransfers(o.Types)
	s.HTTP = withRetryableStatus(o.Types, s.withAdmission(s.requireSameCluster(withValidEscapes(s.withRoutes(true, s.apiHandler())))))
	s.Public = s.withAdmission(s.siteHandler(true))
	s.Routes = s.withAdmission(withValidEscapes(s.withRoutes(false, http.HandlerFunc(noRoute))))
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

// Open opens the services of all data types on node n, and starts serving their requests. It must be called only once.
func (s *Server) Open(n cluster.Node) error {
	o := s.options
	o.Web.Visitors = cmp.Or(o.Web.Visitors, new(visitor.Classifier))

	env := serve.Env{
		Node: n, Log: o.Log, Tracer: o.Tracer, Cipher: fieldcrypt.New(o.Keys), Closing: s.closing, Draining: s.httpStreams.Done(),
		IsReservedPath: s.segments.reserved, Types: o.Types, Options: o.TypeOptions, Memory: o.Memory, Web: o.Web, Dial: o.Dial,
	}

	table, err := serve.Open(env, o.Types...)
	if err != nil {
		return err
	}

	open := &services{node: n, table: table, frames: frames.New(n, table, s.budget, o.Metrics.frames, o.Tracer, s.closing)}
	if err := table.Add(env, cluster.Type(n, open.frames)); err != nil {
		return err
	}

	if open.rest, err = s.newREST(table, serve.ClockOf(n)); err != nil {
		return err
	}

	o.Metrics.registry.MustRegister(shardCollector{n}, cluster.NewCollector(n))
	o.Metrics.registry.MustRegister(budgetMetrics(s.budget)...)
	o.Metrics.registry.MustRegister(capMetrics(n, table)...)

	for i := range o.Types {
		if area := o.Types[i].Area; area != "" {
			o.Metrics.requests.initArea(area)
		}
	}

	for _, service := range table.Services() {
		o.Metrics.registry.MustRegister(service.Metrics()...)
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

	// Publish the services only now that they are complete. Handlers read them without a lock.
	s.open.Store(open)
	close(s.opened)
	return nil
}

// withoutReadDeadline clears the connection's read deadline. Otherwise net/http would cancel a handler that runs past it.
func withoutReadDeadline(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(w).SetReadDeadline(time.Time{}) // fails only if deadlines are unsupported
		h(w, r)
	}
}

// Close shuts down the gRPC server and the services. Calls in progress may finish until ctx is done, and are then canceled.
// The caller is responsible for shutting down its HTTP servers.
func (s *Server) Close(ctx context.Context) {
	open := s.open.Load()
	if open != nil {
		for _, service := range open.table.Services() {
			if service.BeforeShutdown != nil {
				service.BeforeShutdown(ctx)
			}
		}
	}

	// Close the streams first, because a graceful stop would wait for them indefinitely.
	s.CloseHTTPStreams()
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

// Package process runs a node together with its gRPC and HTTP servers. It wires together the packages node and rpc, which
// do not import each other.
package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/rpc"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/backup"
	"github.com/holdfastdb/holdfast/rpc/operations/monitor"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

// Config configures a Process.
type Config struct {
	// Node configures the node. Start sets its addresses, data types and callbacks.
	Node node.Config
	// GRPC, HTTP and Peer are the addresses on which to listen. Port 0 means any free port.
	GRPC, HTTP, Peer string
	// Options are the settings of data types. A data type that is not listed uses its defaults.
	Options []serve.Options
	// Listeners are the ports of data types. A listener with an empty address is not opened.
	Listeners []serve.Listener
	// Auth requires credentials on loopback listeners too. All other listeners always require them.
	Auth bool
	// Anonymous are the grants of unauthenticated clients on listeners that require credentials.
	Anonymous []access.Grant
	// TLS secures the listeners for clients.
	TLS TLS
	// Limits apply per client address. Start sets Limits.Proxies.
	Limits preauth.Limits
	// TrustedProxies are the networks whose X-Forwarded-For header is trusted.
	TrustedProxies []netip.Prefix
	// GeoIP is the path of a MaxMind database that maps IP addresses to countries, or "" for none.
	GeoIP string
	// Advertise is the host at which clients and peers reach this node. Default: the host of each listen address.
	Advertise string
	// PeerAdvertise replaces Advertise for traffic between nodes.
	PeerAdvertise string
	// Listen opens a listener. Default: TCP.
	Listen func(ctx context.Context, addr string) (net.Listener, error)
	// Dial opens connections to notification providers. Default: TCP.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Profiles serves /debug/pprof/; see rpc.Options. It may be nil.
	Profiles http.Handler
	// Keys encrypts session data. If it is nil, session data is stored unencrypted.
	Keys fieldcrypt.AEAD
	// Credentials configures the admin key and OIDC.
	Credentials keys.Options
	// Console configures the web console.
	Console console.Options
	// Monitor configures diagnostics and the metrics history.
	Monitor monitor.Options
	// Backup configures backups.
	Backup backup.Options
	// Hosts lists the host names to accept in HTTP requests, in addition to localhost, IP addresses and Advertise.
	Hosts []string
	// Origins lists the origins of web pages that may evaluate feature flags. "*" allows all.
	Origins []string
	// Nodes is the number of nodes in this process; 0 means 1. Nodes that share a process also share its file descriptors,
	// and cannot be removed from the cluster.
	Nodes int
}

// readTimeout is the maximum time for reading a request. It is longer than the call timeout, because net/http cancels a
// call that is still running when the read timeout expires.
const readTimeout = 15 * time.Second

// notReadyLogInterval is how often WaitReady logs why the node is not ready yet.
const notReadyLogInterval = 10 * time.Second

// Process is a running node with its services.
type Process struct {
	Node       *node.Node
	log        *slog.Logger
	server     *rpc.Server
	auth       rpc.Auth
	http       []*http.Server
	grpcAddr   net.Addr
	httpAddr   net.Addr
	ports      []*port
	stopReload context.CancelFunc
	wg         sync.WaitGroup
	closeOnce  sync.Once
	closeErr   error
}

// Start starts a node and its servers. It returns when the node has joined its cluster. Until then, only health checks and
// metrics work. ctx covers only the startup; cancelling it later does not stop the process.
func Start(ctx context.Context, cfg Config) (_ *Process, err error) {
	var open []net.Listener
	defer func() {
		if err != nil {
			for _, l := range open {
				_ = l.Close()
			}
		}
	}()

	hooks, _ := ctx.Value(hooksKey{}).(TestHooks)
	if hooks.Configure != nil {
		hooks.Configure(&cfg)
	}

	if cfg.Listen == nil {
		cfg.Listen = listenTCP
	}
	if cfg.Node.Dial == nil {
		cfg.Node.Dial = dialTCP
	}

	cfg.Node.Logger = cmp.Or(cfg.Node.Logger, slog.New(slog.DiscardHandler))
	if err := all.Types.Check(); err != nil {
		return nil, err
	}

	guard, err := newGuard(&cfg)
	if err != nil {
		return nil, err
	}

	if err := checkFileLimit(fileLimit(), max(cfg.Nodes, 1), cfg.Node.Logger); err != nil {
		return nil, err
	}

	files := newFileBudget(fileLimit() / max(cfg.Nodes, 1))
	listen := func(name, addr string, maxFiles int) (net.Listener, error) {
		l, err := cfg.Listen(ctx, addr)
		if err != nil {
			return nil, &ListenError{Name: name, Addr: addr, Err: err}
		}

		bounded := guard.protect(name, l, maxFiles)
		open = append(open, bounded)
		return bounded, nil
	}

	grpcLis, err := listen("grpc", cfg.GRPC, files.grpc)
	if err != nil {
		return nil, err
	}

	httpLis, err := listen("http", cfg.HTTP, files.http)
	if err != nil {
		return nil, err
	}

	if cfg.Node.Peer, err = listen("peer", cfg.Peer, files.peer); err != nil {
		return nil, err
	}

	web := serve.Web{TrustedProxies: cfg.TrustedProxies, Addresses: addresses(httpLis, cfg), TLS: cfg.UsesTLS("http")}
	if web.Visitors, err = visitor.Open(cfg.GeoIP); err != nil {
		return nil, err
	}

	ports, err := openPorts(ctx, &cfg, guard, files)
	for _, port := range ports {
		open = append(open, port.socket)
		if port.Public != nil {
			web.Addresses = append(web.Addresses, addresses(port.socket, cfg)...)
		}
	}
	if err != nil { // checked only now, so that the ports that did open are closed again
		return nil, err
	}

	web.PublicURL, web.PublicURLGiven = publicURL(&cfg, httpLis, ports)
	metrics := rpc.NewMetrics()
	cfg.Node.GRPC, cfg.Node.HTTP = advertised(grpcLis, cfg.Advertise), advertised(httpLis, cfg.Advertise)
	cfg.Node.Advertise = cmp.Or(cfg.PeerAdvertise, cfg.Advertise)
	cfg.Node.PeerAddr = advertised(cfg.Node.Peer, cfg.Node.Advertise)
	cfg.Node.PeerOptions = []grpc.ServerOption{grpc.ChainStreamInterceptor(rpc.BusyStreamInterceptor), grpc.ConnectionTimeout(rpc.HandshakeTimeout)}
	cfg.Node.Types, cfg.Node.CatalogTypes = serve.StateMachines(all.Types)
	cfg.Node.SettingOwners = all.Types.SettingOwners()
	cfg.Node.OnSync = metrics.ObserveSync
	cfg.Node.OpenFiles = files.tables

	p := &Process{log: cfg.Node.Logger, grpcAddr: grpcLis.Addr(), httpAddr: httpLis.Addr(), ports: ports}
	if p.auth, err = cfg.auth(grpcLis, httpLis, ports); err != nil {
		return nil, err
	}

	cfg.Node.RequireSecretOnLoopback = p.auth.GRPC && p.auth.HTTP // otherwise a local client could bypass authentication by joining
	sources := monitor.Sources{Version: cfg.Node.Version, Metrics: metrics.Gatherer(), Slow: &monitor.SlowCalls{}}
	metrics.SetObserver(sources.Slow.Observe)

	types := append(all.With(cfg.Credentials, cfg.Backup), monitor.Type(cfg.Monitor, sources))
	p.server = rpc.New(rpc.Options{Types: types, Origins: cfg.Origins, Auth: p.auth, Creds: servertls.GRPC(),
		Metrics: metrics, Tracer: cfg.Node.Tracer, Profiles: cfg.Profiles, Log: cfg.Node.Logger, Keys: cfg.Keys, Hosts: hosts(cfg),
		TypeOptions: cfg.Options, Memory: cfg.Node.Memory, Web: web, Dial: cfg.Dial,
		ConsolePath: cfg.Console.Path, Console: func(env serve.ConsoleEnv) (serve.Console, error) { return console.New(env, cfg.Console) },
	})

	cfg.Node.OnWaiting = func(reason error) {
		p.server.SetStartupStatus(fmt.Sprintf("it is waiting to join the cluster: %v", reason))
	}

	// Start the servers before the node, so that health checks and metrics work while it waits to join the cluster.
	p.watchCertificates(guard, metrics)
	p.serveGRPC(grpcLis)
	p.serveHTTP(httpLis, p.server.HTTP)

	for _, port := range ports {
		switch {
		case port.Signed != nil:
			p.serveHTTP(port.socket, p.server.SignedHandler(port.Signed, cfg.needsCredentials(port.socket)))
		case port.Public == nil:
		case port.Public.Routes:
			p.serveHTTP(port.socket, p.server.Routes)
		default:
			p.serveHTTP(port.socket, p.server.Public)
		}
	}

	if p.Node, err = node.Open(ctx, cfg.Node); err == nil {
		metrics.Register(newEncryptionMetrics(p.Node))
		err = p.server.Open(adapter{Node: p.Node, shared: cfg.Nodes > 1})
	}

	if err == nil {
		err = p.serveThirdParty(guard, files.thirdParty)
	}

	if err != nil {
		stopped, cancel := context.WithCancel(context.Background())
		cancel() // there are no requests to wait for
		return nil, errors.Join(err, p.Close(stopped))
	}

	if hooks.Started != nil {
		hooks.Started(p)
	}
	return p, nil
}

// TestHooks give a test kit access to a process that other code starts. Both functions may be nil.
type TestHooks struct {
	// Configure may change the configuration before Start uses it.
	Configure func(*Config)
	// Started is called with the process before Start returns it.
	Started func(*Process)
}

type hooksKey struct{}

// WithTestHooks returns a context that makes Start call the hooks.
func WithTestHooks(ctx context.Context, hooks TestHooks) context.Context {
	return context.WithValue(ctx, hooksKey{}, hooks)
}

// ListenError means that the process cannot listen on an address.
type ListenError struct {
	Name string // grpc, http, peer, or the name of a serve.Listener
	Addr string
	Err  error
}

func (e *ListenError) Error() string {
	return fmt.Sprintf("listen for %s on %s: %v", e.Name, e.Addr, e.Err)
}
func (e *ListenError) Unwrap() error { return e.Err }

// hosts returns the host names to accept in HTTP requests. They include all names that the node itself publishes.
func hosts(cfg Config) []string {
	names := append([]string{cfg.Advertise}, cfg.Hosts...)
	if host, _, err := net.SplitHostPort(cfg.HTTP); err == nil {
		names = append(names, host)
	}
	return names
}

// addresses returns all host:port pairs under which a listener is known: its own address, and each of the node's host
// names with the listener's port.
func addresses(l net.Listener, cfg Config) []string {
	list := []string{l.Addr().String()}
	for _, name := range hosts(cfg) {
		list = append(list, advertised(l, name))
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// serveGRPC starts the gRPC server. Close stops it.
func (p *Process) serveGRPC(l net.Listener) {
	p.wg.Go(func() {
		if err := p.server.GRPC.Serve(l); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
			p.log.Error("gRPC server failed", "error", err)
		}
	})
}

// serveHTTP starts an HTTP server. Close stops it.
func (p *Process) serveHTTP(l net.Listener, h http.Handler) {
	server := &http.Server{
		Handler: h, ReadHeaderTimeout: rpc.HandshakeTimeout, ReadTimeout: readTimeout, WriteTimeout: time.Minute,
		IdleTimeout: 2 * time.Minute, MaxHeaderBytes: rpc.MaxHeaderBytes, ConnContext: rpc.WithConnection, DisableGeneralOptionsHandler: true,
		ErrorLog: slog.NewLogLogger(p.log.Handler(), slog.LevelInfo),
	}

	server.RegisterOnShutdown(p.server.CloseHTTPStreams)
	p.http = append(p.http, server)
	p.wg.Go(func() {
		if err := server.Serve(l); err != nil && !errors.Is(err, http.ErrServerClosed) {
			p.log.Error("HTTP server failed", "error", err)
		}
	})
}

// advertised returns the address at which others reach a listener.
func advertised(l net.Listener, host string) string {
	if host == "" {
		return l.Addr().String()
	}

	_, port, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		return l.Addr().String()
	}
	return net.JoinHostPort(host, port)
}

// GRPCAddr returns the address of the gRPC server.
func (p *Process) GRPCAddr() string { return p.grpcAddr.String() }

// HTTPAddr returns the address of the HTTP server.
func (p *Process) HTTPAddr() string { return p.httpAddr.String() }

// WaitReady waits until the node can serve requests.
func (p *Process) WaitReady(ctx context.Context) error {
	poll := time.NewTicker(10 * time.Millisecond)
	defer poll.Stop()

	report := time.NewTicker(notReadyLogInterval)
	defer report.Stop()

	for {
		err := p.Node.Ready()
		if err == nil {
			return nil
		}

		select {
		case <-report.C:
			p.log.Warn("the node is not ready yet", "reason", err)
		case <-poll.C:
		case <-ctx.Done():
			return fmt.Errorf("not ready: %w", errors.Join(err, ctx.Err()))
		}
	}
}

// FirstAdminKey creates an admin key and returns it, or returns "" if the cluster has ever had an admin key. It waits
// until the cluster can store keys.
func (p *Process) FirstAdminKey(ctx context.Context) (string, error) {
	local, err := p.server.Local()
	if err != nil {
		return "", err
	}
	return keys.FirstAdminKey(ctx, local)
}

// Close shuts down gracefully: it stops accepting requests, transfers leadership, waits for in-flight requests until ctx
// is done, and stops the node.
func (p *Process) Close(ctx context.Context) error {
	p.closeOnce.Do(func() {
		p.CloseThirdPartyServers(ctx)
		grace, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()

		for _, server := range p.http {
			if err := server.Shutdown(grace); err != nil {
				p.closeErr = errors.Join(p.closeErr, server.Close())
			}
		}

		// Transfer leadership before closing the SDKs' streams, so that the SDKs move to the new leaders.
		if p.Node != nil {
			p.Node.TransferAllLeadership(grace)
		}

		p.server.Close(grace)
		p.stopReload()
		p.wg.Wait()
		if p.Node != nil {
			p.closeErr = errors.Join(p.closeErr, p.Node.Close())
		}
	})

	return p.closeErr
}

// Abort stops serving after a fatal error, in a process that does not exit. It does not wait for anything; see node.Node.Abort.
func (p *Process) Abort() {
	p.Node.Abort()
	for _, server := range p.http {
		_ = server.Close() // fails only if a listener is already closed
	}

	stopped, cancel := context.WithCancel(context.Background())
	cancel() // requests in flight may never finish

	// These goroutines have no owner, because they may wait for one that is blocked for good.
	go p.server.GRPC.Stop()
	go p.closeOnce.Do(func() {
		p.stopReload()
		p.CloseThirdPartyServers(stopped)
		p.server.Close(stopped)
	})
}

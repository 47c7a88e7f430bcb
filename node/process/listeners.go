package process

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/rpc"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// TLS says which listeners use TLS. The zero value disables TLS on all of them.
type TLS struct {
	servertls.Config
	// Optional also accepts gRPC and HTTP without TLS.
	Optional bool
	// Plaintext lists the listeners that do not use TLS, by the names in ListenError.Name.
	Plaintext []string
}

// UsesTLS reports whether the client listener with the given name uses TLS.
func (c *Config) UsesTLS(listener string) bool {
	hasOwn := slices.ContainsFunc(c.Listeners, func(l serve.Listener) bool { return l.Name == listener && l.Public.HasCertificates() })
	return !slices.Contains(c.TLS.Plaintext, listener) && (c.TLS.Node.Cert != "" || hasOwn)
}

// maxPublicPreauthConns limits the unauthenticated connections on a public listener.
// maxPreauthConns limits them on each of the other listeners.
const maxPublicPreauthConns, maxPreauthConns = 4096, 1024

// useHTTPSResponse is sent to a client that speaks plain HTTP to a TLS port.
const useHTTPSResponse = "HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 42\r\n\r\nThis port uses TLS: connect with https://\n"

// useTLSFrame is sent to a gRPC client that connects to a TLS port without TLS. It is an empty HTTP/2 GOAWAY frame with
// the error INADEQUATE_SECURITY, which the SDK recognizes.
const useTLSFrame = "\x00\x00\x08\x07\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x0c"

// guard wraps listeners with connection limits and TLS.
type guard struct {
	cfg        *Config
	certs      *servertls.Certificates
	rejections *prometheus.CounterVec
}

// newGuard loads the TLS certificates and fills in the parts of cfg that depend on them.
func newGuard(cfg *Config) (*guard, error) {
	for _, l := range cfg.Listeners {
		if l.Public == nil {
			continue
		}
		cfg.TLS.Public = slices.Concat(cfg.TLS.Public, l.Public.Certificates)
		if l.Public.UsesACME() {
			cfg.TLS.ACME = l.Public.ACME
		}
	}

	certs, err := servertls.Load(cfg.TLS.Config, cfg.Node.Logger)
	if err != nil {
		return nil, err
	}

	if leaf := certs.Leaf(); leaf != nil {
		cfg.Hosts = slices.Concat(cfg.Hosts, leaf.DNSNames)
	}

	cfg.Node.CertificateExpiry = certs.Expiry
	cfg.Limits.Proxies = cfg.TrustedProxies
	cfg.Node.CertificateExpired = certs.NodeExpired
	return &guard{cfg: cfg, certs: certs, rejections: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_listener_refusals_total", Help: "Connections and requests rejected because of a limit or a failed TLS handshake.",
	}, []string{"listener", "reason"})}, nil
}

// watchCertificates registers the guard's metrics and reloads the certificates in the background until Close.
func (p *Process) watchCertificates(g *guard, metrics *rpc.Metrics) {
	for _, c := range append(g.certs.Metrics(), g.rejections) {
		metrics.Register(c)
	}

	host, _, _ := net.SplitHostPort(g.cfg.Node.GRPC)
	if leaf := g.certs.Leaf(); leaf != nil && leaf.VerifyHostname(host) != nil {
		p.log.Warn("SDKs will reject the node's certificate, which lacks the advertised host: issue another, or change --advertise", "host", host)
	}

	ctx, stop := context.WithCancel(context.Background())
	p.stopReload = stop
	p.wg.Go(func() { g.certs.Run(ctx) })
}

// protect adds connection limits and TLS to a listener whose server checks credentials itself. files is the server's file descriptor budget.
func (g *guard) protect(name string, l net.Listener, files int) net.Listener {
	port := servertls.Port{Optional: g.cfg.TLS.Optional, PlaintextResponse: useHTTPSResponse}
	maxPreauth := min(max(files/4, 1), maxPreauthConns)
	bound := rpc.LimitListener

	var declared serve.Listener // zero for the node's own listeners
	if i := slices.IndexFunc(g.cfg.Listeners, func(l serve.Listener) bool { return l.Name == name }); i >= 0 {
		declared = g.cfg.Listeners[i]
	}

	switch {
	case declared.Signed != nil:
		port.Config = g.certs.Private(tls.NoClientCert, "http/1.1")
	case declared.Password != nil:
		port.Config = g.certs.Private(tls.VerifyClientCertIfGiven)
		port.PlaintextResponse = declared.Password.UseTLS
	case name == "peer": // package raftnet has its own TLS and its own limits for unauthenticated clients
		maxPreauth = 0
	case name == "grpc":
		port.Config = g.certs.Private(tls.VerifyClientCertIfGiven, "h2")
		port.PlaintextResponse = useTLSFrame
	case name == "http":
		port.Config = g.certs.Private(tls.VerifyClientCertIfGiven, "http/1.1")
	default: // a serve.PublicPort
		bound = rpc.LimitPublicListener
		port.Config = g.certs.Public(declared.Public.Certificates, declared.Public.UsesACME())
		port.Optional = false
		maxPreauth = min(files, maxPublicPreauthConns)

		if declared.Public.Routes { // clients with a ticket or a write key need connections too
			maxPreauth = min(max(files/2, 1), maxPublicPreauthConns)
		}
	}

	if name != "grpc" && name != "peer" { // the protocols of the other listeners have no flow control of their own
		l = limitUnsent(l)
	}

	// A local proxy can expose even a loopback listener to remote clients.
	if g.cfg.needsCredentials(l) || len(g.cfg.TrustedProxies) > 0 {
		l = g.limitPreauth(name, l, maxPreauth)
		files = max(files-maxPreauth, 1)
	}
	l = bound(l, files)
	if port.Config == nil || !g.cfg.UsesTLS(name) {
		return l
	}
	return g.wrapTLS(name, l, port)
}

// limitPreauth limits the number of unauthenticated connections on l to maxConns.
func (g *guard) limitPreauth(name string, l net.Listener, maxConns int) net.Listener {
	return preauth.Listen(l, maxConns, g.cfg.Limits, func(reason string) { g.rejections.WithLabelValues(name, reason).Inc() })
}

// wrapTLS adds TLS to l and counts failed handshakes.
func (g *guard) wrapTLS(name string, l net.Listener, port servertls.Port) net.Listener {
	port.Failed = g.rejections.WithLabelValues(name, "handshake").Inc
	return g.certs.Listen(l, port)
}

// protectThirdParty wraps the listener of a third-party protocol server, whose clients act as the principal that
// portPrincipal returns. A connection counts as unauthenticated only during the handshake.
func (g *guard) protectThirdParty(p *port, files int, server *rpc.Server, portPrincipal func(context.Context) (*access.Principal, error)) net.Listener {
	name := p.Name
	l := g.limitPreauth(name, p.socket, min(max(files/8, 1), maxPreauthConns))
	if !g.cfg.UsesTLS(name) {
		return trustedListener{l}
	}

	auth := tls.NoClientCert
	if !p.ThirdParty.AllowRemote && !isLoopback(p.socket) {
		auth = tls.RequireAndVerifyClientCert
	}

	admit := func(ctx context.Context, raw net.Conn, state tls.ConnectionState) (valid func() bool, _ error) {
		if auth != tls.NoClientCert {
			from, _ := netip.ParseAddrPort(raw.RemoteAddr().String()) // networks other than TCP have no address
			client, err := server.Authenticate(ctx, access.Credential{Certificate: state.VerifiedChains[0][0], Addr: from.Addr().Unmap()}, true)
			if err == nil {
				err = checkNoEscalation(ctx, p.ThirdParty.Area, client, portPrincipal)
			}
			if err != nil {
				return nil, err
			}
			valid = client.Valid
		}

		trust(raw)
		return valid, nil
	}

	return g.wrapTLS(name, l, servertls.Port{Config: g.certs.Private(auth), Admit: admit})
}

// checkNoEscalation returns an error if a client would gain privileges in an access area (such as queues) by acting as the
// port's principal.
func checkNoEscalation(ctx context.Context, area access.Area, client *access.Principal, portPrincipal func(context.Context) (*access.Principal, error)) error {
	key, err := portPrincipal(ctx)
	if err != nil {
		return err
	}

	for _, grant := range key.Grants {
		if grant.Area != area && grant.Area != access.Everything {
			continue
		}
		if grant.Area = area; !client.Covers(grant) {
			return fmt.Errorf("the client certificate lacks the grant %v of the port's key", grant)
		}
	}
	return nil
}

// trustedListener is a listener whose clients need no credentials.
type trustedListener struct{ net.Listener }

// Accept implements net.Listener.
func (l trustedListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	trust(c)
	return c, err
}

func trust(c net.Conn) {
	if preauthConn, ok := c.(*preauth.Conn); ok {
		preauthConn.Trust()
	}
}

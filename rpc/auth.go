package rpc

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Auth configures which listeners require authentication.
type Auth struct {
	// GRPC and HTTP are true if that listener requires a credential. If it does not, clients without an API key have full
	// access.
	GRPC, HTTP bool
	// Anonymous lists the grants for clients that send no credential to a listener that requires one.
	Anonymous []access.Grant
}

// maxToken is the maximum size of an API key or JWT in bytes.
const maxToken = 16 << 10

// errStarting is the "not ready" error for unauthenticated clients. Unlike Server.notReady, it does not reveal the reason.
var errStarting = serve.Errorf(serve.Unavailable, "the node is not ready yet")

// tokenOf returns the token from the values of the Authorization and X-API-Key headers, or "" if there is none. X-API-Key
// takes precedence. Authorization schemes other than Bearer are ignored, because they are meant for a proxy.
func tokenOf(authorization, apiKey []string) (string, error) {
	if len(authorization) > 1 || len(apiKey) > 1 {
		return "", serve.Errorf(serve.Unauthenticated, "the request has several credentials: send one")
	}

	var token string
	if len(apiKey) == 1 {
		token = strings.TrimSpace(apiKey[0])
	}

	if token == "" && len(authorization) == 1 {
		if scheme, rest, _ := strings.Cut(authorization[0], " "); strings.EqualFold(scheme, "Bearer") {
			token = strings.TrimSpace(rest)
		}
	}

	if len(token) > maxToken {
		return "", serve.Errorf(serve.Unauthenticated, "the credential has %d bytes, the maximum is %d", len(token), maxToken)
	}
	return token, nil
}

// credentialOf combines a token, the verified client certificate, if any, and the client's address. state may be nil.
func credentialOf(token string, state *tls.ConnectionState, from netip.AddrPort) access.Credential {
	c := access.Credential{Token: token, Addr: from.Addr().Unmap()}
	if state != nil && len(state.VerifiedChains) > 0 {
		c.Certificate = state.VerifiedChains[0][0]
	}
	return c
}

// Authenticate authenticates a credential and returns its principal. required is true if the listener requires a credential. If it is
// false, an API key is still verified and limited to its grants, and any other client gets full access.
//
// The error has the kind serve.Unauthenticated for a missing or invalid credential, and serve.Unavailable if the node is not
// open yet.
func (s *Server) Authenticate(ctx context.Context, c access.Credential, required bool) (*access.Principal, error) {
	if strings.HasPrefix(c.Token, access.WriteKeyPrefix) {
		return nil, serve.Errorf(serve.Unauthenticated, "a write key can only send events: use an API key")
	}
	if !required && !strings.HasPrefix(c.Token, access.KeyPrefix) {
		return s.local, nil
	}

	if c.Token == "" && c.Certificate == nil && c.Signature == nil {
		if len(s.anonymous.Grants) == 0 {
			return nil, serve.ErrNoCredential
		}
		s.options.Metrics.anonymousRequests.Inc()
		return s.anonymous, nil
	}

	open := s.open.Load()
	if open == nil {
		return nil, errStarting
	}
	if open.authenticate == nil {
		return nil, serve.Errorf(serve.Unauthenticated, "this node accepts no credentials")
	}
	return open.authenticate(ctx, c)
}

// identifyCall authenticates a gRPC call and adds the principal to its context.
func (s *Server) identifyCall(ctx context.Context) (context.Context, error) {
	// Check the cluster ID first. A node of another cluster would reject the credential, and the SDK does not try another node
	// after an authentication error.
	if err := s.checkClusterOfCall(ctx); err != nil {
		return nil, serve.StatusOf(err)
	}

	token, err := tokenOf(metadata.ValueFromIncomingContext(ctx, "authorization"), metadata.ValueFromIncomingContext(ctx, "x-api-key"))
	if err != nil {
		return nil, serve.StatusOf(err)
	}

	ctx = s.withForwardedPeer(ctx)
	var state *tls.ConnectionState
	var from netip.AddrPort
	if client, ok := peer.FromContext(ctx); ok {
		from, _ = netip.ParseAddrPort(client.Addr.String()) // only TCP clients have an address
		if info, ok := client.AuthInfo.(credentials.TLSInfo); ok {
			state = &info.State
		}
	}

	p, err := s.Authenticate(ctx, credentialOf(token, state, from), s.options.Auth.GRPC)
	if err == nil {
		err = s.trust(ctx, p)
	}
	return access.With(ctx, p), serve.StatusOf(err)
}

// identifyStream is an interceptor that authenticates every stream except health checks.
func (s *Server) identifyStream(service any, st grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	if info.FullMethod == grpc_health_v1.Health_Watch_FullMethodName {
		return handle(service, st)
	}

	ctx, err := s.identifyCall(st.Context())
	if err != nil {
		return err
	}

	if access.From(ctx) == s.anonymous {
		s.options.Metrics.anonymousStreams.Inc()
		defer s.options.Metrics.anonymousStreams.Dec()
	}
	return handle(service, serve.StreamWithContext(ctx, st))
}

// identifyRequest authenticates an HTTP request, and adds the principal and the client's address to its context. An
// in-process request may already have a principal, which is kept. The returned request is usable even if there is an error.
func (s *Server) identifyRequest(r *http.Request) (*http.Request, error) {
	ctx := withPeer(r)
	if access.From(ctx) != nil {
		return r.WithContext(ctx), nil
	}

	token, err := tokenOf(r.Header["Authorization"], r.Header["X-Api-Key"])
	if err != nil {
		return r.WithContext(ctx), err
	}

	p, err := s.Authenticate(ctx, credentialOf(token, r.TLS, clientOf(r)), s.options.Auth.HTTP)
	if err != nil {
		return r.WithContext(ctx), err
	}
	return r.WithContext(access.With(ctx, p)), s.trust(ctx, p)
}

// PasswordEnv returns the environment for the server of a serve.PasswordPort, once the node is open. required is true if the port
// requires a credential.
func (s *Server) PasswordEnv(port *serve.PasswordPort, l net.Listener, required bool) serve.PasswordEnv {
	open := s.open.Load()
	requests := s.options.Metrics.requests.total.WithLabelValues(string(port.Area))
	seconds := s.options.Metrics.requests.seconds.WithLabelValues(string(port.Area))

	return serve.PasswordEnv{
		Listener: l, Node: open.node, Local: serve.Local{Table: open.table}, Log: s.options.Log, Budget: s.budget, Serving: s.ready,
		Client: func(c net.Conn) serve.PasswordClient {
			return &passwordClient{
				server: s, conn: c, addr: c.RemoteAddr(), area: port.Area, required: required, requests: requests, seconds: seconds,
			}
		},
	}
}

// passwordClient implements serve.PasswordClient.
type passwordClient struct {
	server   *Server
	conn     net.Conn
	addr     net.Addr
	area     access.Area
	required bool
	quota    *access.Quota // of the current principal; may be nil
	requests prometheus.Counter
	seconds  prometheus.Observer

	// The batch in progress. At most one of busy and preauthConn is set.
	size        int
	began       time.Time
	busy        *connection
	preauthConn *preauth.Conn
}

// Authenticate implements serve.PasswordClient.
func (c *passwordClient) Authenticate(ctx context.Context, password string) (*access.Principal, error) {
	token, err := tokenOf(nil, []string{password})
	if err != nil {
		return nil, err
	}

	var state *tls.ConnectionState
	if secured, ok := c.conn.(interface{ ConnectionState() tls.ConnectionState }); ok {
		state = new(secured.ConnectionState())
	}

	ctx = peer.NewContext(ctx, &peer.Peer{Addr: c.addr})
	from, _ := netip.ParseAddrPort(c.addr.String()) // only TCP clients have an address
	p, err := c.server.Authenticate(ctx, credentialOf(token, state, from), c.required)
	if err != nil {
		return nil, err
	}

	// An --anonymous grant for another area must not lift this port's limits for unauthenticated clients.
	if p == c.server.anonymous && !p.MaySome(serve.Read, c.area) {
		return nil, serve.ErrNoCredential
	}

	if err := c.server.trust(access.With(ctx, p), p); err != nil {
		return nil, err
	}
	c.quota = p.Quota
	return p, nil
}

// Begin implements serve.PasswordClient.
func (c *passwordClient) Begin(requests int) (err error) {
	c.preauthConn = nil
	if remote, ok := c.addr.(remoteAddr); ok && remote.connection.unauthenticated.Load() {
		if !remote.connection.preauthConn.Begin(1) {
			return errUnauthenticatedLimit
		}
		c.preauthConn = remote.connection.preauthConn
	}

	c.size = requests
	c.began = time.Now()
	c.busy, err = beginRequest(c.addr)
	if err = cmp.Or(c.quota.Enter(requests), err); err != nil {
		c.leave()
	}
	return err
}

// End implements serve.PasswordClient.
func (c *passwordClient) End() {
	c.leave()
	if c.size > 0 {
		c.requests.Add(float64(c.size))
		c.seconds.Observe(time.Since(c.began).Seconds())
	}
}

func (c *passwordClient) leave() {
	c.quota.Leave(c.size)
	c.busy.endRequest()
	if c.preauthConn != nil {
		c.preauthConn.End()
	}
}

// forwardedClient returns the client address that a trusted proxy reports in X-Forwarded-For, with port 0. It returns false
// if the request did not come through a trusted proxy.
func (s *Server) forwardedClient(r *http.Request) (netip.AddrPort, bool) {
	if s.forwardedFor == nil || len(r.Header["X-Forwarded-For"]) == 0 {
		return netip.AddrPort{}, false
	}

	client, ok := forwarded.Parse(s.forwardedFor(r))
	direct, _ := forwarded.Parse(r.RemoteAddr)
	return netip.AddrPortFrom(client, 0), ok && client != direct
}

// forwardedGRPCClient is like forwardedClient, for a gRPC call with the given values of x-forwarded-for.
func (s *Server) forwardedGRPCClient(ctx context.Context, forwardedFor []string) (netip.AddrPort, bool) {
	direct, ok := peer.FromContext(ctx)
	if !ok || s.forwardedFor == nil {
		return netip.AddrPort{}, false
	}
	return s.forwardedClient(&http.Request{RemoteAddr: direct.Addr.String(), Header: http.Header{"X-Forwarded-For": forwardedFor}})
}

// withForwardedPeer makes the client behind a trusted proxy the peer of a gRPC call. Server.withAdmission does the same for HTTP.
func (s *Server) withForwardedPeer(ctx context.Context) context.Context {
	client, ok := s.forwardedGRPCClient(ctx, metadata.ValueFromIncomingContext(ctx, "x-forwarded-for"))
	if !ok {
		return ctx
	}

	direct, _ := peer.FromContext(ctx)
	behind := *direct
	behind.Addr = net.TCPAddrFromAddrPort(client)
	if c := connectionOf(ctx); c != nil {
		behind.Addr = remoteAddr{behind.Addr, c}
	}
	return peer.NewContext(ctx, &behind)
}

// clientOf returns the client address of a request, or the zero value if the network is not TCP.
func clientOf(r *http.Request) netip.AddrPort {
	from, _ := netip.ParseAddrPort(r.RemoteAddr)
	return netip.AddrPortFrom(from.Addr().Unmap(), from.Port())
}

// withPeer returns the request's context with the client's address stored as a gRPC peer, so that operations find it in the
// same way for both protocols.
func withPeer(r *http.Request) context.Context {
	return peer.NewContext(r.Context(), &peer.Peer{Addr: net.TCPAddrFromAddrPort(clientOf(r))})
}

// requirePrincipal rejects requests that fail authentication, unless they are for a public operation.
func (s *Server) requirePrincipal(next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		r, err := s.identifyRequest(r)
		if err != nil && !s.isPublic(r, err) {
			writeProblem(w, r, serve.StatusOf(err))
			return
		}
		next.ServeHTTP(w, r)
	}
}

// isPublic reports whether a request may proceed even though authentication failed with authErr.
func (s *Server) isPublic(r *http.Request, authErr error) bool {
	if route, _ := s.routes.find(r); route.TicketOptional {
		return errors.Is(authErr, serve.ErrNoCredential)
	}
	open := s.open.Load()
	return open != nil && open.table.IsPublic(r.Method+" "+r.URL.EscapedPath())
}

// requireRole rejects clients that lack the given role in the cluster area.
func requireRole(role access.Role, next http.Handler) http.Handler {
	rule := &serve.Rule{Area: access.Cluster, Role: role}
	return withProblemErrors(func(w http.ResponseWriter, r *http.Request) error {
		err := rule.Admit(access.From(r.Context()))
		if err == nil {
			next.ServeHTTP(w, r)
		}
		return err
	})
}

// challenge sets the response headers for a request that lacks a valid credential.
func challenge(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("WWW-Authenticate", `Bearer realm="holdfast"`)
	closeIfBodyPending(w, r)
}

// closeIfBodyPending makes net/http close an HTTP/1 connection after the response, if the request has a body. Otherwise
// net/http would wait for the body before it sends the response.
func closeIfBodyPending(w http.ResponseWriter, r *http.Request) {
	if r.ContentLength != 0 && r.ProtoMajor == 1 {
		w.Header().Set("Connection", "close")
	}
}

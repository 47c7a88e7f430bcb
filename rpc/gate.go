package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Auth says which callers need a credential.
type Auth struct {
	// GRPC and HTTP are true if the listener needs credentials. Otherwise, callers without an API key may do everything.
	GRPC, HTTP bool
	// Anonymous are the grants of callers without a credential on listeners that need one.
	Anonymous []access.Grant
}

// maxToken is the maximum size of an API key or JWT in bytes.
const maxToken = 16 << 10

// errStarting does not say what the node is waiting for, because the caller is not known.
var errStarting = serve.Errorf(serve.Unavailable, "the node is not ready yet")

// tokenOf returns the token in the values of the headers Authorization and X-API-Key, or "". It ignores other schemes than
// Bearer, which are meant for a proxy.
func tokenOf(authorization, apiKey []string) (string, error) {
	var token string
	if len(authorization) > 1 || len(apiKey) > 1 {
		return "", serve.Errorf(serve.Unauthenticated, "the request has several credentials: send one")
	}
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

func credentialOf(token string, state *tls.ConnectionState, from netip.AddrPort) access.Credential {
	c := access.Credential{Token: token, Addr: from.Addr().Unmap()}
	if state != nil && len(state.VerifiedChains) > 0 {
		c.Certificate = state.VerifiedChains[0][0]
	}
	return c
}

// Identify returns the principal of a caller. required says whether its listener needs credentials.
func (s *Server) Identify(ctx context.Context, c access.Credential, required bool) (*access.Principal, error) {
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

// identifyCall adds the principal to the context of a gRPC call.
func (s *Server) identifyCall(ctx context.Context) (context.Context, error) {
	// This comes first, because the SDK does not try another node after a refusal of its credential.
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
	if caller, ok := peer.FromContext(ctx); ok {
		from, _ = netip.ParseAddrPort(caller.Addr.String()) // other networks than TCP have no address
		if info, ok := caller.AuthInfo.(credentials.TLSInfo); ok {
			state = &info.State
		}
	}
	p, err := s.Identify(ctx, credentialOf(token, state, from), s.options.Auth.GRPC)
	if err == nil {
		err = s.trust(ctx, p)
	}
	return access.With(ctx, p), serve.StatusOf(err)
}

// identifyStream is an interceptor that needs a principal for all streams except health checks.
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
	return handle(service, serve.StreamWith(ctx, st))
}

// identifyRequest adds the principal and its address to the context of an HTTP request. Requests from within the process
// may already have a principal.
func (s *Server) identifyRequest(r *http.Request) (*http.Request, error) {
	ctx := withPeer(r)
	r = r.WithContext(ctx)
	if access.From(ctx) != nil {
		return r, nil
	}

	token, err := tokenOf(r.Header["Authorization"], r.Header["X-Api-Key"])
	if err != nil {
		return r, err
	}

	p, err := s.Identify(ctx, credentialOf(token, r.TLS, clientOf(r)), s.options.Auth.HTTP)
	if err != nil {
		return r, err
	}
	return r.WithContext(access.With(ctx, p)), s.trust(ctx, p)
}

// forwardedClient returns the client that a trusted proxy names in a request. Its port is unknown, and so 0. It returns false if
// the request did not come through such a proxy.
func (s *Server) forwardedClient(r *http.Request) (netip.AddrPort, bool) {
	if s.forwardedFor == nil || len(r.Header["X-Forwarded-For"]) == 0 {
		return netip.AddrPort{}, false
	}

	client, ok := forwarded.Parse(s.forwardedFor(r))
	direct, _ := forwarded.Parse(r.RemoteAddr)
	return netip.AddrPortFrom(client, 0), ok && client != direct
}

// forwardedCaller is like forwardedClient, for a gRPC call with the given values of x-forwarded-for.
func (s *Server) forwardedCaller(ctx context.Context, forwardedFor []string) (netip.AddrPort, bool) {
	direct, ok := peer.FromContext(ctx)
	if !ok || s.forwardedFor == nil {
		return netip.AddrPort{}, false
	}
	return s.forwardedClient(&http.Request{RemoteAddr: direct.Addr.String(), Header: http.Header{"X-Forwarded-For": forwardedFor}})
}

// withForwardedPeer makes the client behind a trusted proxy the peer of a gRPC call. Server.admitted does the same for HTTP.
func (s *Server) withForwardedPeer(ctx context.Context) context.Context {
	client, ok := s.forwardedCaller(ctx, metadata.ValueFromIncomingContext(ctx, "x-forwarded-for"))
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

// clientOf returns the address of the client of a request. It is the zero value on other networks than TCP.
func clientOf(r *http.Request) netip.AddrPort {
	from, _ := netip.ParseAddrPort(r.RemoteAddr)
	return netip.AddrPortFrom(from.Addr().Unmap(), from.Port())
}

// withPeer returns the context of an HTTP request, with the client's address in the place where gRPC calls have it.
func withPeer(r *http.Request) context.Context {
	return peer.NewContext(r.Context(), &peer.Peer{Addr: net.TCPAddrFromAddrPort(clientOf(r))})
}

// identified refuses requests without a principal, except those for public operations.
func (s *Server) identified(next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		r, err := s.identifyRequest(r)
		if err != nil && !s.isPublic(r, err) {
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
			return
		}
		next.ServeHTTP(w, r)
	}
}

// isPublic reports whether a request may go on although its caller was not identified.
func (s *Server) isPublic(r *http.Request, refusal error) bool {
	if route, _ := s.routes.find(r); route.Optional {
		return errors.Is(refusal, serve.ErrNoCredential)
	}
	open := s.open.Load()
	return open != nil && open.table.IsPublic(r.Method+" "+r.URL.EscapedPath())
}

// needs refuses callers without a role for the cluster.
func needs(role access.Role, next http.Handler) http.Handler {
	rule := &serve.Rule{Area: access.Cluster, Role: role}
	return problems(func(w http.ResponseWriter, r *http.Request) error {
		err := rule.Admit(access.From(r.Context()))
		if err == nil {
			next.ServeHTTP(w, r)
		}
		return err
	})
}

// challenge prepares the answer to a request that lacks a valid credential.
func challenge(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("WWW-Authenticate", `Bearer realm="holdfast"`)
	answerBeforeBody(w, r)
}

// answerBeforeBody ends the connection after the answer. Otherwise, net/http waits for the body before it answers.
func answerBeforeBody(w http.ResponseWriter, r *http.Request) {
	if r.ContentLength != 0 && r.ProtoMajor == 1 {
		w.Header().Set("Connection", "close")
	}
}

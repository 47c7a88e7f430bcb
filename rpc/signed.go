package rpc

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"

	"google.golang.org/grpc/peer"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// signedPortKey has the port of a request in its context, so that refusals get the form of its protocol.
type signedPortKey struct{}

// Signed returns the handler for a port. required says whether its callers need credentials.
func (s *Server) Signed(port *serve.SignedPort, required bool) http.Handler {
	answer := boundedHTTP(s.budgeted(jsonCopies, problems(func(w http.ResponseWriter, r *http.Request) error {
		local, err := s.Local()
		if err != nil {
			return err
		}
		s.options.Metrics.requests.total.WithLabelValues(string(port.Area)).Inc()
		return port.Answer(local, w, r)
	})))
	identified := problems(func(w http.ResponseWriter, r *http.Request) error {
		r, err := s.identifySigned(port, required, r)
		if err != nil {
			answerBeforeBody(w, r)
			return err
		}
		busyHTTP(answer.ServeHTTP).ServeHTTP(w, r)
		return nil
	})
	guarded := admitted(s.traced(s.options.Metrics.counted(http.MaxBytesHandler(newHosts(s.options.Hosts).only(identified), maxRequest))))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		guarded.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), signedPortKey{}, port)))
	})
}

// identifySigned is like identifyRequest. A signature covers the body, so that is read before the caller is known, but only for
// an access key that exists.
func (s *Server) identifySigned(port *serve.SignedPort, required bool, r *http.Request) (*http.Request, error) {
	from, _ := netip.ParseAddrPort(r.RemoteAddr) // other networks than TCP have no address
	r = r.WithContext(peer.NewContext(r.Context(), &peer.Peer{Addr: net.TCPAddrFromAddrPort(from)}))
	claim := s.budget.Begin(lastShare(r.Context()))
	defer claim.End()
	signature, err := port.Signature(r, sync.OnceValues(func() ([]byte, error) {
		if c := connectionOf(r.Context()); c != nil && c.stranger != nil {
			c.stranger.Allow(maxRequest)
		}
		text, err := io.ReadAll(&body{ReadCloser: r.Body, ctx: budget.With(r.Context(), claim)})
		r.Body = io.NopCloser(bytes.NewReader(text))
		return text, err
	}))
	if err != nil {
		return r, err
	}
	// As with API keys, a port that needs no credential still applies the grants of a real one. Clients sign in any case.
	if signature != nil && !required && !strings.HasPrefix(signature.AccessKeyID, access.AccessKeyPrefix) {
		signature = nil
	}
	p, err := s.Identify(r.Context(), access.Credential{Signature: signature, Addr: from.Addr().Unmap()}, required || signature != nil)
	if err != nil {
		return r, err
	}
	s.trust(r.Context(), p)
	return r.WithContext(access.With(r.Context(), p)), nil
}

// lastShare returns the share of the last caller on the connection of a request. Strangers have one share together.
func lastShare(ctx context.Context) string {
	if c := connectionOf(ctx); c != nil && c.caller.Load() != nil {
		return c.caller.Load().Share()
	}
	return ""
}

package rpc

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// signedPortKey is the context key for a request's *serve.SignedPort, which writeProblem uses to encode errors in that
// port's protocol.
type signedPortKey struct{}

// SignedHandler returns the handler for a port whose clients sign their requests with an access key. required is true if the port
// requires a credential.
func (s *Server) SignedHandler(port *serve.SignedPort, required bool) http.Handler {
	respond := timeoutHTTP(s.budgeted(jsonCopies, withProblemErrors(func(w http.ResponseWriter, r *http.Request) error {
		local, err := s.Local()
		if err != nil {
			return err
		}
		s.options.Metrics.requests.total.WithLabelValues(string(port.Area)).Inc()
		return port.Handle(local, w, r)
	})))

	identified := withProblemErrors(func(w http.ResponseWriter, r *http.Request) error {
		r, err := s.identifySigned(port, required, w, r)
		if err != nil {
			closeIfBodyPending(w, r)
			return err
		}

		busyHTTP(respond.ServeHTTP).ServeHTTP(w, r)
		return nil
	})

	limited := http.MaxBytesHandler(newHosts(s.options.Hosts).requireKnownHost(identified), maxRequest)
	guarded := s.withAdmission(s.traced(s.options.Metrics.instrumentHTTP(limited)))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		guarded.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), signedPortKey{}, port)))
	})
}

// identifySigned is identifyRequest for a signed request. The signature covers the body, so the body has to be read before
// the client is authenticated. That happens lazily, and only if the access key exists.
func (s *Server) identifySigned(port *serve.SignedPort, required bool, w http.ResponseWriter, r *http.Request) (*http.Request, error) {
	r = r.WithContext(withPeer(r))
	reservation := s.budget.NewReservation(unverifiedAccount(r))
	defer reservation.Release()

	signature, err := port.Signature(r, sync.OnceValues(func() ([]byte, error) {
		if c := connectionOf(r.Context()); c != nil && c.preauthConn != nil {
			c.preauthConn.Allow(maxRequest)
		}

		_, unverified, detach := reservation.Attach(w, r)
		defer detach()
		text, err := io.ReadAll(&body{ReadCloser: unverified.Body, ctx: unverified.Context()})
		r.Body = io.NopCloser(bytes.NewReader(text))
		return text, err
	}))
	if err != nil {
		return r, err
	}

	// As with API keys, a port that requires no credential still applies the grants of a real access key. Other signatures
	// are ignored, because clients always sign their requests, even if they only have a placeholder key.
	if signature != nil && !required && !strings.HasPrefix(signature.AccessKeyID, access.AccessKeyPrefix) {
		signature = nil
	}

	p, err := s.Authenticate(r.Context(), access.Credential{Signature: signature, Addr: clientOf(r).Addr()}, required || signature != nil)
	if err != nil {
		return r, err
	}
	return r.WithContext(access.With(r.Context(), p)), s.trust(r.Context(), p)
}

// errBodyNotRead stops the verification of a signature at the point where it needs the body.
var errBodyNotRead = errors.New("the body of the request has not been read")

// hasKnownAccessKey reports whether a request has a well-formed, recent signature that names an existing access key. That is all
// that can be checked before the request is admitted, because the signature covers the body. The ID of an access key is random, so
// a client cannot guess one.
func (s *Server) hasKnownAccessKey(port *serve.SignedPort, r *http.Request) bool {
	signature, err := port.Signature(r, func() ([]byte, error) { return nil, errBodyNotRead })
	if err != nil || signature == nil {
		return false
	}

	_, err = s.Authenticate(r.Context(), access.Credential{Signature: signature, Addr: clientOf(r).Addr()}, true)
	return errors.Is(err, errBodyNotRead)
}

// unverifiedAccount returns the account to charge for a body whose signature has not been verified yet: the account of the
// connection's previous request if possible, and otherwise that of the client's address.
func unverifiedAccount(r *http.Request) access.Account {
	c := connectionOf(r.Context())
	if c == nil || c.principal.Load() == nil || c.principal.Load().Public {
		return access.AccountOf(r.Context())
	}

	// A proxy's connection carries requests from many clients, so the previous request says nothing about this one.
	if r.RemoteAddr != c.RemoteAddr().String() {
		return access.AccountOf(r.Context())
	}
	return c.principal.Load().Account()
}

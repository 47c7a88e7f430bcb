package rpc

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"strings"
	"sync"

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
		return port.Respond(local, w, r)
	})))

	identified := problems(func(w http.ResponseWriter, r *http.Request) error {
		r, err := s.identifySigned(port, required, w, r)
		if err != nil {
			answerBeforeBody(w, r)
			return err
		}

		busyHTTP(answer.ServeHTTP).ServeHTTP(w, r)
		return nil
	})

	guarded := s.admitted(s.traced(s.options.Metrics.counted(http.MaxBytesHandler(newHosts(s.options.Hosts).only(identified), maxRequest))))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		guarded.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), signedPortKey{}, port)))
	})
}

// identifySigned is like identifyRequest. A signature covers the body, so that is read before the caller is known, but only for
// an access key that exists.
func (s *Server) identifySigned(port *serve.SignedPort, required bool, w http.ResponseWriter, r *http.Request) (*http.Request, error) {
	r = r.WithContext(withPeer(r))
	claim := s.budget.Begin(unverifiedAccount(r))
	defer claim.End()

	signature, err := port.Signature(r, sync.OnceValues(func() ([]byte, error) {
		if c := connectionOf(r.Context()); c != nil && c.stranger != nil {
			c.stranger.Allow(maxRequest)
		}

		_, unverified, detach := claim.Attach(w, r)
		defer detach()
		text, err := io.ReadAll(&body{ReadCloser: unverified.Body, ctx: unverified.Context()})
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
	p, err := s.Identify(r.Context(), access.Credential{Signature: signature, Addr: clientOf(r).Addr()}, required || signature != nil)
	if err != nil {
		return r, err
	}
	return r.WithContext(access.With(r.Context(), p)), s.trust(r.Context(), p)
}

// unverifiedAccount returns the account that is charged for a body until its signature is checked: that of the previous request
// on the connection, or else that of the client's address.
func unverifiedAccount(r *http.Request) access.Account {
	c := connectionOf(r.Context())
	if c == nil || c.caller.Load() == nil || c.caller.Load().Public {
		return access.AccountOf(r.Context())
	}

	// The connection of a proxy carries the requests of many clients.
	if r.RemoteAddr != c.RemoteAddr().String() {
		return access.AccountOf(r.Context())
	}
	return c.caller.Load().Account()
}

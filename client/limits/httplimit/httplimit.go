// Package httplimit is a middleware that rate-limits the requests of a net/http server.
//
//	limited := httplimit.New(c.Limits(), httplimit.ByIP, nil).Wrap(handler)
//
// The [Key] says who sent a request, and the policies in the cluster say how much that client may send. Until a policy applies, all
// requests are allowed; see [limits.Service.CreatePolicy]. [ByIP] and [ByNetwork] need a policy with the scope [limits.ScopeIP], and
// [ByHeader] one with the default scope.
//
// A denied request gets status 429 with a Retry-After header and a problem document (RFC 9457). Responses also have the
// headers RateLimit and RateLimit-Policy of draft-ietf-httpapi-ratelimit-headers.
//
// While the cluster is unavailable, requests are allowed. [Options] has the settings to change that, and to save round trips.
package httplimit

import (
	"cmp"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/clientip"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/internal/slots"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/limitheader"
)

// Key maps an HTTP request to the limits.Request to check. If it returns false, the HTTP request is not limited. If it returns true
// and a limits.Request that identifies no client, the HTTP request gets status 400.
//
// Set limits.Request.Policies to apply a policy to one route only, such as a login, without assigning it:
//
//	func byAccount(r *http.Request) (limits.Request, bool) {
//		return limits.Request{Client: r.PostFormValue("email"), Policies: []string{"login"}}, true
//	}
type Key func(r *http.Request) (limits.Request, bool)

// ByNetwork returns a Key that identifies IPv4 clients by their address, and IPv6 clients by their /64 prefix,
// because a client usually controls the whole prefix. ip returns the client's address: clientip.Connection, or
// behind proxies clientip.XForwardedFor or clientip.Forwarded. Requests for which it returns "" are not limited.
//
// For IPv6 networks of another size, write a Key that calls clientip.Network.
func ByNetwork(ip func(*http.Request) string) Key {
	return func(r *http.Request) (limits.Request, bool) {
		network := clientip.Network(ip(r), 64)
		return limits.Request{IP: network, Resource: r.URL.Path}, network != ""
	}
}

// ByIP is a Key that identifies clients by the connection's remote address, grouped as ByNetwork describes. Do not use it
// on a Unix socket, or behind a proxy, where all clients would share the proxy's address.
func ByIP(r *http.Request) (limits.Request, bool) { return byConnection(r) }

var byConnection = ByNetwork(clientip.Connection)

// ByHeader returns a Key that identifies clients by the value of a header, such as an API key. Requests without the
// header are not limited.
func ByHeader(name string) Key {
	return func(r *http.Request) (limits.Request, bool) {
		v := r.Header.Get(name)
		return limits.Request{Client: v, Resource: r.URL.Path}, v != ""
	}
}

// Options are the options of [New].
type Options struct {
	// Leased makes the limiter decide locally from leased tokens, which saves most round trips; see limits.Service.Async. While the
	// cluster is unavailable, the OnUnavailable setting of a policy then decides.
	Leased bool
	// FailClosed rejects requests while the cluster is unavailable, with status 503, a Retry-After header and a problem document.
	// By default they are allowed (fail open), so that the service does not depend on the limiter.
	FailClosed bool
	// OnError handles a request that cannot be checked because the cluster is unavailable. It takes precedence over FailClosed.
	// It is not called for other errors: requests with invalid values get status 400, and the rest get 500; see limits.IsOutage.
	OnError func(w http.ResponseWriter, r *http.Request, err error, next http.Handler)
	// Logger logs requests that could not be checked. The default is slog.Default().
	Logger *slog.Logger
}

// Limiter is the middleware. It is safe for concurrent use.
type Limiter struct {
	service *limits.Service
	key     Key
	opts    Options // with the defaults filled in
}

// New returns a limiter. service is the result of client.Client.Limits. opts may be nil.
func New(service *limits.Service, key Key, opts *Options) *Limiter {
	var o Options
	if opts != nil {
		o = *opts
	}

	o.Logger = cmp.Or(o.Logger, slog.Default())
	return &Limiter{service: service, key: key, opts: o}
}

// Wrap returns a handler that checks the limit of each request before it calls next. It frees the slots of concurrency
// limits when next returns or panics.
func (l *Limiter) Wrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		req, limited := l.key(r)
		if !limited {
			next.ServeHTTP(w, r)
			return
		}

		decide := l.service.Check
		if l.opts.Leased {
			decide = l.service.Async
		}

		d, err := decide(r.Context(), req)
		switch {
		case err != nil && r.Context().Err() != nil: // clients must not bypass the limit by disconnecting early
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		case errors.Is(err, client.ErrInvalid): // invalid values must not bypass the limit either
			l.opts.Logger.Info("request rejected: its values are invalid for a rate limit", "error", err)
			writeProblem(w, http.StatusBadRequest, map[string]any{"detail": "the request cannot be rate limited: " + err.Error()})
			return
		case err != nil && !limits.IsOutage(err):
			l.opts.Logger.Error("cannot check the rate limit, request rejected", "error", err)
			writeProblem(w, http.StatusInternalServerError, map[string]any{"detail": "the rate limits of this service are not set up correctly"})
			return
		case err != nil && l.opts.OnError != nil:
			l.opts.OnError(w, r, err, next)
			return
		case err != nil && l.opts.FailClosed:
			l.opts.Logger.Warn("cannot check the rate limit, request rejected", "error", err)
			w.Header().Set("Retry-After", "1")
			writeProblem(w, http.StatusServiceUnavailable, map[string]any{"detail": "the rate limit cannot be checked, try again later"})
			return
		case err != nil:
			l.opts.Logger.Warn("cannot check the rate limit, request allowed", "error", err)
			next.ServeHTTP(w, r)
			return
		}

		SetHeaders(w.Header(), &d)
		if !d.Allowed {
			writeDenial(w, &d)
			return
		}
		defer slots.Release(r.Context(), l.service, req, &d, l.opts.Logger)
		next.ServeHTTP(w, r)
	})
}

// SetHeaders sets the headers RateLimit, RateLimit-Policy and Retry-After for a decision.
func SetHeaders(h http.Header, d *limits.Decision) {
	var limits []limitheader.Limit
	for _, s := range d.Limits {
		if s.Shadow {
			continue
		}

		wait := time.Until(s.ResetAt)
		if s.Denied && s.RetryAfter >= 0 {
			wait = s.RetryAfter
		}

		limits = append(limits, limitheader.Limit{
			Name: s.PolicyName, Quota: s.Limit, Remaining: s.Remaining, Window: s.Window, Calendar: string(s.Calendar),
			Concurrency: s.Concurrency, Wait: wait,
		})
	}

	limitheader.Set(h, limits)
	if !d.Allowed && d.RetryAfter >= 0 {
		h.Set("Retry-After", limitheader.RetryAfter(d.RetryAfter))
	}
}

// writeDenial responds with status 429 and the problem type that IANA has registered for it.
func writeDenial(w http.ResponseWriter, d *limits.Decision) {
	var violated []string
	for _, s := range d.Limits {
		if s.Denied && !s.Shadow {
			violated = append(violated, s.PolicyName)
		}
	}

	writeProblem(w, http.StatusTooManyRequests, map[string]any{
		"type":   "https://iana.org/assignments/http-problem-types#quota-exceeded",
		"detail": "rate limit exceeded", "violated-policies": violated,
	})
}

// writeProblem responds with an RFC 9457 problem document. members are the document's JSON fields; status and title are added to them.
func writeProblem(w http.ResponseWriter, status int, members map[string]any) {
	members["status"], members["title"] = status, http.StatusText(status)
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(members)
}

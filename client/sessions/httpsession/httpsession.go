// Package httpsession is a middleware that authenticates the requests of a net/http server by their sessions.
//
//	guard := httpsession.New(c.Sessions(), &httpsession.Options{MaxStale: 500 * time.Millisecond})
//	mux.Handle("/account", guard.Wrap(account))
//
// The handler gets the session from [FromContext]. A request without a valid session gets status 401 and a problem
// document (RFC 9457). If the cluster cannot validate the session, the request gets status 503.
//
// The login handler creates the session and sets the cookies:
//
//	ip, device := guard.Origin(r)
//	tokens, err := c.Sessions().Create(r.Context(), "alice", &sessions.CreateOptions{IP: ip, Device: device, RememberMe: true})
//	if err == nil { guard.SetCookie(w, tokens) }
//
// The logout handler calls [Guard.Logout]. A handler that rotates the session passes [Guard.Token] and [Guard.RefreshToken] to
// [sessions.Service.Rotate], and the result to [Guard.SetCookie].
//
// With RememberMe, the browser also gets a cookie with a refresh token. When the access token has expired, the middleware
// exchanges the refresh token and sets both cookies again, so the user stays logged in until the refresh token expires.
package httpsession

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/clientip"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// Sessions is the part of [sessions.Service] that a Guard uses. If the value also has the method Get, [Guard.Logout] uses it
// to confirm that the session of an unknown token no longer exists.
type Sessions interface {
	Validate(ctx context.Context, token string, opts *sessions.ValidateOptions) (sessions.Validation, error)
	Refresh(ctx context.Context, refreshToken string, opts *sessions.RefreshOptions) (sessions.Tokens, error)
	Logout(ctx context.Context, token string, opts *sessions.LogoutOptions) (int, error)
}

// Options are the options of [New].
type Options struct {
	// MaxStale allows validations from a local cache; see [sessions.ValidateOptions]. By default, the cluster validates every request.
	MaxStale time.Duration
	// Optional also allows requests without a valid session. For these, [FromContext] returns false.
	Optional bool
	// Service restricts access to sessions with this [sessions.CreateOptions.Service]. Use it for several applications on one
	// cluster. Other sessions are rejected with [sessions.ReasonForeign].
	Service string

	// Cookie is the name of the cookie with the access token. The default is [DefaultCookie]. Clients without cookies can
	// send the token in an Authorization header, as a Bearer token.
	Cookie string
	// RefreshCookie is the name of the cookie with the refresh token. The default is [DefaultRefreshCookie].
	RefreshCookie string
	// NoRefresh turns off the refresh cookie, so that the middleware does not refresh tokens.
	NoRefresh bool
	// Domain, Path and SameSite are the attributes of both cookies. The defaults are this host only, Path=/ and SameSite=Lax.
	Domain   string
	Path     string
	SameSite http.SameSite
	// Insecure omits the cookies' attribute Secure, for development without TLS.
	Insecure bool
	// AllowScripts omits the cookies' attribute HttpOnly, so that scripts can read the tokens.
	AllowScripts bool

	// IP returns the IP address of a request, with or without a port. The default is [clientip.Connection]. Behind a proxy,
	// use [clientip.XForwardedFor] or [clientip.Forwarded]. Invalid addresses are treated as unknown.
	IP func(*http.Request) string
	// Device returns a description of the device; see [sessions.CreateOptions.Device]. By default the device is unknown. A device that
	// [sessions.CheckDevice] rejects is treated as unknown.
	Device func(*http.Request) map[string]any
	// Logger logs requests that could not be validated. The default is slog.Default().
	Logger *slog.Logger
}

// Guard is the middleware. It is safe for concurrent use.
type Guard struct {
	sessions  Sessions
	opts      Options            // with the defaults filled in
	refreshes singleflight.Group // deduplicates refreshes, keyed by refresh token, IP address and device
}

// The default names of the cookies.
const (
	DefaultCookie        = "session"
	DefaultRefreshCookie = "session_refresh"
)

// New returns a middleware. service is usually the result of client.Client.Sessions.
func New(service Sessions, opts *Options) *Guard {
	var o Options
	if opts != nil {
		o = *opts
	}

	o.Cookie = cmp.Or(o.Cookie, DefaultCookie)
	o.RefreshCookie = cmp.Or(o.RefreshCookie, DefaultRefreshCookie)
	if o.NoRefresh {
		o.RefreshCookie = "" // net/http neither reads nor writes a cookie without a name
	}

	o.Path = cmp.Or(o.Path, "/")
	o.SameSite = cmp.Or(o.SameSite, http.SameSiteLaxMode)
	o.Logger = cmp.Or(o.Logger, slog.Default())
	if o.IP == nil {
		o.IP = clientip.Connection
	}
	return &Guard{sessions: service, opts: o}
}

// authResult is the session of a request, and the token that was validated.
type authResult struct {
	session *sessions.Session
	token   string
	// refreshToken is the new refresh token if the request has refreshed the session.
	refreshToken string
}

type authResultKey struct{}

// FromContext returns the session of a request. It returns false if there is none. Do not modify the session, because
// several requests may share it.
func FromContext(ctx context.Context) (*sessions.Session, bool) {
	a, ok := ctx.Value(authResultKey{}).(authResult)
	return a.session, ok
}

// Wrap returns a handler that calls next only for requests with a valid session. If the handler has refreshed the tokens, the
// response has new cookies and the header Cache-Control: no-store, which next must not replace. Tokens are not refreshed during a
// WebSocket handshake, because its response cannot set cookies.
func (g *Guard) Wrap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Add("Vary", "Cookie, Authorization")
		a, reason, err := g.authenticate(w, r)
		switch {
		case err != nil: // fail closed: the session may have ended
			g.opts.Logger.Warn("cannot validate a session, request rejected", "error", err)
			w.Header().Set("Retry-After", "1")
			writeProblem(w, http.StatusServiceUnavailable, "the session cannot be validated at the moment, try again later", "")
		case a.session != nil:
			next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), authResultKey{}, a)))
		default:
			g.reject(w, r, reason, next)
		}
	})
}

// authenticate returns the session of a request. If there is none, reason says why, or is empty if the request has no access
// token.
func (g *Guard) authenticate(w http.ResponseWriter, r *http.Request) (a authResult, reason sessions.Reason, err error) {
	for _, token := range g.tokens(r) {
		v, err := g.validate(r, token)
		if err != nil {
			return authResult{}, "", err
		}
		if v.Valid {
			return authResult{session: v.Session, token: token}, "", nil
		}
		reason = v.Reason
	}

	if !shouldRefresh(r, reason) {
		return authResult{}, reason, nil
	}
	return g.refreshSession(w, r, reason)
}

// validate validates a token with the request's IP address and device, and enforces Options.Service.
func (g *Guard) validate(r *http.Request, token string) (sessions.Validation, error) {
	ip, device := g.Origin(r)
	opts := &sessions.ValidateOptions{MaxStale: g.opts.MaxStale, IP: ip, Device: device}

	v, err := g.sessions.Validate(r.Context(), token, opts)
	if errors.Is(err, client.ErrInvalid) { // a newer node may reject a device that CheckDevice accepts: try without it
		opts.Device = nil
		v, err = g.sessions.Validate(r.Context(), token, opts)
	}
	if err == nil && v.Valid && g.opts.Service != "" && v.Session.Service != g.opts.Service {
		v = sessions.Validation{Reason: sessions.ReasonForeign}
	}
	return v, err
}

// reject responds to a request without a valid session. reason is empty if the request has no token.
func (g *Guard) reject(w http.ResponseWriter, r *http.Request, reason sessions.Reason, next http.Handler) {
	switch {
	case g.opts.Optional:
		next.ServeHTTP(w, r)
	case reason == "":
		w.Header().Set("WWW-Authenticate", "Bearer")
		writeProblem(w, http.StatusUnauthorized, "log in first", "")
	default:
		w.Header().Set("WWW-Authenticate", `Bearer error="invalid_token"`)
		writeProblem(w, http.StatusUnauthorized, "the session is not valid", reason)
	}
}

// writeProblem writes an RFC 9457 problem document.
func writeProblem(w http.ResponseWriter, code int, detail string, reason sessions.Reason) {
	body := map[string]any{"title": http.StatusText(code), "status": code, "detail": detail}
	if reason != "" {
		body["reason"] = reason
	}

	w.Header().Set("Content-Type", "application/problem+json")
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(body)
}

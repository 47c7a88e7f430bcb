package httpsession

import (
	"net/http"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/client/clientip"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// maxCookies is the maximum number of same-named cookies to try per request.
const maxCookies = 3

// bearerToken returns the token in the Authorization header. It returns false if the header has none.
func bearerToken(r *http.Request) (token string, ok bool) {
	scheme, token, ok := strings.Cut(r.Header.Get("Authorization"), " ")
	return strings.TrimSpace(token), ok && strings.EqualFold(scheme, "Bearer")
}

// tokens returns the access tokens of a request. There can be several: a browser sends all cookies with the same name
// if they have different domains or paths, for example after Options.Domain was changed. An old one may come first.
func (g *Guard) tokens(r *http.Request) []string {
	if token, ok := bearerToken(r); ok {
		if token == "" {
			return nil
		}
		return []string{token}
	}
	return cookies(r, g.opts.Cookie)
}

// refreshTokens returns the refresh tokens of a request, newest first. Browsers send the newest cookie last. The order
// matters, because using an old refresh token revokes its session.
func (g *Guard) refreshTokens(r *http.Request) []string {
	if _, ok := bearerToken(r); ok {
		return nil
	}
	tokens := cookies(r, g.opts.RefreshCookie)
	slices.Reverse(tokens)
	return tokens
}

// cookies returns the values of the cookies with this name.
func cookies(r *http.Request, name string) (values []string) {
	for _, c := range r.CookiesNamed(name) {
		if c.Value != "" && len(values) < maxCookies {
			values = append(values, c.Value)
		}
	}
	return values
}

// Token returns the access token of a request, or "" if there is none. In a handler behind Wrap, it returns the token that passed
// validation.
func (g *Guard) Token(r *http.Request) string {
	if a, ok := r.Context().Value(authResultKey{}).(authResult); ok {
		return a.token
	}
	if tokens := g.tokens(r); len(tokens) > 0 {
		return tokens[0]
	}
	return ""
}

// RefreshToken returns the refresh token that belongs to [Guard.Token], or "" if there is none. If Wrap has refreshed the session, it
// returns the new token. Use it for [sessions.RotateOptions].
func (g *Guard) RefreshToken(r *http.Request) string {
	if a, _ := r.Context().Value(authResultKey{}).(authResult); a.refreshToken != "" {
		return a.refreshToken
	}

	id := sessionIDOf(g.Token(r))
	for _, token := range g.refreshTokens(r) {
		if id != "" && sessionIDOf(token) == id {
			return token
		}
	}
	return ""
}

// sessionIDOf returns the id of the session that a token claims to belong to, or "" if the token is malformed.
func sessionIDOf(token string) string {
	t, err := sessiontoken.ParseAny(token, sessiontoken.Cluster{})
	if err != nil {
		return ""
	}
	return t.Session.String()
}

// Origin returns the IP address and the device of a request, as Wrap uses them for validations. Use it for
// the IP and Device of [sessions.CreateOptions]. Unknown values are empty.
func (g *Guard) Origin(r *http.Request) (ip string, device map[string]any) {
	if a, ok := clientip.Parse(g.opts.IP(r)); ok {
		ip = a.String()
	}

	if g.opts.Device == nil {
		return ip, nil
	}

	device = g.opts.Device(r)
	if err := sessions.CheckDevice(device); err != nil {
		g.opts.Logger.Debug("invalid device in a request, treated as unknown", "error", err)
		return ip, nil
	}
	return ip, device
}

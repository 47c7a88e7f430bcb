package httpsession

import (
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
)

// SetCookie sets the cookies with the tokens of a login, a refresh or a rotation. Call it before you write the response.
//
// The access token's cookie lasts until the browser closes or, with RememberMe, until the token expires. The
// refresh token's cookie is set only with RememberMe, and lasts as long as that token.
func (g *Guard) SetCookie(w http.ResponseWriter, t sessions.Tokens) {
	if t.RefreshExpiresAt.IsZero() {
		g.setCookie(w, g.opts.Cookie, t.Token, 0)
		g.setCookie(w, g.opts.RefreshCookie, "", -1) // any refresh cookie is invalid now, or belongs to an earlier login
		return
	}

	g.setCookie(w, g.opts.Cookie, t.Token, secondsUntil(t.ExpiresAt))
	if t.RefreshToken != "" { // during a rolling upgrade, a rotation may keep the old refresh token and return none
		g.setCookie(w, g.opts.RefreshCookie, t.RefreshToken, secondsUntil(t.RefreshExpiresAt))
	}
}

func secondsUntil(t time.Time) int { return max(int(time.Until(t)/time.Second), 1) }

// ClearCookie deletes the cookies from the browser.
func (g *Guard) ClearCookie(w http.ResponseWriter) {
	g.setCookie(w, g.opts.Cookie, "", -1)
	g.setCookie(w, g.opts.RefreshCookie, "", -1)
}

// setCookie sets a cookie. It also disables caching of the response, so that a cache does not give the cookie to other
// users. If a response sets a cookie twice, for example by a refresh and then a logout, browsers keep the last one.
func (g *Guard) setCookie(w http.ResponseWriter, name, value string, maxAge int) {
	w.Header().Set("Cache-Control", "no-store")
	http.SetCookie(w, &http.Cookie{
		Name: name, Value: value, Domain: g.opts.Domain, Path: g.opts.Path, MaxAge: maxAge,
		SameSite: g.opts.SameSite, Secure: !g.opts.Insecure, HttpOnly: !g.opts.AllowScripts,
	})
}

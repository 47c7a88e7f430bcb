package login

import (
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"time"
)

// cookie is a cookie's name over plain HTTP. Over HTTPS, the name gets hostPrefix, so that neither another host in the domain nor
// a network attacker can set the cookie.
type cookie string

const (
	loginCookie cookie = "holdfast"      // holds the login token
	flowCookie  cookie = "holdfast-flow" // holds an oidcAttempt during an OIDC login
)

const hostPrefix = "__Host-"

// isSecure reports whether the browser uses HTTPS, which a proxy may terminate. It is safe to rely on untrusted headers, because
// spoofing them only yields a cookie that the browser rejects.
func isSecure(r *http.Request) bool {
	proto, _, _ := strings.Cut(r.Header.Get("X-Forwarded-Proto"), ",")
	httpsOrigin := "https://" + r.Host
	return r.TLS != nil || strings.EqualFold(proto, "https") || r.Header.Get("Origin") == httpsOrigin || strings.HasPrefix(r.Referer(), httpsOrigin+"/")
}

func isLoopback(r *http.Request) bool {
	host := (&url.URL{Host: r.Host}).Hostname()
	addr, err := netip.ParseAddr(host)
	return host == "localhost" || (err == nil && addr.IsLoopback())
}

func (c cookie) read(r *http.Request) string {
	if sent, err := r.Cookie(hostPrefix + string(c)); err == nil {
		return sent.Value
	}
	if sent, err := r.Cookie(string(c)); err == nil && !isSecure(r) {
		return sent.Value
	}
	return ""
}

// set adds a Set-Cookie header. With a ttl of 0, the cookie lasts until the browser closes.
func (c cookie) set(h http.Header, value string, secure bool, ttl time.Duration) {
	// SameSite=Strict would omit the cookie when the user follows a link in an alert, or returns from the OIDC provider.
	sent := http.Cookie{Name: string(c), Value: value, Path: "/", MaxAge: int(ttl.Seconds()), Secure: secure, HttpOnly: true, SameSite: http.SameSiteLaxMode}
	if secure {
		sent.Name = hostPrefix + sent.Name
	}
	h.Add("Set-Cookie", sent.String())
}

func (c cookie) remove(h http.Header, r *http.Request) {
	for _, sent := range r.Cookies() {
		if name, secure := strings.CutPrefix(sent.Name, hostPrefix); name == string(c) {
			c.set(h, "", secure, -time.Second)
		}
	}
}

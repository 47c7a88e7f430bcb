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
	loginCookie cookie = "holdfast"
	flowCookie  cookie = "holdfast-flow"
)

const hostPrefix = "__Host-"

// isSecure reports whether the browser uses HTTPS, which a proxy may terminate. The headers need not be trusted, because spoofing
// them only yields a cookie that the browser rejects.
func isSecure(r *http.Request) bool {
	first, _, _ := strings.Cut(r.Header.Get("X-Forwarded-Proto"), ",")
	own := "https://" + r.Host
	return r.TLS != nil || strings.EqualFold(first, "https") || r.Header.Get("Origin") == own || strings.HasPrefix(r.Referer(), own+"/")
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

// set sets the cookie. With a life of 0, it lasts until the browser closes.
func (c cookie) set(h http.Header, value string, secure bool, life time.Duration) {
	// SameSite=Strict would withhold it from links in alerts, and from the provider's redirect.
	sent := http.Cookie{Name: string(c), Value: value, Path: "/", MaxAge: int(life.Seconds()), Secure: secure, HttpOnly: true, SameSite: http.SameSiteLaxMode}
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

package login

import (
	"crypto/subtle"
	"encoding/base64"
	"encoding/json"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
)

const (
	callbackPath   = "login-callback"
	oidcFlowTTL    = 10 * time.Minute
	maxCookieBytes = 2 << 10
)

// oidcAttempt is the content of flowCookie. It needs no signature, because tampering with it does not yield an authorization code.
type oidcAttempt struct {
	keys.Flow
	Next string
}

func (a oidcAttempt) encode() string {
	text, _ := json.Marshal(a) // cannot fail with these fields
	return base64.RawURLEncoding.EncodeToString(text)
}

// callbackURL returns the URL of the callback as the browser sees it. The provider accepts only registered callback URLs.
func callbackURL(r *http.Request) string {
	base := &url.URL{Scheme: "http", Host: r.Host, Path: r.URL.Path}
	if isSecure(r) {
		base.Scheme = "https"
	}

	if from, err := url.Parse(r.Referer()); err == nil && from.Host == r.Host { // a proxy may have changed the path
		base.Path = from.Path
	}
	return base.ResolveReference(&url.URL{Path: callbackPath}).String()
}

// redirectToProvider redirects to the OIDC provider. It is reached through a link rather than a form, because the content security
// policy does not let forms navigate to another site.
func (l *Login) redirectToProvider(r *page.Request) (any, error) {
	a := oidcAttempt{keys.NewFlow(callbackURL(r.HTTP), r.Get("again") != ""), page.LocalURL(r.Get("next"))}
	to, err := l.logins.ProviderURL(r.Context(), a.Flow)
	if err != nil {
		return l.form(r, a.Next, a.Again, err), nil
	}
	if len(a.encode()) > maxCookieBytes {
		a.Next = ""
	}

	flowCookie.set(r.Header, a.encode(), isSecure(r.HTTP), oidcFlowTTL)
	return page.Redirect(to), nil
}

// handleCallback completes an OIDC login. The state parameter must match the flow cookie, which prevents login CSRF.
func (l *Login) handleCallback(r *page.Request) (any, error) {
	var a oidcAttempt
	text, err := base64.RawURLEncoding.DecodeString(flowCookie.read(r.HTTP))
	if err != nil || json.Unmarshal(text, &a) != nil || subtle.ConstantTimeCompare([]byte(a.State()), []byte(r.Get("state"))) != 1 {
		//nolint:nilerr // the form shows the error
		return l.form(r, "", false, page.Invalidf("the login took too long, or was begun in another browser or tab: try again")), nil
	}

	flowCookie.remove(r.Header, r.HTTP)
	if r.Get("code") == "" {
		return l.form(r, a.Next, a.Again, page.Invalidf("the provider rejected the login with %.40q", r.Get("error"))), nil
	}

	token, err := l.logins.WithCode(r.Context(), a.Flow, r.Get("code"), l.browser(r))
	if err != nil {
		return l.form(r, a.Next, a.Again, err), nil
	}

	l.replaceLogin(r, token, isSecure(r.HTTP) || strings.HasPrefix(a.Callback, "https:"))
	return page.Redirect(page.LocalURL(a.Next)), nil
}

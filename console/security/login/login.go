// Package login authenticates console users and serves the login and logout pages. Package keys checks credentials and stores
// logins. Only the console reads the login cookie; the REST API does not accept it.
package login

import (
	"context"
	"embed"
	"net/http"
	"net/url"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

//go:embed *.html
var templates embed.FS

// stepUpWindow is how long after authentication a user can perform dangerous actions without step-up authentication.
const stepUpWindow = 10 * time.Minute

// Login authenticates the console's users. A logged-in user is called a viewer.
type Login struct {
	env    serve.ConsoleEnv
	logins *keys.Logins
}

// New returns the console's authenticator for a node.
func New(env serve.ConsoleEnv) (*Login, error) {
	logins, err := keys.LoginsOf(env.Table)
	return &Login{env, logins}, err
}

// Section returns the login and logout pages.
func (l *Login) Section() page.Section {
	return page.Section{
		Templates: templates,
		Views: []page.View{
			{Path: "login", Title: "Log in", Template: "login", Public: true, Load: l.show},
			{Path: "login-provider", Title: "Log in", Template: "login", Public: true, Load: l.redirectToProvider},
			{Path: callbackPath, Title: "Log in", Template: "login", Public: true, Load: l.handleCallback},
		},
		Actions: []page.Action{{Path: "login", Public: true, Do: l.logInWithKey}, {Path: "logout", Public: true, Do: l.logOut}},
	}
}

type viewerKey struct{}

// Identify authenticates a request and adds the principal to its context. Without a login cookie, it authenticates the request as
// the REST API does.
func (l *Login) Identify(w http.ResponseWriter, r *http.Request) (*http.Request, error) {
	token := loginCookie.read(r)
	use := keys.View

	switch {
	case token == "":
		return l.env.IdentifyRequest(r)
	case r.Method == http.MethodPost:
		use = keys.Change
	case page.IsBackground(r):
		use = keys.Refresh
	}

	v, err := l.logins.Check(r.Context(), token, use)
	if err == nil {
		l.env.Trust(r.Context(), v.Principal)
		return r.WithContext(access.With(context.WithValue(r.Context(), viewerKey{}, v), v.Principal)), nil
	}

	if use != keys.View { // a submission or a background refresh must not fall back to another principal
		return r, err
	}

	identified, identifyErr := l.env.IdentifyRequest(r)
	if identifyErr != nil { // do not delete the cookie, because a step-up in another tab may just have replaced it
		return r, err
	}
	if serve.IsDenial(err) {
		loginCookie.remove(w.Header(), r)
	}
	return identified, nil
}

// StepUp returns the URL at which the viewer must log in again before a dangerous action, or "" if that is unnecessary. A viewer
// without a login cookie never has to: it either sends a credential with each request or needs none.
func (*Login) StepUp(r *page.Request) string {
	if v, ok := r.Context().Value(viewerKey{}).(*keys.Viewer); ok && r.Now.Sub(v.Authenticated) > stepUpWindow {
		return page.URL("login", "again", "1", "next", r.Back())
	}
	return ""
}

// form is the data of the login template.
type form struct {
	Next     string // the page to open after the login
	Again    bool   // this is a step-up authentication
	Provider string // the host of the OIDC provider, if any
	Exposed  bool   // the connection is neither HTTPS nor loopback, so a key would be sent in plaintext
	Problem  string // the error message of the last attempt
}

func (l *Login) form(r *page.Request, next string, again bool, problem error) form {
	f := form{Next: page.LocalURL(next), Again: again, Exposed: !isSecure(r.HTTP) && !isLoopback(r.HTTP), Problem: page.Message(problem)}
	if issuer, err := url.Parse(l.logins.Issuer()); err == nil {
		f.Provider = issuer.Host
	}
	if again {
		r.Title = "Log in again"
	}
	return f
}

func (l *Login) show(r *page.Request) (any, error) {
	token := loginCookie.read(r.HTTP)
	next := r.Get("next")
	again := r.Get("again") != ""
	if token != "" && next != "" && !again && r.HTTP.Method == http.MethodGet {
		if _, err := l.logins.Check(r.Context(), token, keys.Refresh); err == nil { // another tab has logged in
			return page.Redirect(page.LocalURL(next)), nil
		}
	}
	return l.form(r, next, again, nil), nil
}

func (l *Login) browser(r *page.Request) keys.Browser {
	addr, _ := forwarded.Parse(r.HTTP.RemoteAddr) // non-TCP networks have no address
	return keys.Browser{Addr: addr, UserAgent: r.HTTP.UserAgent()}
}

func (l *Login) logInWithKey(r *page.Request) (page.Done, error) {
	token, err := l.logins.WithKey(r.Context(), r.Get("key"), l.browser(r))
	if err != nil {
		return page.Done{}, err
	}
	l.replaceLogin(r, token, isSecure(r.HTTP))
	return page.Done{To: page.LocalURL(r.Get("next"))}, nil
}

// replaceLogin revokes the browser's previous login and sets the cookie for the new one, so that a stolen copy of the old cookie
// does not benefit from the user's step-up authentication.
func (l *Login) replaceLogin(r *page.Request, token string, secure bool) {
	_ = l.revokeLogin(r) // if this fails, the previous login expires by itself
	loginCookie.set(r.Header, token, secure, 0)
}

// revokeLogin revokes the browser's login, if it has one.
func (l *Login) revokeLogin(r *page.Request) error {
	token := loginCookie.read(r.HTTP)
	if token == "" {
		return nil
	}

	v, err := l.logins.Check(r.Context(), token, keys.Refresh)
	if err == nil {
		_, err = pb.NewKeysClient(r.Conn).EndLogin(access.With(r.Context(), v.Principal), &pb.EndLoginRequest{Id: v.Login})
	}
	if serve.IsDenial(err) || serve.KindOf(err) == serve.NotFound {
		return nil
	}
	return err
}

func (l *Login) logOut(r *page.Request) (page.Done, error) {
	if loginCookie.read(r.HTTP) == "" {
		return page.Done{To: "login", Message: "This browser has no login. A client certificate or a proxy's credential stays in effect."}, nil
	}

	loginCookie.remove(r.Header, r.HTTP)
	if err := l.revokeLogin(r); err != nil {
		return page.Done{}, serve.Errorf(serve.Unavailable, "this browser has deleted its cookie, but the login did not end: %s", page.Message(err))
	}
	return page.Done{To: "login", Message: "You have logged out."}, nil
}

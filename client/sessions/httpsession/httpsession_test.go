package httpsession_test

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

// fakeSessions is a fake of httpsession.Sessions with a result for each token. Other tokens cause an ErrUnavailable.
type fakeSessions map[string]sessions.Validation

func (a fakeSessions) Validate(_ context.Context, token string, _ *sessions.ValidateOptions) (sessions.Validation, error) {
	v, known := a[token]
	if !known {
		return sessions.Validation{}, client.ErrUnavailable
	}
	return v, nil
}

func (a fakeSessions) Refresh(context.Context, string, *sessions.RefreshOptions) (sessions.Tokens, error) {
	return sessions.Tokens{}, client.ErrUnavailable
}

func (a fakeSessions) Logout(_ context.Context, token string, _ *sessions.LogoutOptions) (int, error) {
	v, known := a[token]
	switch {
	case !known:
		return 0, client.ErrUnavailable
	case !v.Valid:
		return 0, nil // the session has already ended
	}

	delete(a, token)
	return 1, nil
}

var known = fakeSessions{
	"good":  {Valid: true, Session: &sessions.Session{UserID: "alice"}},
	"ended": {Reason: sessions.ReasonEnded},
}

// whoami responds with the user of the request's session.
var whoami = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
	if s, ok := httpsession.FromContext(r.Context()); ok {
		_, _ = io.WriteString(w, s.UserID)
	} else {
		_, _ = io.WriteString(w, "nobody")
	}
})

func TestRequestsNeedValidSession(t *testing.T) {
	for name, tc := range map[string]struct {
		bearerToken, cookie string
		optional            bool
		code                int
		body, reason        string
	}{
		"cookie":                           {cookie: "good", code: 200, body: "alice"},
		"bearer token":                     {bearerToken: "Bearer good", code: 200, body: "alice"},
		"lower-case scheme":                {bearerToken: "bearer good", code: 200, body: "alice"},
		"header takes precedence":          {bearerToken: "Bearer ended", cookie: "good", code: 401, reason: "ended"},
		"other scheme and cookie":          {bearerToken: "Basic good", cookie: "good", code: 200, body: "alice"},
		"no token":                         {code: 401},
		"ended session":                    {cookie: "ended", code: 401, reason: "ended"},
		"no token, optional":               {optional: true, code: 200, body: "nobody"},
		"ended session, optional":          {cookie: "ended", optional: true, code: 200, body: "nobody"},
		"cluster is unavailable":           {cookie: "?", code: 503},
		"cluster is unavailable, optional": {cookie: "?", optional: true, code: 503},
	} {
		t.Run(name, func(t *testing.T) {
			guard := httpsession.New(known, &httpsession.Options{Optional: tc.optional})
			r := httptest.NewRequest(http.MethodGet, "/", nil)
			if tc.bearerToken != "" {
				r.Header.Set("Authorization", tc.bearerToken)
			}
			if tc.cookie != "" {
				r.AddCookie(&http.Cookie{Name: "session", Value: tc.cookie})
			}

			w := httptest.NewRecorder()
			guard.Wrap(whoami).ServeHTTP(w, r)
			if w.Code != tc.code {
				t.Fatalf("status %d, want %d", w.Code, tc.code)
			}

			if tc.code == http.StatusOK {
				if w.Body.String() != tc.body {
					t.Errorf("got user %q, want %q", w.Body, tc.body)
				}
				return
			}

			var problem struct {
				Status int
				Reason string
			}
			if err := json.Unmarshal(w.Body.Bytes(), &problem); err != nil || w.Header().Get("Content-Type") != "application/problem+json" {
				t.Fatalf("%v, %s", err, w.Header().Get("Content-Type"))
			}
			if problem.Status != tc.code || problem.Reason != tc.reason {
				t.Errorf("got problem %+v", problem)
			}
			if challenge := w.Header().Get("WWW-Authenticate"); (challenge != "") != (tc.code == http.StatusUnauthorized) {
				t.Errorf("got WWW-Authenticate %q", challenge)
			}
		})
	}
}

// optionRecorder records the options of the last validation.
type optionRecorder struct {
	fakeSessions
	opts sessions.ValidateOptions
}

func (a *optionRecorder) Validate(_ context.Context, _ string, opts *sessions.ValidateOptions) (sessions.Validation, error) {
	a.opts = *opts
	return known["good"], nil
}

func TestWrapPassesAddressToValidate(t *testing.T) {
	var a optionRecorder
	guard := httpsession.New(&a, &httpsession.Options{MaxStale: time.Second})
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	r.RemoteAddr = "10.0.0.1:1234"
	r.AddCookie(&http.Cookie{Name: "session", Value: "good"})

	guard.Wrap(whoami).ServeHTTP(httptest.NewRecorder(), r)
	if !reflect.DeepEqual(a.opts, sessions.ValidateOptions{MaxStale: time.Second, IP: "10.0.0.1"}) {
		t.Errorf("got options %+v", a.opts)
	}
}

func TestCookiesHaveMaxAgeOnlyWithRememberMe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		access := time.Now().Add(time.Hour)
		refresh := time.Now().Add(time.Hour * 24)
		for name, tc := range map[string]struct {
			tokens sessions.Tokens
			want   []string
		}{
			"not remembered": {
				sessions.Tokens{Token: "a", ExpiresAt: access},
				[]string{"session=a; Path=/", "session_refresh=; Path=/; Max-Age=0"},
			},
			"remembered": {
				sessions.Tokens{Token: "a", ExpiresAt: access, RefreshToken: "r", RefreshExpiresAt: refresh},
				[]string{"session=a; Path=/; Max-Age=3600", "session_refresh=r; Path=/; Max-Age=86400"},
			},
			"remembered, and rotated": {
				sessions.Tokens{Token: "a", ExpiresAt: access, RefreshExpiresAt: refresh},
				[]string{"session=a; Path=/; Max-Age=3600"},
			},
		} {
			w := httptest.NewRecorder()
			guard := httpsession.New(known, &httpsession.Options{SameSite: http.SameSiteDefaultMode, Insecure: true, AllowScripts: true})
			guard.SetCookie(w, tc.tokens)
			if got := w.Header()["Set-Cookie"]; !slices.Equal(got, tc.want) {
				t.Errorf("%s: got %q, want %q", name, got, tc.want)
			}

			if got := w.Header().Get("Cache-Control"); got != "no-store" {
				t.Errorf("%s: Cache-Control is %q, want no-store", name, got)
			}
		}
	})
}

func TestNoRefreshSetsNoRefreshCookie(t *testing.T) {
	end := time.Now().Add(time.Hour)
	w := httptest.NewRecorder()
	guard := httpsession.New(known, &httpsession.Options{NoRefresh: true})

	guard.SetCookie(w, sessions.Tokens{Token: "a", ExpiresAt: end, RefreshToken: "r", RefreshExpiresAt: end})
	if got := w.Result().Cookies(); len(got) != 1 || got[0].Name != httpsession.DefaultCookie {
		t.Errorf("got the cookies %v, want only the access token's", got)
	}
}

func TestCookieAttributes(t *testing.T) {
	guard := httpsession.New(known, nil)
	w := httptest.NewRecorder()
	guard.SetCookie(w, sessions.Tokens{Token: "good"})
	if got, want := w.Header().Get("Set-Cookie"), "session=good; Path=/; HttpOnly; Secure; SameSite=Lax"; got != want {
		t.Errorf("default: got %q, want %q", got, want)
	}

	guard = httpsession.New(known, &httpsession.Options{
		Domain: "example.com", Path: "/app", SameSite: http.SameSiteStrictMode, Insecure: true, AllowScripts: true,
	})
	w = httptest.NewRecorder()

	guard.SetCookie(w, sessions.Tokens{Token: "good"})
	if got, want := w.Header().Get("Set-Cookie"), "session=good; Path=/app; Domain=example.com; SameSite=Strict"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}

	w = httptest.NewRecorder()
	guard.ClearCookie(w)
	if got, want := w.Header().Get("Set-Cookie"), "session=; Path=/app; Domain=example.com; Max-Age=0; SameSite=Strict"; got != want {
		t.Errorf("ClearCookie: got %q, want %q", got, want)
	}
}

// After a change of the cookie's domain, browsers send both the old and the new cookie.
func TestAllCookiesWithSameNameAreTried(t *testing.T) {
	guard := httpsession.New(known, nil)
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	r.Header.Set("Cookie", "session=; session=ended; session=good")

	w := httptest.NewRecorder()
	guard.Wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, guard.Token(r))
	})).ServeHTTP(w, r)

	if w.Code != http.StatusOK || w.Body.String() != "good" {
		t.Errorf("got status %d and token %q, want 200 and good", w.Code, w.Body)
	}
}

// A request can have several cookies. The logout must end the session that the browser really uses.
func TestLogoutEndsAllSessionsOfRequest(t *testing.T) {
	for name, tc := range map[string]struct {
		cookies string
		left    int // number of sessions that remain after the logout
		cleared bool
	}{
		"an old cookie and two sessions": {"session=ended; session=one; session=two", 1, true},
		"no cookie":                      {"", 3, true},
		"the cluster cannot be reached":  {"session=?", 3, false},
	} {
		sessions := fakeSessions{"ended": known["ended"], "one": known["good"], "two": known["good"]}
		r := httptest.NewRequest(http.MethodPost, "/logout", nil)
		w := httptest.NewRecorder()
		r.Header.Set("Cookie", tc.cookies)

		err := httpsession.New(sessions, nil).Logout(w, r, nil)
		if len(sessions) != tc.left || (err == nil) != tc.cleared || (len(w.Result().Cookies()) == 2) != tc.cleared {
			t.Errorf("%s: remaining sessions %v, error %v, cookies %v", name, sessions, err, w.Result().Cookies())
		}
	}
}

func TestSessionsOfOtherServicesAreRejected(t *testing.T) {
	guard := httpsession.New(fakeSessions{
		"shop": {Valid: true, Session: &sessions.Session{Service: "shop"}}, "blog": {Valid: true, Session: &sessions.Session{Service: "blog"}},
	}, &httpsession.Options{Service: "shop"})

	for token, want := range map[string]int{"shop": http.StatusOK, "blog": http.StatusUnauthorized} {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		w := httptest.NewRecorder()
		r.Header.Set("Authorization", "Bearer "+token)
		if guard.Wrap(whoami).ServeHTTP(w, r); w.Code != want {
			t.Errorf("session of service %s: got status %d, want %d", token, w.Code, want)
		}
	}
}

package httpsession_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// refreshableSessions is a fake of httpsession.Sessions in which the refresh token "refresh" can be exchanged for the access token
// "good" and the refresh token "next".
type refreshableSessions struct {
	fakeSessions
	latency time.Duration // duration of a refresh
	err     error

	mu        sync.Mutex
	refreshes int
}

func (f *refreshableSessions) Refresh(ctx context.Context, token string, _ *sessions.RefreshOptions) (sessions.Tokens, error) {
	f.mu.Lock()
	f.refreshes++
	f.mu.Unlock()

	time.Sleep(f.latency)
	switch {
	case ctx.Err() != nil:
		return sessions.Tokens{}, ctx.Err()
	case f.err != nil:
		return sessions.Tokens{}, f.err
	case token != "refresh":
		return sessions.Tokens{}, client.ErrToken
	}

	end := time.Now().Add(time.Hour)
	return sessions.Tokens{Token: "good", RefreshToken: "next", ExpiresAt: end, RefreshExpiresAt: end}, nil
}

func rejected(reason sessions.Reason) sessions.Validation {
	return sessions.Validation{Reason: reason, Session: &sessions.Session{UserID: "alice"}}
}

// serve returns the response to a request with these cookies.
func serve(guard *httpsession.Guard, cookies string, change ...func(*http.Request)) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	w := httptest.NewRecorder()
	r.Header.Set("Cookie", cookies)

	for _, f := range change {
		f(r)
	}

	guard.Wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		whoami(w, r)
		_, _ = io.WriteString(w, " "+guard.Token(r))
	})).ServeHTTP(w, r)
	return w
}

// cookiesOf returns the names and values of the cookies that a response sets.
func cookiesOf(w *httptest.ResponseRecorder) (list []string) {
	for _, c := range w.Result().Cookies() {
		list = append(list, c.Name+"="+c.Value)
	}
	return list
}

func TestExpiredAccessTokensAreRefreshed(t *testing.T) {
	for name, cookies := range map[string]string{
		"the browser has deleted the access token": "session_refresh=refresh",
		"expired":                        "session=expired; session_refresh=refresh",
		"idle":                           "session=idle; session_refresh=refresh",
		"rotated by another request":     "session=rotated; session_refresh=refresh",
		"an older refresh token as well": "session=expired; session_refresh=old; session_refresh=refresh",
	} {
		t.Run(name, func(t *testing.T) {
			f := &refreshableSessions{fakeSessions: fakeSessions{
				"good": known["good"], "expired": rejected(sessions.ReasonExpired), "idle": rejected(sessions.ReasonIdle),
				"rotated": rejected(sessions.ReasonRotated),
			}}

			w := serve(httpsession.New(f, nil), cookies)
			if w.Code != http.StatusOK || w.Body.String() != "alice good" {
				t.Errorf("got status %d and %q, want 200 and alice with the new token", w.Code, w.Body)
			}

			if got := cookiesOf(w); !slices.Equal(got, []string{"session=good", "session_refresh=next"}) {
				t.Errorf("got cookies %q, want both new tokens", got)
			}
			if got := w.Header().Get("Cache-Control"); got != "no-store" {
				t.Errorf("Cache-Control is %q, want no-store", got)
			}
			if f.refreshes != 1 { // using an old refresh token would end its session
				t.Errorf("%d refresh tokens were used, want 1", f.refreshes)
			}
		})
	}
}

func TestRefreshIsSkippedUnlessItCanSucceed(t *testing.T) {
	websocket := func(r *http.Request) { r.Header.Set("Upgrade", "websocket") }
	bearerToken := func(r *http.Request) { r.Header.Set("Authorization", "Bearer expired") }
	for name, tc := range map[string]struct {
		cookies string
		change  func(*http.Request)
		code    int
	}{
		"valid":            {"session=good", nil, 200},
		"step-up required": {"session=step-up", nil, 401},
		"other address":    {"session=address", nil, 401},
		"other device":     {"session=device", nil, 401},
		"other service":    {"session=foreign", nil, 401},
		// A WebSocket handshake response cannot set cookies.
		"WebSocket handshake": {"session=expired", websocket, 401},
		"bearer token":        {"", bearerToken, 401},
	} {
		f := &refreshableSessions{fakeSessions: fakeSessions{
			"good": known["good"], "step-up": rejected(sessions.ReasonStepUp), "address": rejected(sessions.ReasonIP),
			"device": rejected(sessions.ReasonDevice), "foreign": rejected(sessions.ReasonForeign), "expired": rejected(sessions.ReasonExpired),
		}}

		if tc.change == nil {
			tc.change = func(*http.Request) {}
		}

		w := serve(httpsession.New(f, nil), tc.cookies+"; session_refresh=refresh", tc.change)
		if w.Code != tc.code || f.refreshes != 0 || len(cookiesOf(w)) != 0 {
			t.Errorf("%s: got status %d, %d refreshes and cookies %q; want %d and none", name, w.Code, f.refreshes, cookiesOf(w), tc.code)
		}
	}
}

// The access token's cookie must not be deleted, because the user may have logged in again while this request was in flight.
func TestRejectedRefreshTokenIsDeleted(t *testing.T) {
	for optional, want := range map[bool]int{false: http.StatusUnauthorized, true: http.StatusOK} {
		f := &refreshableSessions{fakeSessions: fakeSessions{"expired": rejected(sessions.ReasonExpired)}}
		guard := httpsession.New(f, &httpsession.Options{Optional: optional})
		w := serve(guard, "session=expired; session_refresh=old")
		if got := cookiesOf(w); w.Code != want || !slices.Equal(got, []string{"session_refresh="}) {
			t.Errorf("optional %v: got status %d and cookies %q, want %d and the refresh token deleted", optional, w.Code, got, want)
		}
	}
}

func TestRefreshTokenIsKeptWhileItIsOfUse(t *testing.T) {
	for _, reason := range []sessions.Reason{sessions.ReasonIP, sessions.ReasonDevice, sessions.ReasonRotated} {
		w := serve(httpsession.New(&refreshableSessions{err: tokenError(reason)}, nil), "session_refresh=refresh")
		if got := cookiesOf(w); w.Code != http.StatusUnauthorized || len(got) != 0 {
			t.Errorf("%s: got status %d and cookies %q, want 401 and none", reason, w.Code, got)
		}
	}
}

func TestRefreshTokenBelongsToSessionOfAccessToken(t *testing.T) {
	own := tokenOf(sessiontoken.Refresh, 1)
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	r.Header.Set("Cookie", "session="+tokenOf(sessiontoken.Access, 1)+"; session_refresh="+own+"; session_refresh="+tokenOf(sessiontoken.Refresh, 2))

	if got := httpsession.New(known, nil).RefreshToken(r); got != own {
		t.Errorf("got %q, want %q", got, own)
	}
}

func TestCookiesSurviveOutage(t *testing.T) {
	for name, tc := range map[string]struct {
		sessions *refreshableSessions
		want     []string
	}{
		"of the refresh": {&refreshableSessions{fakeSessions: fakeSessions{"good": known["good"]}, err: client.ErrUnavailable}, nil},
		// The old tokens have been exchanged, so the browser needs the new ones.
		"of the validation after a refresh": {&refreshableSessions{}, []string{"session=good", "session_refresh=next"}},
	} {
		w := serve(httpsession.New(tc.sessions, nil), "session_refresh=refresh")
		if got := cookiesOf(w); w.Code != http.StatusServiceUnavailable || !slices.Equal(got, tc.want) {
			t.Errorf("%s: got status %d and cookies %q, want 503 and %q", name, w.Code, got, tc.want)
		}
	}
}

// A web page sends many requests at once. If the browser cancels the first one, the others still get a response.
func TestConcurrentRequestsShareOneRefresh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &refreshableSessions{fakeSessions: fakeSessions{"good": known["good"]}, latency: time.Second}
		guard := httpsession.New(f, nil)
		first, cancel := context.WithCancel(t.Context())
		go serve(guard, "session_refresh=refresh", func(r *http.Request) { *r = *r.WithContext(first) })
		synctest.Wait()

		var page sync.WaitGroup
		for range 100 {
			page.Go(func() {
				if w := serve(guard, "session_refresh=refresh"); w.Code != http.StatusOK || len(cookiesOf(w)) != 2 {
					t.Errorf("got status %d and cookies %q, want 200 and both tokens", w.Code, cookiesOf(w))
				}
			})
		}
		synctest.Wait()

		cancel()
		page.Wait()
		if f.refreshes != 1 {
			t.Errorf("%d refreshes, want 1", f.refreshes)
		}
	})
}

func TestLogoutWorksWithRefreshTokenAlone(t *testing.T) {
	left := fakeSessions{"refresh": known["good"]}
	r := httptest.NewRequest(http.MethodPost, "/logout", nil)
	w := httptest.NewRecorder()

	r.Header.Set("Cookie", "session_refresh=refresh")
	if err := httpsession.New(left, nil).Logout(w, r, nil); err != nil || len(left) != 0 {
		t.Errorf("remaining sessions %v, %v", left, err)
	}

	if got := cookiesOf(w); !slices.Equal(got, []string{"session=", "session_refresh="}) {
		t.Errorf("got cookies %q, want both deleted", got)
	}
}

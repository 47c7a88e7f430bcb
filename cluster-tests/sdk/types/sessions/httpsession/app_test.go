package httpsession_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

// newApp starts a web application with logins.
func newApp(t *testing.T, guard *httpsession.Guard) *httptest.Server {
	mux := http.NewServeMux()
	mux.HandleFunc("/login", func(w http.ResponseWriter, r *http.Request) {
		login := &sessions.CreateOptions{RememberMe: r.FormValue("remember") != ""}
		login.IP, login.Device = guard.Origin(r)
		tokens, err := sdk.Sessions().Create(r.Context(), r.FormValue("user"), login)
		if err != nil {
			t.Error(err)
		}

		guard.SetCookie(w, tokens)
	})

	mux.HandleFunc("/logout", func(w http.ResponseWriter, r *http.Request) {
		if err := guard.Logout(w, r, nil); err != nil {
			t.Error(err)
		}
	})

	mux.Handle("/", guard.Wrap(whoami))
	a := httptest.NewTLSServer(mux)
	t.Cleanup(a.Close)
	return a
}

// get returns the status and the body of a response.
func get(t *testing.T, b *http.Client, url string) (int, string) {
	t.Helper()
	resp, err := b.Get(url)
	if err != nil {
		t.Error(err)
		return 0, ""
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Error(err)
	}
	return resp.StatusCode, string(text)
}

func browser(a *httptest.Server, cookies []*http.Cookie) *http.Client {
	jar, _ := cookiejar.New(nil) // it never returns an error
	jar.SetCookies(addressOf(a), cookies)
	return &http.Client{Jar: jar, Transport: a.Client().Transport}
}

func addressOf(a *httptest.Server) *url.URL {
	return &url.URL{Scheme: "https", Host: a.Listener.Addr().String()}
}

// Several users log in and out, and each user loads web pages that send many concurrent requests.
func TestNoRequestIsAcceptedAfterALogout(t *testing.T) {
	for name, stale := range map[string]time.Duration{"asking the cluster": 0, "from memory": 300 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			guard := newHeaderGuard(sdk.Sessions(), stale)
			a := newApp(t, guard)
			page := func(b *http.Client, want int, user string) {
				var requests sync.WaitGroup
				for range 8 {
					requests.Go(func() {
						if code, gotUser := get(t, b, a.URL); code != want || (code == http.StatusOK && gotUser != user) {
							t.Errorf("%s got %d %s, want %d", user, code, gotUser, want)
						}
					})
				}
				requests.Wait()
			}

			var users sync.WaitGroup
			for i := range 8 {
				users.Go(func() {
					b := browser(a, nil)
					user := fmt.Sprint("user", i)
					for range 3 {
						get(t, b, a.URL+"/login?user="+user)
						page(b, http.StatusOK, user)
						thief := browser(a, b.Jar.Cookies(addressOf(a)))
						get(t, b, a.URL+"/logout")
						time.Sleep(stale)
						page(b, http.StatusUnauthorized, user)
						page(thief, http.StatusUnauthorized, user)
					}
				})
			}
			users.Wait()
		})
	}
}

// The access token has expired, so the browser has deleted its cookie. Several tabs load pages from two processes of the
// application at the same time. All of them use the same refresh token.
func TestTabsStayLoggedInWhenAccessTokenHasExpired(t *testing.T) {
	one := newApp(t, httpsession.New(sdk.Sessions(), nil))
	two := newApp(t, httpsession.New(sdk.Sessions(), nil))
	b := browser(one, nil)
	get(t, b, one.URL+"/login?user=alice&remember=1")

	for range 5 {
		b.Jar.SetCookies(addressOf(one), []*http.Cookie{{Name: httpsession.DefaultCookie, MaxAge: -1}})
		var tabs sync.WaitGroup
		for i := range 16 {
			tabs.Go(func() {
				url := []string{one.URL, two.URL}[i%2] // a cookie is valid for all ports of a host
				if code, gotUser := get(t, b, url); code != http.StatusOK || gotUser != "alice" {
					t.Errorf("tab %d got %d %s, want 200 alice", i, code, gotUser)
				}
			})
		}
		tabs.Wait()
	}

	thief := browser(one, b.Jar.Cookies(addressOf(one)))
	get(t, b, one.URL+"/logout")
	if left := b.Jar.Cookies(addressOf(one)); len(left) != 0 {
		t.Errorf("after the logout the browser has the cookies %v", left)
	}

	if code, _ := get(t, thief, one.URL); code != http.StatusUnauthorized {
		t.Errorf("after the logout the old cookies got %d, want 401", code)
	}
}

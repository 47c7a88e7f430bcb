package scsstore_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

// app is a web application with logins. A request to /slow blocks in its handler until the test sends on the resume channel.
type app struct {
	*httptest.Server
	manager *scs.SessionManager
	entered chan struct{}
	resume  chan struct{}
}

func newApp(t *testing.T, sessions scsstore.Sessions, opts *scsstore.Options) *app {
	a := &app{manager: scs.New(), entered: make(chan struct{}), resume: make(chan struct{})}
	a.manager.IdleTimeout = time.Hour // so that every request saves

	a.manager.ErrorFunc = func(w http.ResponseWriter, _ *http.Request, err error) {
		t.Errorf("the application got the error: %v", err)
		http.Error(w, "cannot save the session", http.StatusInternalServerError)
	}

	scsstore.Use(a.manager, sessions, opts)
	mux := http.NewServeMux()
	mux.HandleFunc("/login", func(_ http.ResponseWriter, r *http.Request) {
		if err := a.manager.RenewToken(r.Context()); err != nil {
			t.Error(err)
		}
		a.manager.Put(r.Context(), "user", r.FormValue("user"))
	})

	mux.HandleFunc("/logout", func(_ http.ResponseWriter, r *http.Request) {
		if err := a.manager.Destroy(r.Context()); err != nil {
			t.Error(err)
		}
	})

	mux.HandleFunc("/whoami", func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, a.manager.GetString(r.Context(), "user"))
	})

	mux.HandleFunc("/count", func(w http.ResponseWriter, r *http.Request) {
		n := a.manager.GetInt(r.Context(), "n") + 1
		a.manager.Put(r.Context(), "n", n)
		_, _ = io.WriteString(w, strconv.Itoa(n))
	})

	mux.HandleFunc("/slow", func(w http.ResponseWriter, r *http.Request) {
		a.entered <- struct{}{}
		<-a.resume
		a.manager.Put(r.Context(), "page", "slow")
	})

	a.Server = httptest.NewServer(a.manager.LoadAndSave(mux))
	t.Cleanup(a.Close)
	return a
}

// browser returns an HTTP client with its own cookie jar.
func browser(t *testing.T) *http.Client {
	t.Helper()
	jar, err := cookiejar.New(nil)
	if err != nil {
		t.Fatal(err)
	}
	return &http.Client{Jar: jar}
}

func mustURL(t *testing.T, text string) *url.URL {
	t.Helper()
	u, err := url.Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	return u
}

// get returns the status and the body of a response.
func get(t *testing.T, c *http.Client, url string) (int, string) {
	t.Helper()
	a, err := c.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	defer a.Body.Close()

	b, err := io.ReadAll(a.Body)
	if err != nil {
		t.Fatal(err)
	}
	return a.StatusCode, string(b)
}

// response is the result of a request to /slow.
type response struct {
	status  int
	cookies []*http.Cookie
}

// startSlowRequests starts requests to /slow. finish lets them continue and returns their responses.
func (a *app) startSlowRequests(t *testing.T, b *http.Client, requests int) (finish func() []response) {
	t.Helper()
	responses := make([]response, requests)
	var all sync.WaitGroup
	for i := range responses {
		all.Go(func() {
			r, err := b.Get(a.URL + "/slow")
			if err != nil {
				t.Error(err)
				return
			}
			defer r.Body.Close()
			responses[i] = response{r.StatusCode, r.Cookies()}
		})
	}

	for range responses {
		<-a.entered
	}

	return func() []response {
		for range responses {
			a.resume <- struct{}{}
		}
		all.Wait()
		return responses
	}
}

// Requests load the session, the user logs out or logs in, and then the requests save the stale session. In a store without
// tombstones, those saves would undo the logout or login.
func TestOlderRequestsDoNotUndoLogoutOrLogin(t *testing.T) {
	for nextPath, want := range map[string]string{"/logout": "", "/login?user=bob": "bob"} {
		t.Run(nextPath, func(t *testing.T) {
			a := newApp(t, sdk.Sessions(), nil)
			b := browser(t)
			get(t, b, a.URL+"/login?user=alice")
			if _, user := get(t, b, a.URL+"/whoami"); user != "alice" {
				t.Fatalf("logged in as %q", user)
			}

			cookies := b.Jar.Cookies(mustURL(t, a.URL))
			finish := a.startSlowRequests(t, b, 16)
			get(t, b, a.URL+nextPath)

			for _, late := range finish() {
				if late.status != http.StatusOK || len(late.cookies) != 0 {
					t.Errorf("a late request got %d and cookies %v, want 200 and none", late.status, late.cookies)
				}
			}

			if _, user := get(t, b, a.URL+"/whoami"); user != want {
				t.Errorf("%q is logged in, want %q", user, want)
			}

			old := browser(t)
			old.Jar.SetCookies(mustURL(t, a.URL), cookies)
			if _, user := get(t, old, a.URL+"/whoami"); user != "" {
				t.Errorf("%q is logged in again", user)
			}
		})
	}
}

// The browser has deleted the cookie of the expired session, so the logout request does not identify that session.
func TestOlderRequestsDoNotRestoreExpiredSession(t *testing.T) {
	a := newApp(t, sdk.Sessions(), nil)
	a.manager.IdleTimeout = 5 * time.Second // the login and the start of the slow requests must fit into it
	b := browser(t)
	get(t, b, a.URL+"/login?user=alice")

	cookies := b.Jar.Cookies(mustURL(t, a.URL))
	finish := a.startSlowRequests(t, b, 4)
	time.Sleep(a.manager.IdleTimeout + 300*time.Millisecond)
	get(t, browser(t), a.URL+"/logout")

	for _, late := range finish() {
		if late.status != http.StatusOK || len(late.cookies) != 0 {
			t.Errorf("a late request got %d and cookies %v, want 200 and none", late.status, late.cookies)
		}
	}

	old := browser(t)
	old.Jar.SetCookies(mustURL(t, a.URL), cookies)
	if _, user := get(t, old, a.URL+"/whoami"); user != "" {
		t.Errorf("%q is logged in again", user)
	}
}

// Users of two applications log in at the same time, each with several concurrent requests.
func TestApplicationsOnOneClusterAreIsolated(t *testing.T) {
	apps := map[string]*app{}
	for _, name := range []string{"shop", "blog"} {
		apps[name] = newApp(t, sdk.Sessions(), &scsstore.Options{Namespace: name})
	}

	const visitors = 10
	var all sync.WaitGroup
	for name, a := range apps {
		for i := range visitors {
			all.Go(func() {
				b := browser(t)
				user := fmt.Sprint(name, i)
				get(t, b, a.URL+"/login?user="+user)

				var requests sync.WaitGroup
				for range 4 {
					requests.Go(func() {
						if status, gotUser := get(t, b, a.URL+"/whoami"); status != http.StatusOK || gotUser != user {
							t.Errorf("%s got %d as %q", user, status, gotUser)
						}
					})
				}
				requests.Wait()

				for other, otherApp := range apps {
					otherBrowser := browser(t)
					otherBrowser.Jar.SetCookies(mustURL(t, otherApp.URL), b.Jar.Cookies(mustURL(t, a.URL)))
					if _, gotUser := get(t, otherBrowser, otherApp.URL+"/whoami"); other != name && gotUser != "" {
						t.Errorf("the cookie of %s authenticates as %q in the application %s", user, gotUser, other)
					}
				}
			})
		}
	}
	all.Wait()

	for name, a := range apps {
		want := make(map[string]bool)
		got := make(map[string]bool)

		for i := range visitors {
			want[fmt.Sprint(name, i)] = true
		}

		err := a.manager.Iterate(t.Context(), func(ctx context.Context) error {
			if user := a.manager.GetString(ctx, "user"); user != "" {
				got[user] = true
			}
			return nil
		})
		if err != nil || !maps.Equal(got, want) {
			t.Errorf("%s has sessions of %v, %v; want %v", name, got, err, want)
		}
	}
}

func TestSavedKeyIsRejectedAsCookie(t *testing.T) {
	a := newApp(t, sdk.Sessions(), nil)
	get(t, browser(t), a.URL+"/login?user=alice")

	for saved, err := range sdk.Sessions().ListSaved(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}

		thief := browser(t)
		thief.Jar.SetCookies(mustURL(t, a.URL), []*http.Cookie{{Name: a.manager.Cookie.Name, Value: saved.Key.String()}})
		if _, user := get(t, thief, a.URL+"/whoami"); user != "" {
			t.Errorf("logged in as %q with a key", user)
		}
	}
}

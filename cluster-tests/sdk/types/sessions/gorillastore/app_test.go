package gorillastore_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"sync"
	"testing"

	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
)

// app is a web application with logins. It returns status 500 for store errors. A request to /slow loads its session and
// then waits to save it until the test sends on the resume channel.
type app struct {
	*httptest.Server
	entered, resume chan struct{}
}

func newApp(t *testing.T, store *gorillastore.Store) *app {
	a := &app{entered: make(chan struct{}), resume: make(chan struct{})}
	handle := func(w http.ResponseWriter, r *http.Request) error {
		session, err := store.Get(r, "session")
		if err != nil {
			return err
		}

		switch r.URL.Path {
		case "/login":
			session.Values["user"] = r.FormValue("user")
			return store.Renew(r, w, session)
		case "/id":
			id, err := store.SessionID(r, session)
			_, _ = io.WriteString(w, id)
			return err
		case "/logout":
			session.Options.MaxAge = -1
		case "/slow":
			a.entered <- struct{}{}
			<-a.resume
			session.Values["page"] = "slow"
		}

		if err := session.Save(r, w); err != nil {
			return err
		}

		_, err = fmt.Fprint(w, session.Values["user"])
		return err
	}

	a.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handle(w, r); err != nil {
			t.Errorf("%s: %v", r.URL.Path, err)
			http.Error(w, "cannot save the session", http.StatusInternalServerError)
		}
	}))

	t.Cleanup(a.Close)
	return a
}

// browser returns an HTTP client with its own cookie jar.
func (a *app) browser(t *testing.T) *http.Client {
	t.Helper()
	jar, err := cookiejar.New(nil)
	if err != nil {
		t.Fatal(err)
	}
	return &http.Client{Jar: jar, Transport: a.Client().Transport}
}

// response is what the application returned. user is the response body, which is normally the name of the logged-in user.
type response struct {
	status  int
	cookies []*http.Cookie
	user    string
}

func (a *app) get(t *testing.T, b *http.Client, path string) response {
	t.Helper()
	r, err := b.Get(a.URL + path)
	if err != nil {
		t.Error(err)
		return response{}
	}
	defer r.Body.Close()

	user, err := io.ReadAll(r.Body)
	if err != nil {
		t.Error(err)
	}
	return response{r.StatusCode, r.Cookies(), string(user)}
}

const anonymous = "<nil>"

func TestOlderRequestsDoNotUndoLogoutOrLogin(t *testing.T) {
	a := newApp(t, gorillastore.New(sdk.Sessions(), [][]byte{[]byte("a key of 32 bytes to sign cookies")}, nil))
	for name, want := range map[string]string{"logout": anonymous, "logout, and a login": "bob"} {
		t.Run(name, func(t *testing.T) {
			b := a.browser(t)
			a.get(t, b, "/login?user=alice")
			if got := a.get(t, b, "/"); got.user != "alice" {
				t.Fatalf("logged in as %q", got.user)
			}

			var late sync.WaitGroup
			const requests = 16
			for range requests {
				late.Go(func() {
					if got := a.get(t, b, "/slow"); got.status != http.StatusOK || len(got.cookies) != 0 {
						t.Errorf("a late request got %d and cookies %v, want 200 and none", got.status, got.cookies)
					}
				})
			}

			for range requests {
				<-a.entered
			}

			a.get(t, b, "/logout")
			if want != anonymous {
				a.get(t, b, "/login?user="+want)
			}

			for range requests {
				a.resume <- struct{}{}
			}
			late.Wait()

			if got := a.get(t, b, "/"); got.user != want {
				t.Errorf("%q is logged in, want %q", got.user, want)
			}
		})
	}
}

package gorillastore_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
)

func TestRenewDoesNotOutliveLogout(t *testing.T) {
	store := gorillastore.New(sdk.Sessions(), [][]byte{[]byte("a key of 32 bytes to sign cookies")}, &gorillastore.Options{UserKey: "user"})

	// begin loads the session of a request. It returns its user, and a function that renews it with a MaxAge and returns the cookies.
	begin := func(cookies []*http.Cookie) (any, func(maxAge int) []*http.Cookie) {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		for _, c := range cookies {
			r.AddCookie(c)
		}
		session, err := store.Get(r, "session")
		if err != nil {
			t.Fatal(err)
		}

		return session.Values["user"], func(maxAge int) []*http.Cookie {
			w := httptest.NewRecorder()
			session.Values["user"] = t.Name()
			session.Options.MaxAge = maxAge
			if err := store.Renew(r, w, session); err != nil {
				t.Fatal(err)
			}
			return w.Result().Cookies()
		}
	}

	_, login := begin(nil)
	owner := login(60)
	_, renew := begin(owner)
	thief := renew(60)
	user, renewLate := begin(thief)
	if user != t.Name() {
		t.Errorf("after the renewal, the user is %v", user)
	}

	_, logout := begin(owner)
	logout(-1)
	if user, _ := begin(thief); user != nil {
		t.Errorf("after a logout with the old cookie, the user is %v", user)
	}
	if cookies := renewLate(60); len(cookies) != 0 {
		t.Errorf("a renewal that began before the logout sets the cookies %v", cookies)
	}
}

func TestRevokeUserLogsOutAllBrowsers(t *testing.T) {
	store := gorillastore.New(sdk.Sessions(), [][]byte{[]byte("a key of 32 bytes to sign cookies")}, &gorillastore.Options{
		UserKey: "user",
		Describe: func(r *http.Request, login *sessions.CreateOptions) {
			login.Device = map[string]any{"user_agent": r.UserAgent()}
		},
	})

	a := newApp(t, store)
	laptop := a.browser(t)
	phone := a.browser(t)
	other := a.browser(t)
	a.get(t, laptop, "/login?user=carol")
	a.get(t, phone, "/login?user=carol")
	a.get(t, other, "/login?user=dave")

	list, err := client.Collect(sdk.Sessions().List(t.Context(), "carol"))
	if err != nil || len(list) != 2 || list[0].Device["user_agent"] == nil {
		t.Fatalf("carol has the sessions %+v, %v; want two with a device", list, err)
	}

	currentID := a.get(t, laptop, "/id").user
	if n, err := sdk.Sessions().RevokeUser(t.Context(), "carol", &sessions.RevokeUserOptions{Except: currentID}); err != nil || n != 1 {
		t.Errorf("revoked %d sessions, %v; want all but %s", n, err, currentID)
	}

	for b, want := range map[*http.Client]string{laptop: "carol", phone: anonymous, other: "dave"} {
		if got := a.get(t, b, "/"); got.user != want {
			t.Errorf("%q is logged in, want %q", got.user, want)
		}
	}

	a.get(t, laptop, "/logout")
	if list, err := client.Collect(sdk.Sessions().List(t.Context(), "carol")); err != nil || len(list) != 0 {
		t.Errorf("after the logout carol has the sessions %+v, %v", list, err)
	}
}

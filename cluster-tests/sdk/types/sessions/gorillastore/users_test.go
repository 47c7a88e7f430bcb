package gorillastore_test

import (
	"net/http"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
)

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

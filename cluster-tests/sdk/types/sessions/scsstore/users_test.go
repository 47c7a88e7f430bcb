package scsstore_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

// A user with two browsers is logged out everywhere, while one of the browsers has requests in flight.
func TestRevokeUserLogsOutAllBrowsers(t *testing.T) {
	for name, end := range map[string]func(context.Context, string) (int, error){
		"revoked": func(ctx context.Context, user string) (int, error) { return sdk.Sessions().RevokeUser(ctx, user, nil) },
		"erased":  sdk.Sessions().EraseUser,
	} {
		t.Run(name, func(t *testing.T) {
			a := newApp(t, sdk.Sessions(), &scsstore.Options{Namespace: name, UserKey: "user"})
			alice := name + "-alice"
			bob := name + "-bob"
			laptop := browser(t)
			phone := browser(t)
			other := browser(t)
			visitor := browser(t)
			for b, user := range map[*http.Client]string{laptop: alice, phone: alice, other: bob} {
				get(t, b, a.URL+"/count")
				get(t, b, a.URL+"/login?user="+user)
			}
			get(t, visitor, a.URL+"/count")
			if list, err := client.Collect(sdk.Sessions().List(t.Context(), alice)); err != nil || len(list) != 2 || list[0].Service != name {
				t.Fatalf("alice has the sessions %+v, %v; want two of service %s", list, err, name)
			}

			finish := a.startSlowRequests(t, laptop, 8)
			if n, err := end(t.Context(), alice); err != nil || n != 2 {
				t.Errorf("revoked or erased %d sessions, %v; want 2", n, err)
			}
			for _, late := range finish() {
				if late.status != http.StatusOK || len(late.cookies) != 0 {
					t.Errorf("a late request got %d and cookies %v, want 200 and none", late.status, late.cookies)
				}
			}
			for b, want := range map[*http.Client]string{laptop: "", phone: "", other: bob} {
				if _, user := get(t, b, a.URL+"/whoami"); user != want {
					t.Errorf("%q is logged in, want %q", user, want)
				}
			}
			if _, n := get(t, visitor, a.URL+"/count"); n != "2" {
				t.Errorf("the session of a visitor has n=%s, want 2", n)
			}
			if list, err := client.Collect(sdk.Sessions().List(t.Context(), alice)); err != nil || len(list) != 0 {
				t.Errorf("alice has the sessions %+v, %v", list, err)
			}
			var left []string
			err := a.manager.Iterate(t.Context(), func(ctx context.Context) error {
				left = append(left, a.manager.GetString(ctx, "user"))
				return nil
			})
			if slices.Sort(left); err != nil || !slices.Equal(left, []string{"", bob}) {
				t.Errorf("the application lists sessions of %q, %v; want those of a visitor and %s", left, err, bob)
			}
		})
	}
}

// Users log in and out, and each user loads web pages that send many concurrent requests.
func TestUserSessionListReflectsLoginsAndLogouts(t *testing.T) {
	a := newApp(t, sdk.Sessions(), &scsstore.Options{UserKey: "user", Describe: func(values map[string]any, login *sessions.CreateOptions) {
		login.Device = map[string]any{"name": values["user"]}
	}})

	var all sync.WaitGroup
	for i := range 8 {
		all.Go(func() {
			b := browser(t)
			user := fmt.Sprint("user", i)
			for range 3 {
				get(t, b, a.URL+"/login?user="+user)
				var page sync.WaitGroup
				for range 8 {
					page.Go(func() {
						if status, gotUser := get(t, b, a.URL+"/whoami"); status != http.StatusOK || gotUser != user {
							t.Errorf("%s got %d as %q", user, status, gotUser)
						}
					})
				}
				page.Wait()

				if list, err := client.Collect(sdk.Sessions().List(t.Context(), user)); err != nil || len(list) != 1 || list[0].Device["name"] != user {
					t.Errorf("%s has the sessions %+v, %v; want one", user, list, err)
				}

				get(t, b, a.URL+"/logout")
				if list, err := client.Collect(sdk.Sessions().List(t.Context(), user)); err != nil || len(list) != 0 {
					t.Errorf("after the logout %s has the sessions %+v, %v", user, list, err)
				}
			}

			history, err := client.Collect(sdk.Sessions().ListHistory(t.Context(), user))
			if err != nil || len(history) != 3 {
				t.Errorf("the history of %s has %d sessions, %v; want 3", user, len(history), err)
			}

			for _, s := range history {
				if s.Ended != sessions.EndedLogout {
					t.Errorf("a session of %s ended because of %s, want %s", user, s.Ended, sessions.EndedLogout)
				}
			}
		})
	}
	all.Wait()
}

// The user logged in before the application was configured with Options.UserKey. The first saves of the session after that
// change come from many concurrent requests.
func TestConcurrentRequestsCreateOneUserSession(t *testing.T) {
	before := newApp(t, sdk.Sessions(), &scsstore.Options{Namespace: t.Name()})
	now := newApp(t, sdk.Sessions(), &scsstore.Options{Namespace: t.Name(), UserKey: "user"})
	b := browser(t)
	user := t.Name()
	get(t, b, before.URL+"/login?user="+user)

	for range 2 {
		for _, late := range now.startSlowRequests(t, b, 16)() {
			if late.status != http.StatusOK || len(late.cookies) != 1 {
				t.Errorf("got %d and cookies %v, want 200 and one", late.status, late.cookies)
			}
		}

		if list, err := client.Collect(sdk.Sessions().List(t.Context(), user)); err != nil || len(list) != 1 {
			t.Errorf("the user has %d sessions, %v; want 1", len(list), err)
		}
	}

	if _, gotUser := get(t, b, now.URL+"/whoami"); gotUser != user {
		t.Errorf("%q is logged in, want %q", gotUser, user)
	}
}

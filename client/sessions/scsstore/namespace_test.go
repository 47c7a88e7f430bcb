package scsstore_test

import (
	"context"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

func TestNamespacesSeparateApplications(t *testing.T) {
	m := newMemoryStore()
	apps := map[string]*scsstore.Store{
		"shop": scsstore.New(m, &scsstore.Options{Namespace: "shop"}),
		"blog": scsstore.New(m, &scsstore.Options{Namespace: "blog"}),
		"":     scsstore.New(m, nil),
	}
	for name, app := range apps {
		commit(t, app, "token of "+name, name, time.Minute)
		commit(t, app, "same token", "same "+name, time.Minute)
	}

	for name, app := range apps {
		for other := range apps {
			want := "-"
			if other == name {
				want = name
			}

			if got := find(t, app, "token of "+other); got != want {
				t.Errorf("application %q: got %q for a token of %q, want %q", name, got, other, want)
			}
			if got := find(t, app, other+"\x00token of "+other); got != "-" {
				t.Errorf("application %q: got %q for a forged token of %q, want nothing", name, got, other)
			}
		}

		all, err := app.All()
		if err != nil {
			t.Fatal(err)
		}

		var got []string
		for _, data := range all {
			got = append(got, string(data))
		}

		slices.Sort(got)
		if want := slices.Sorted(slices.Values([]string{name, "same " + name})); !slices.Equal(got, want) {
			t.Errorf("application %q lists %q, want %q", name, got, want)
		}
	}

	if err := apps["shop"].Delete("same token"); err != nil {
		t.Fatal(err)
	}
	if got := find(t, apps["blog"], "same token"); got != "same blog" {
		t.Errorf("after another application ended its session: got %q", got)
	}
}

// Older versions save sessions without a namespace tag.
func TestUntaggedSessionsBelongToDefaultNamespace(t *testing.T) {
	m := newMemoryStore()
	if err := m.PutSaved(t.Context(), sessions.KeyOf("token"), []byte("data"), time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}

	if got := find(t, scsstore.New(m, nil), "token"); got != "data" {
		t.Errorf("without a namespace: %q", got)
	}
	if got := find(t, scsstore.New(m, &scsstore.Options{Namespace: "shop"}), "token"); got != "-" {
		t.Errorf("with a namespace: %q", got)
	}
}

func TestIterateSkipsSessionsOfGorillastore(t *testing.T) {
	m := newMemoryStore()
	gorilla := gorillastore.New(m, [][]byte{[]byte("a key of 32 bytes to sign cookies")}, nil)
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	session, err := gorilla.Get(r, "session")
	if err != nil {
		t.Fatal(err)
	}

	session.Values["user"] = "alice"
	if err := session.Save(r, httptest.NewRecorder()); err != nil {
		t.Fatal(err)
	}

	manager := scs.New()
	store := scsstore.New(m, nil)
	manager.Store = store
	ctx, err := manager.Load(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}

	manager.Put(ctx, "user", "bob")
	if _, _, err := manager.Commit(ctx); err != nil {
		t.Fatal(err)
	}

	users := make(map[string]bool)
	err = manager.Iterate(t.Context(), func(ctx context.Context) error {
		users[manager.GetString(ctx, "user")] = true
		return nil
	})
	if err != nil || !maps.Equal(users, map[string]bool{"bob": true}) {
		t.Errorf("got sessions of %v, %v, want only bob's", users, err)
	}

	if got := find(t, store, "session:"+session.ID); got != "-" {
		t.Errorf("the id of a session of gorillastore returns %q", got)
	}
}

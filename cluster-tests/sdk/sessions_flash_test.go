package sdk_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
)

// Once read, a flash message must not reappear, even if the browser keeps sending its original cookie (gorilla/sessions#243).
func TestFlashMessageIsShownOnce(t *testing.T) {
	store := gorillastore.New(cluster.ClientFor(t).Sessions(), [][]byte{[]byte("signing key")}, nil)
	var cookie *http.Cookie
	for i, want := range []int{0, 1, 0} {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil)
		w := httptest.NewRecorder()
		if i > 0 {
			r.AddCookie(cookie)
		}

		session, err := store.Get(r, "session")
		if got := session.Flashes(); err != nil || len(got) != want {
			t.Fatalf("request %d: got %v, %v; want %d flashes", i, got, err, want)
		}
		if i == 0 {
			session.AddFlash("saved")
		}
		if err = session.Save(r, w); err == nil && i == 0 {
			cookie, err = http.ParseSetCookie(w.Header().Get("Set-Cookie"))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

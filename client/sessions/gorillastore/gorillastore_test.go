package gorillastore_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorilla/securecookie"
	"github.com/gorilla/sessions"

	"github.com/holdfastdb/holdfast/client"
	holdfast "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
)

// memoryStore is an in-memory implementation of the saved sessions of gorillastore.Sessions.
type memoryStore struct {
	*holdfast.Service // nil: the methods for users must not be called

	mu      sync.Mutex
	rows    map[holdfast.SavedKey][]byte
	expires map[holdfast.SavedKey]time.Time
	dropped map[holdfast.SavedKey]bool
	down    bool // GetSaved fails
}

func newMemoryStore() *memoryStore {
	return &memoryStore{
		rows: make(map[holdfast.SavedKey][]byte), expires: make(map[holdfast.SavedKey]time.Time),
		dropped: make(map[holdfast.SavedKey]bool),
	}
}

func (m *memoryStore) PutSaved(_ context.Context, key holdfast.SavedKey, data []byte, expires time.Time) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	if until, found := m.expires[key]; m.dropped[key] || (found && !time.Now().Before(until)) {
		return client.ErrConflict
	}

	m.rows[key], m.expires[key] = data, expires
	return nil
}

func (m *memoryStore) GetSaved(_ context.Context, token string) (*holdfast.SavedSession, error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.down {
		return nil, client.ErrUnavailable
	}

	k := holdfast.KeyOf(token)
	data, found := m.rows[k]
	if !found || !time.Now().Before(m.expires[k]) {
		return nil, client.ErrNotFound
	}
	return &holdfast.SavedSession{Key: k, Data: data, ExpiresAt: m.expires[k]}, nil
}

func (m *memoryStore) DeleteSaved(_ context.Context, key holdfast.SavedKey) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, found := m.rows[key]
	delete(m.rows, key)
	if !found {
		return client.ErrNotFound
	}

	m.dropped[key] = true
	return nil
}

var keys = [][]byte{[]byte("a key of 32 bytes to sign cookies")}

// request returns a request with the cookies of a response.
func request(resp *httptest.ResponseRecorder) *http.Request {
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	if resp != nil {
		for _, c := range resp.Result().Cookies() {
			if c.MaxAge >= 0 {
				r.AddCookie(c)
			}
		}
	}
	return r
}

func open(t *testing.T, s sessions.Store, r *http.Request) *sessions.Session {
	t.Helper()
	session, err := s.Get(r, "session")
	if err != nil {
		t.Fatal(err)
	}
	return session
}

func save(t *testing.T, r *http.Request, session *sessions.Session) *httptest.ResponseRecorder {
	t.Helper()
	w := httptest.NewRecorder()
	if err := session.Save(r, w); err != nil {
		t.Fatal(err)
	}
	return w
}

// login saves a session with a user, and returns the response with its cookie.
func login(t *testing.T, s sessions.Store, user string) *httptest.ResponseRecorder {
	t.Helper()
	r := request(nil)
	session := open(t, s, r)
	session.Values["user"] = user
	return save(t, r, session)
}

func TestSavedSessionsCanBeLoaded(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	resp := login(t, s, "alice")

	session := open(t, s, request(resp))
	if session.IsNew || session.Values["user"] != "alice" {
		t.Errorf("new: %v, values %v", session.IsNew, session.Values)
	}

	c := resp.Result().Cookies()[0]
	if !c.Secure || !c.HttpOnly || c.SameSite != http.SameSiteLaxMode || c.Path != "/" {
		t.Errorf("got cookie %v, want one with Secure, HttpOnly, SameSite=Lax and Path=/", c)
	}

	session.Values["user"] = "alice again"
	save(t, request(resp), session)
	if again := open(t, s, request(resp)); again.Values["user"] != "alice again" || again.ID != session.ID {
		t.Errorf("after the second save: %v", again.Values)
	}
}

func TestSessionIsNewWithoutCookie(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	if session := open(t, s, request(nil)); !session.IsNew || session.ID != "" {
		t.Errorf("Get = %+v, want a new session without an id", session)
	}
}

// Applications treat an error of the store as an outage. A browser sends its cookie with every request, so an invalid
// cookie must not cause an error.
func TestInvalidCookiesResultInNewSessions(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	foreign := login(t, gorillastore.New(newMemoryStore(), [][]byte{[]byte("another key, which is not the right one")}, nil), "alice")
	for name, value := range map[string]string{
		"signed with another key": foreign.Result().Cookies()[0].Value, "nothing": "", "a text": "hello",
		"a long text": strings.Repeat("x", 10_000), "bytes that are no text": "\xef\x00",
	} {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.Header.Set("Cookie", "session="+value)
		session, err := s.Get(r, "session")
		if err != nil || !session.IsNew || session.ID != "" {
			t.Errorf("%s: %+v, %v", name, session, err)
		}
	}
}

func TestStoreWithoutKeysReturnsError(t *testing.T) {
	r := request(login(t, gorillastore.New(newMemoryStore(), keys, nil), "alice"))
	if _, err := gorillastore.New(newMemoryStore(), nil, nil).Get(r, "session"); err == nil {
		t.Error("got no error")
	}
}

// If the id were reused, an attacker could plant the cookie of an ended session and then know the id of the next one.
func TestNewSessionAfterLogoutHasNewID(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	resp := login(t, s, "alice")
	before := open(t, s, request(resp)).ID
	logout(t, s, resp)

	r := request(resp)
	session := open(t, s, r)
	if !session.IsNew || len(session.Values) != 0 {
		t.Fatalf("after the logout: %v", session.Values)
	}

	if save(t, r, session); session.ID == before || session.ID == "" {
		t.Errorf("the new session has the old id %q", session.ID)
	}
}

func logout(t *testing.T, s sessions.Store, resp *httptest.ResponseRecorder) {
	t.Helper()
	r := request(resp)
	session := open(t, s, r)

	session.Options.MaxAge = -1
	w := save(t, r, session)
	if c := w.Result().Cookies()[0]; c.MaxAge >= 0 {
		t.Errorf("the cookie was not deleted: %v", c)
	}
}

// Applications often ignore the error from Get, so a logout must work even if the session failed to load.
func TestLogoutEndsSessionThatCouldNotBeLoaded(t *testing.T) {
	m := newMemoryStore()
	s := gorillastore.New(m, keys, nil)
	resp := login(t, s, "alice")
	r := request(resp)
	m.down = true
	session, err := s.Get(r, "session")
	if err == nil {
		t.Fatal("got no error from a cluster that is down")
	}

	m.down = false
	session.Options.MaxAge = -1
	save(t, r, session)
	if again := open(t, s, request(resp)); !again.IsNew {
		t.Errorf("after the logout, the cookie loads the values %v", again.Values)
	}
}

// An attacker may have planted the cookie of a session before the user logged in.
func TestRenewKeepsValuesUnderNewID(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	visitor := login(t, s, "visitor")
	r := request(visitor)
	w := httptest.NewRecorder()
	session := open(t, s, r)
	before := session.ID

	session.Values["page"] = "cart"
	if err := s.Renew(r, w, session); err != nil || session.ID == before || session.ID == "" {
		t.Fatalf("the id changed from %q to %q, %v", before, session.ID, err)
	}

	if now := open(t, s, request(w)); now.Values["user"] != "visitor" || now.Values["page"] != "cart" {
		t.Errorf("the new cookie loads the values %v", now.Values)
	}
	if old := open(t, s, request(visitor)); !old.IsNew {
		t.Errorf("the old cookie loads the values %v", old.Values)
	}
}

func TestSessionsExpireAfterMaxAge(t *testing.T) {
	m := newMemoryStore()
	s := gorillastore.New(m, keys, &gorillastore.Options{MaxAge: new(time.Minute)})
	login(t, s, "alice")

	for _, until := range m.expires {
		if left := time.Until(until); left > time.Minute || left < 50*time.Second {
			t.Errorf("the session expires in %v, want about a minute", left)
		}
	}
}

func TestSessionsWithDifferentNamesAreSeparate(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	resp := login(t, s, "alice")
	c := resp.Result().Cookies()[0]
	r := httptest.NewRequest(http.MethodGet, "/", nil)

	r.AddCookie(&http.Cookie{Name: "other", Value: c.Value})
	if session, err := s.Get(r, "other"); err != nil || !session.IsNew {
		t.Errorf("the cookie of one session opens another: %+v, %v", session, err)
	}
}

// Request 1 loads the session, request 2 logs out, and request 1 saves the session. In many other stores, that save resurrects the
// session.
func TestLateSaveDoesNotUndoLogout(t *testing.T) {
	for name, report := range map[string]bool{"by default": false, "as an error": true} {
		t.Run(name, func(t *testing.T) {
			s := gorillastore.New(newMemoryStore(), keys, &gorillastore.Options{ReportLateSaves: report})
			resp := login(t, s, "alice")
			first := request(resp)
			session := open(t, s, first)
			logout(t, s, resp)
			session.Values["page"] = "late"
			w := httptest.NewRecorder()

			err := session.Save(first, w)
			switch {
			case report && !errors.Is(err, client.ErrConflict):
				t.Errorf("got %v, want a conflict", err)
			case !report && err != nil:
				t.Errorf("got %v, want no error", err)
			}

			if cookies := w.Result().Cookies(); len(cookies) != 0 { // the browser may have logged in again
				t.Errorf("the late response sets the cookies %v", cookies)
			}
			if again := open(t, s, request(resp)); !again.IsNew {
				t.Errorf("the session was restored: %v", again.Values)
			}
		})
	}
}

func TestCookieWithoutMaxAgeLastsUntilBrowserCloses(t *testing.T) {
	m := newMemoryStore()
	s := gorillastore.New(m, keys, &gorillastore.Options{MaxAge: new(time.Duration(0))})
	resp := login(t, s, "alice")
	if c := resp.Result().Cookies()[0]; c.Value == "" || c.MaxAge != 0 || !c.Expires.IsZero() {
		t.Errorf("got cookie %v, want one without Max-Age and Expires", c)
	}

	if session := open(t, s, request(resp)); session.Values["user"] != "alice" {
		t.Errorf("the session has the values %v", session.Values)
	}

	for _, until := range m.expires {
		if left := time.Until(until); left > 24*time.Hour || left < 23*time.Hour {
			t.Errorf("the session expires in %v, want a day", left)
		}
	}
}

// Applications change a session's id at login by ending the session and saving it again in the same request.
func TestSessionEndedAndSavedInOneRequestGetsNewID(t *testing.T) {
	s := gorillastore.New(newMemoryStore(), keys, nil)
	resp := login(t, s, "nobody")
	r := request(resp)
	session := open(t, s, r)
	before := session.ID
	session.Options.MaxAge = -1
	save(t, r, session)
	session.Options.MaxAge = 60
	session.Values["user"] = "alice"

	resp = save(t, r, session)
	if again := open(t, s, request(resp)); again.Values["user"] != "alice" || again.ID == before {
		t.Errorf("saved again: %v under the id %q, which was %q", again.Values, again.ID, before)
	}
}

func TestResponsesWithCookieAreNotCached(t *testing.T) {
	resp := login(t, gorillastore.New(newMemoryStore(), keys, nil), "alice")
	if got := resp.Header().Get("Cache-Control"); got != "no-store" {
		t.Errorf("Cache-Control is %q, want no-store", got)
	}
}

func TestNamespacesSeparateApplicationsWithSameKey(t *testing.T) {
	m := newMemoryStore()
	shop := gorillastore.New(m, keys, &gorillastore.Options{Namespace: "shop"})
	blog := gorillastore.New(m, keys, &gorillastore.Options{Namespace: "blog"})
	plain := gorillastore.New(m, keys, nil)

	for name, app := range map[string]*gorillastore.Store{"shop": shop, "blog": blog, "none": plain} {
		resp := login(t, app, name)
		for other, store := range map[string]*gorillastore.Store{"shop": shop, "blog": blog, "none": plain} {
			if session := open(t, store, request(resp)); session.IsNew == (other == name) {
				t.Errorf("application %s opens a session of %s with the values %v", other, name, session.Values)
			}
		}
	}
}

// Older versions save sessions without a namespace tag.
func TestUntaggedSessionsAreValid(t *testing.T) {
	m := newMemoryStore()
	s := gorillastore.New(m, keys, nil)
	resp := login(t, s, "alice")
	data, err := securecookie.GobEncoder{}.Serialize(map[any]any{"user": "bob"})
	if err != nil {
		t.Fatal(err)
	}

	for k := range m.rows {
		m.rows[k] = data
	}

	if session := open(t, s, request(resp)); session.Values["user"] != "bob" {
		t.Errorf("the session has the values %v", session.Values)
	}
}

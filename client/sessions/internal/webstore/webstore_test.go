package webstore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/space"
)

// savedSessions is a fake of Saved.
type savedSessions struct {
	rows      map[sessions.SavedKey][]byte // nil for sessions that have ended
	failSaves bool                         // saving anything but a placeholder fails
}

func (f *savedSessions) PutSaved(_ context.Context, key sessions.SavedKey, data []byte, _ time.Time) error {
	before, known := f.rows[key]
	anySpace := space.New("test", "")

	placeholder := anySpace.Pack(nil)
	switch {
	case known && before == nil:
		return client.ErrConflict
	case f.failSaves && len(data) > len(placeholder):
		return client.ErrUnavailable
	}

	f.rows[key] = data
	return nil
}

func (f *savedSessions) GetSaved(_ context.Context, token string) (*sessions.SavedSession, error) {
	data := f.rows[sessions.KeyOf(token)]
	if data == nil {
		return nil, client.ErrNotFound
	}
	return &sessions.SavedSession{Data: data}, nil
}

func (f *savedSessions) DeleteSaved(_ context.Context, key sessions.SavedKey) error {
	if f.rows[key] == nil {
		return client.ErrNotFound
	}
	f.rows[key] = nil
	return nil
}

// userSessions is a fake of Users. Ended sessions are in the list until the user is erased.
type userSessions struct{ list []*sessions.Session }

func (f *userSessions) Create(_ context.Context, userID string, opts *sessions.CreateOptions) (sessions.Tokens, error) {
	id := fmt.Sprint("ses_", len(f.list))
	f.list = append(f.list, &sessions.Session{ID: id, UserID: userID, Attributes: opts.Attributes})
	return sessions.Tokens{SessionID: id, Token: "hfs_" + id}, nil
}

func (f *userSessions) Get(_ context.Context, id string) (*sessions.Session, error) {
	for _, s := range f.list {
		if s.ID == id {
			return s, nil
		}
	}
	return nil, client.ErrNotFound
}

func (f *userSessions) Validate(ctx context.Context, token string, _ *sessions.ValidateOptions) (sessions.Validation, error) {
	s, err := f.Get(ctx, token[len("hfs_"):])
	return sessions.Validation{Valid: err == nil && s.Ended == "", Session: s}, nil
}

func (f *userSessions) end(id string, why sessions.EndReason) bool {
	s, err := f.Get(context.Background(), id)
	if err != nil || s.Ended != "" {
		return false
	}

	s.Ended = why
	s.Attributes = nil
	return true
}

func (f *userSessions) Logout(_ context.Context, token string, _ *sessions.LogoutOptions) (int, error) {
	if !f.end(token[len("hfs_"):], sessions.EndedLogout) {
		return 0, client.ErrToken
	}
	return 1, nil
}

func (f *userSessions) Revoke(_ context.Context, id string) (bool, error) {
	return f.end(id, sessions.EndedRevoked), nil
}

// active returns the users of the active sessions.
func (f *userSessions) active() (users string) {
	for _, s := range f.list {
		if s.Ended == "" {
			users += s.UserID + " "
		}
	}
	return users
}

// fixture is a Store backed by in-memory fakes.
type fixture struct {
	*Store
	t     *testing.T
	saved *savedSessions
	users *userSessions
}

func newFixture(t *testing.T) *fixture {
	w := &fixture{t: t, saved: &savedSessions{rows: make(map[sessions.SavedKey][]byte)}, users: new(userSessions)}
	w.Store = &Store{
		Saved: w.saved, Users: w.users, Space: space.New("test", "shop"), UserSpace: space.New("test users", "shop"),
		ReplacedSpace: space.New("test replaced", "shop"), Logins: new(singleflight.Group),
	}
	return w
}

func (w *fixture) save(token, data, user string) {
	w.t.Helper()
	if err := w.Save(w.t.Context(), token, []byte(data), time.Now().Add(time.Hour), Login{UserID: user}); err != nil {
		w.t.Fatal(err)
	}
}

// expect checks that the session saved under token has the data want ("" if it should not exist), and that users lists the user ids
// of all active sessions.
func (w *fixture) expect(token, want, users string) {
	w.t.Helper()
	session, err := w.Find(w.t.Context(), token)
	if err != nil || (session != nil) != (want != "") || (session != nil && string(session.Data) != want) {
		w.t.Errorf("session %s: got %+v, %v; want %q", token, session, err, want)
	}

	if got := w.users.active(); got != users {
		w.t.Errorf("active sessions of %q, want %q", got, users)
	}
}

func (w *fixture) expectSaveConflict(token, user string) {
	w.t.Helper()
	err := w.Save(w.t.Context(), token, []byte("late"), time.Now().Add(time.Hour), Login{UserID: user})
	if !errors.Is(err, client.ErrConflict) {
		w.t.Errorf("a late save of session %s returns %v, want a conflict", token, err)
	}
}

func TestSaveReassignsSessionWhenUserIDChanges(t *testing.T) {
	w := newFixture(t)
	w.save("one", "a visitor", "")
	w.expect("one", "a visitor", "")
	w.save("one", "alice logs in", "alice")
	w.save("one", "alice goes on", "alice")
	w.expect("one", "alice goes on", "alice ")
	w.save("two", "alice at home", "alice")
	w.expect("two", "alice at home", "alice alice ")
	w.save("one", "bob logs in", "bob")
	w.expect("one", "bob logs in", "alice bob ")
	w.save("one", "a visitor again", "")
	w.expect("one", "a visitor again", "alice ")
}

func TestUserIDFormatsNumbersAsDecimal(t *testing.T) {
	for _, value := range []any{"12000000", 12000000, uint64(12000000), 12000000.0} {
		if got := UserID(value); got != "12000000" {
			t.Errorf("%T: got %q, want 12000000", value, got)
		}
	}

	if got := UserID(nil); got != "" {
		t.Errorf("no value: got %q, want none", got)
	}
}

func TestSavedSessionEndsWithUserSession(t *testing.T) {
	for name, end := range map[string]func(*userSessions){
		"revoked": func(f *userSessions) { f.end("ses_0", sessions.EndedRevoked) },
		"erased":  func(f *userSessions) { f.list = nil },
	} {
		t.Run(name, func(t *testing.T) {
			w := newFixture(t)
			w.save("one", "data", "alice")
			end(w.users)
			w.expect("one", "", "")
			w.expectSaveConflict("one", "alice")
			w.expectSaveConflict("one", "")
			w.expect("one", "", "")
		})
	}
}

func TestDropEndsUserSession(t *testing.T) {
	w := newFixture(t)
	w.save("one", "data", "alice")

	for range 2 {
		if err := w.Drop(t.Context(), "one"); err != nil {
			t.Fatal(err)
		}
		w.expect("one", "", "")
	}

	w.expectSaveConflict("one", "alice")
	if n := len(w.users.list); n != 1 {
		t.Errorf("the late save created a session: there were %d, want 1", n)
	}
}

func TestReplacedTokenEndsSessionAfterGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		w.save("old", "data", "alice")
		loaded, err := w.Find(t.Context(), "old")
		if err != nil {
			t.Fatal(err)
		}

		login := Login{UserID: "alice", Origin: loaded.Origin}
		if err := errors.Join(w.Replace(t.Context(), "old"), w.Save(t.Context(), "new", loaded.Data, time.Now(), login)); err != nil {
			t.Fatal(err)
		}

		if concurrent, err := w.Find(t.Context(), "old"); err != nil || !concurrent.Replaced || concurrent.Data != nil {
			t.Errorf("within the grace period: got %+v, %v; want a session without data", concurrent, err)
		}

		time.Sleep(2 * renewalTimeout)
		w.expect("new", "data", "alice ")
		w.expect("old", "", "")
		w.expect("new", "", "")
	})
}

func TestAbandonedRenewalIsLogout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		w.save("old", "data", "alice")
		if err := w.Replace(t.Context(), "old"); err != nil {
			t.Fatal(err)
		}

		time.Sleep(2 * renewalTimeout)
		synctest.Wait()
		w.expect("other", "", "")
	})
}

func TestFailedSaveLeavesNoUserSession(t *testing.T) {
	w := newFixture(t)
	w.saved.failSaves = true
	err := w.Save(t.Context(), "one", []byte("data"), time.Now().Add(time.Hour), Login{UserID: "alice"})
	if !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("got %v, want ErrUnavailable", err)
	}

	w.expect("one", "", "")
}

func TestSavedSessionsOfUsersAreEncrypted(t *testing.T) {
	w := newFixture(t)
	w.save("one", "private", "alice")

	for _, row := range w.saved.rows {
		if bytes.Contains(row, []byte("private")) || bytes.Contains(row, []byte("hfs_")) {
			t.Errorf("the cluster stores %q", row)
		}
	}

	w.Users = nil
	if session, err := w.Find(t.Context(), "one"); err != nil || session != nil {
		t.Errorf("a Store without Users returns %+v, %v", session, err)
	}
}

// refs returns the references and the data of all sessions.
func (w *fixture) refs() map[string]string {
	w.t.Helper()
	all := make(map[string]string)
	for key, row := range w.saved.rows {
		ref, data, found, err := w.Open(w.t.Context(), &sessions.SavedSession{Key: key, Data: row})
		if err != nil {
			w.t.Fatal(err)
		}
		if found {
			all[ref.String()] = string(data)
		}
	}
	return all
}

func TestScannedSessionsCanBeChangedAndEnded(t *testing.T) {
	w := newFixture(t)
	w.save("one", "1", "")
	w.save("two", "2", "alice")
	w.save("three", "3", "alice")
	w.save("four", "4", "bob")
	w.users.end("ses_2", sessions.EndedRevoked)

	all := w.refs()
	if len(all) != 3 {
		t.Fatalf("got %v, want three sessions", all)
	}

	for text, data := range all {
		ref, ok := ParseRef(text)
		if !ok {
			t.Fatalf("%q is not a valid reference", text)
		}

		var err error
		if data == "3" {
			err = w.DropRef(t.Context(), ref)
		} else {
			err = w.SaveRef(t.Context(), ref, []byte(data+" changed"), time.Now().Add(time.Hour))
		}

		if err != nil {
			t.Error(err)
		}
	}

	w.expect("one", "1 changed", "alice ")
	w.expect("two", "2 changed", "alice ")
	w.expect("three", "", "alice ")

	for text := range all {
		ref, _ := ParseRef(text)
		w.users.list = nil
		if err := w.SaveRef(t.Context(), ref, nil, time.Now()); ref.link != nil && !errors.Is(err, client.ErrConflict) {
			t.Errorf("changing an erased session returns %v, want a conflict", err)
		}
	}
}

func FuzzParseRef(f *testing.F) {
	f.Add(Ref{sessions.KeyOf("a"), nil}.String())
	f.Add(Ref{sessions.KeyOf("a"), &link{"ses_1", []byte("token")}}.String())
	f.Add("sha256:.00")

	f.Fuzz(func(t *testing.T, text string) {
		if r, ok := ParseRef(text); ok {
			if again, ok := ParseRef(r.String()); !ok || again.String() != r.String() {
				t.Errorf("%q became %q", text, again)
			}
		}
	})
}

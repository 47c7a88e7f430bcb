package sdk_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// inAMinute returns an expiry time for saved sessions.
func inAMinute() time.Time { return time.Now().Add(time.Minute) }

// A session may be dropped or expire after a request has loaded it. That request's Save must not resurrect the session.
func TestSaveRejectsDroppedOrExpiredSession(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions().Saved()
	for name, invalidate := range map[string]func(sessions.SavedKey) error{
		"dropped": func(key sessions.SavedKey) error {
			_, err := s.Drop(t.Context(), key)
			return err
		},
		"expired": func(key sessions.SavedKey) error {
			return s.Save(t.Context(), key, []byte("data"), time.Now().Add(-time.Second))
		},
		"expired, then dropped": func(key sessions.SavedKey) error {
			err := s.Save(t.Context(), key, []byte("data"), time.Now().Add(-time.Second))
			_, errDrop := s.Drop(t.Context(), key)
			return errors.Join(err, errDrop)
		},
	} {
		key := sessions.KeyOf(name)
		if err := errors.Join(s.Save(t.Context(), key, []byte("data"), inAMinute()), invalidate(key)); err != nil {
			t.Fatal(err)
		}

		if err := s.Save(t.Context(), key, []byte("late"), inAMinute()); !errors.Is(err, client.ErrConflict) {
			t.Errorf("%s: got %v, want an ErrConflict", name, err)
		}
		if _, found, err := s.Find(t.Context(), name); err != nil || found {
			t.Errorf("%s: Find() = found %v, %v, want not found", name, found, err)
		}
	}
}

func TestSavedSessionSizeLimit(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions().Saved()

	data := bytes.Repeat([]byte{0}, 65280) // the maximum size
	if err := s.Save(t.Context(), sessions.KeyOf(t.Name()), data, inAMinute()); err != nil {
		t.Fatal(err)
	}

	if got, found, err := s.Find(t.Context(), t.Name()); err != nil || !found || !bytes.Equal(got, data) {
		t.Errorf("Find() = found %v with %d bytes, %v, want the saved data", found, len(got), err)
	}
	if err := s.Save(t.Context(), sessions.KeyOf(t.Name()), append(data, 0), inAMinute()); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("one byte over the limit: got %v, want an ErrInvalid", err)
	}
}

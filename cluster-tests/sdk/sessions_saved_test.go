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

// A session may be dropped or expire after a request has loaded it. That request's PutSaved must not resurrect the session.
func TestSaveRejectsDroppedOrExpiredSession(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()
	for name, invalidate := range map[string]func(sessions.SavedKey) error{
		"dropped": func(key sessions.SavedKey) error {
			return s.DeleteSaved(t.Context(), key)
		},
		"expired": func(key sessions.SavedKey) error {
			return s.PutSaved(t.Context(), key, []byte("data"), time.Now().Add(-time.Second))
		},
		"expired, then dropped": func(key sessions.SavedKey) error {
			err := s.PutSaved(t.Context(), key, []byte("data"), time.Now().Add(-time.Second))
			if errDelete := s.DeleteSaved(t.Context(), key); !errors.Is(errDelete, client.ErrNotFound) {
				t.Errorf("DeleteSaved(expired session) = %v, want an ErrNotFound", errDelete)
			}
			return err
		},
	} {
		key := sessions.KeyOf(name)
		if err := errors.Join(s.PutSaved(t.Context(), key, []byte("data"), inAMinute()), invalidate(key)); err != nil {
			t.Fatal(err)
		}

		if err := s.PutSaved(t.Context(), key, []byte("late"), inAMinute()); !errors.Is(err, client.ErrConflict) {
			t.Errorf("%s: got %v, want an ErrConflict", name, err)
		}
		if _, err := s.GetSaved(t.Context(), name); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("%s: GetSaved() = %v, want an ErrNotFound", name, err)
		}
	}
}

func TestSavedSessionSizeLimit(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()

	data := bytes.Repeat([]byte{0}, 65280) // the maximum size
	if err := s.PutSaved(t.Context(), sessions.KeyOf(t.Name()), data, inAMinute()); err != nil {
		t.Fatal(err)
	}

	if got, err := s.GetSaved(t.Context(), t.Name()); err != nil || !bytes.Equal(got.Data, data) {
		t.Errorf("GetSaved() returned other data than was saved, or the error %v", err)
	}
	if err := s.PutSaved(t.Context(), sessions.KeyOf(t.Name()), append(data, 0), inAMinute()); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("one byte over the limit: got %v, want an ErrInvalid", err)
	}
}

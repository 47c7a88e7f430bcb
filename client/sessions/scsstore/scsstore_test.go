package scsstore_test

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

func commit(t *testing.T, s *scsstore.Store, token, data string, ttl time.Duration) {
	t.Helper()
	if err := s.Commit(token, []byte(data), time.Now().Add(ttl)); err != nil {
		t.Fatal(err)
	}
}

// find returns the data of a token, or "-" if there is none.
func find(t *testing.T, s *scsstore.Store, token string) string {
	t.Helper()
	b, found, err := s.Find(token)
	switch {
	case err != nil:
		t.Fatal(err)
	case !found:
		return "-"
	}
	return string(b)
}

func TestCommittedSessionsCanBeFound(t *testing.T) {
	s := scsstore.New(newMemoryStore(), nil)
	commit(t, s, "token", "data", time.Minute)
	if got := find(t, s, "token"); got != "data" {
		t.Errorf("Find returned unexpected data %q", got)
	}
}

func TestFindOfMissingSessionReturnsNoError(t *testing.T) {
	s := scsstore.New(newMemoryStore(), nil)
	for _, token := range []string{"missing", "", "sha256:", "sha256:zz", strings.Repeat("x", 10_000)} {
		if got := find(t, s, token); got != "-" {
			t.Errorf("%.20q: got %q", token, got)
		}
	}
}

func TestCommitReplacesDataAndExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := scsstore.New(newMemoryStore(), nil)
		commit(t, s, "token", "first", time.Minute)
		commit(t, s, "token", "second", time.Hour)

		time.Sleep(2 * time.Minute)
		if got := find(t, s, "token"); got != "second" {
			t.Errorf("Find returned unexpected data %q", got)
		}
	})
}

func TestSessionsExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := scsstore.New(newMemoryStore(), nil)
		commit(t, s, "token", "data", 100*time.Millisecond)
		time.Sleep(99 * time.Millisecond)
		if got := find(t, s, "token"); got != "data" {
			t.Errorf("before the expiry: got %q", got)
		}

		time.Sleep(time.Millisecond)
		if got := find(t, s, "token"); got != "-" {
			t.Errorf("after the expiry: got %q", got)
		}
	})
}

func TestDeleteEndsSession(t *testing.T) {
	s := scsstore.New(newMemoryStore(), nil)
	commit(t, s, "token", "data", time.Minute)

	for range 2 { // deleting a missing session is no error
		if err := s.Delete("token"); err != nil {
			t.Fatal(err)
		}
		if got := find(t, s, "token"); got != "-" {
			t.Errorf("Find returned unexpected data %q", got)
		}
	}
}

func TestCommitAfterDeleteIsConflict(t *testing.T) {
	s := scsstore.New(newMemoryStore(), nil)
	commit(t, s, "token", "data", time.Minute)
	if err := s.Delete("token"); err != nil {
		t.Fatal(err)
	}

	if err := s.Commit("token", []byte("late"), time.Now().Add(time.Minute)); !errors.Is(err, client.ErrConflict) {
		t.Errorf("got %v, want a conflict", err)
	}
	if got := find(t, s, "token"); got != "-" {
		t.Errorf("the session was restored: %q", got)
	}
}

func TestKeysFromAllWorkForCommitAndDeleteButNotFind(t *testing.T) {
	s := scsstore.New(newMemoryStore(), nil)
	all, err := s.All()
	if err != nil || all == nil || len(all) != 0 {
		t.Fatalf("without sessions: %v, %v; want an empty map", all, err)
	}

	commit(t, s, "one", "1", time.Minute)
	commit(t, s, "two", "2", time.Minute)
	commit(t, s, "past", "3", -time.Minute)
	if all, err = s.All(); err != nil || len(all) != 2 {
		t.Fatalf("All = %v, %v; want the 2 unexpired sessions", all, err)
	}

	for key, data := range all {
		if got := find(t, s, key); got != "-" {
			t.Errorf("Find with the key %s returns %q, so the key could be used for logging in", key, got)
		}

		if string(data) == "1" {
			err = s.Delete(key)
		} else {
			err = s.Commit(key, []byte("changed"), time.Now().Add(time.Minute))
		}

		if err != nil {
			t.Error(err)
		}
	}

	if one, two := find(t, s, "one"), find(t, s, "two"); one != "-" || two != "changed" {
		t.Errorf("got %q and %q", one, two)
	}
}

func TestCanceledContextIsError(t *testing.T) {
	s := scsstore.New(newMemoryStore(), nil)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	_, _, err := s.FindCtx(ctx, "token")
	_, errAll := s.AllCtx(ctx)
	for _, err := range []error{
		err, errAll, s.CommitCtx(ctx, "token", nil, time.Now()), s.DeleteCtx(ctx, "token"),
	} {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want context.Canceled", err)
		}
	}
}

func TestIgnoreLateCommitsReportsOtherErrors(t *testing.T) {
	var got error
	report := scsstore.IgnoreLateCommits(func(_ http.ResponseWriter, _ *http.Request, err error) { got = err })
	if report(nil, nil, client.ErrUnavailable); !errors.Is(got, client.ErrUnavailable) {
		t.Errorf("next got %v, want ErrUnavailable", got)
	}
}

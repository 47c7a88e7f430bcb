package scsstore_test

import (
	"context"
	"errors"
	"testing"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

// requests runs the steps of requests one by one, so that a test can interleave them.
type requests struct {
	*scs.SessionManager
	t *testing.T
}

func (r requests) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r requests) load(token string) context.Context {
	r.t.Helper()
	ctx, err := r.Load(r.t.Context(), token)
	r.must(err)
	return ctx
}

// renew renews a token, sets the user, and returns the new token.
func (r requests) renew(token, user string) string {
	r.t.Helper()
	ctx := r.load(token)
	r.must(r.RenewToken(ctx))
	r.Put(ctx, "user", user)

	token, _, err := r.Commit(ctx)
	r.must(err)
	return token
}

func (r requests) expect(token, user string) {
	r.t.Helper()
	if got := r.GetString(r.load(token), "user"); got != user {
		r.t.Errorf("%q is logged in, want %q", got, user)
	}
}

func newRequests(t *testing.T) requests {
	r := requests{scs.New(), t}
	scsstore.Use(r.SessionManager, sdk.Sessions(), &scsstore.Options{Namespace: "renewals", UserKey: "user"})
	return r
}

func TestReplacedTokenLogsOutItsSuccessors(t *testing.T) {
	r := newRequests(t)
	user := t.Name()
	for _, logout := range []func(string){
		func(token string) { r.must(r.Destroy(r.load(token))) },
		func(token string) { r.renew(token, "") },
	} {
		visitor := r.renew("", "")
		owner := r.renew(visitor, user)
		thief := r.renew(r.renew(owner, user), user)
		r.expect(owner, "")

		// Neither a concurrent request nor a token from before the login ends the session.
		if _, _, err := r.Commit(r.load(owner)); !errors.Is(err, client.ErrConflict) {
			t.Errorf("saving a replaced token: got %v, want a conflict", err)
		}
		logout(visitor)
		r.expect(thief, user)

		logout(owner)
		r.expect(thief, "")
	}
}

func TestRenewalDoesNotOutliveRevocation(t *testing.T) {
	r := newRequests(t)
	user := t.Name()
	for name, end := range map[string]func(token string){
		"logout": func(token string) { r.must(r.Destroy(r.load(token))) },
		"RevokeUser": func(string) {
			_, err := sdk.Sessions().RevokeUser(t.Context(), user, nil)
			r.must(err)
		},
	} {
		for _, endsFirst := range []bool{true, false} {
			token := r.renew("", user)
			ctx := r.load(token)
			if endsFirst {
				end(token)
			}
			r.must(r.RenewToken(ctx))
			if !endsFirst {
				end(token)
			}

			if _, _, err := r.Commit(ctx); !errors.Is(err, client.ErrConflict) {
				t.Errorf("%s, before RenewToken %v: got %v, want a conflict", name, endsFirst, err)
			}
		}
	}
}

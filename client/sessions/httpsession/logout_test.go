package httpsession_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// tokenError returns the error with which the SDK rejects a token.
func tokenError(reason sessions.Reason) error {
	return &client.Error{Reason: "TOKEN_REFUSED", Message: string(reason), Kind: client.ErrToken}
}

// tokenOf returns a well-formed token of the session with the given number.
func tokenOf(kind sessiontoken.Kind, session byte) string {
	t := sessiontoken.Token{Kind: kind, Session: sessiontoken.ID{session}}
	return t.String()
}

// logoutResults is a fake of httpsession.Sessions with an error for each token. Get returns stored for every id.
type logoutResults struct {
	fakeSessions
	errs   map[string]error
	stored *sessions.Session
}

func (f *logoutResults) Logout(_ context.Context, token string, _ *sessions.LogoutOptions) (int, error) {
	return 0, f.errs[token]
}

func (f *logoutResults) Get(context.Context, string) (*sessions.Session, error) {
	if f.stored == nil {
		return nil, client.ErrNotFound
	}
	return f.stored, nil
}

func TestLogoutSucceedsOnlyIfSessionsHaveEnded(t *testing.T) {
	unknown := tokenOf(sessiontoken.Access, 1)
	errs := map[string]error{
		unknown: tokenError(sessions.ReasonUnknown), "junk": tokenError(sessions.ReasonMalformed), "revoked": client.ErrConflict,
	}
	active := &sessions.Session{}

	for name, tc := range map[string]struct {
		cookies    string
		everywhere bool
		stored     *sessions.Session
		want       error
	}{
		"unknown token of an active session":  {"session=" + unknown, false, active, client.ErrToken},
		"unknown token of an ended session":   {"session=" + unknown, false, &sessions.Session{Ended: sessions.EndedIdle}, nil},
		"unknown token of a deleted session":  {"session=" + unknown, false, nil, nil},
		"unknown token and its refresh token": {"session=" + unknown + "; session_refresh=" + tokenOf(sessiontoken.Refresh, 1), false, active, nil},
		"unknown token and another session":   {"session=" + unknown + "; session=" + tokenOf(sessiontoken.Access, 2), false, active, client.ErrToken},
		"malformed token":                     {"session=junk", false, nil, nil},
		"token behind planted cookies":        {"session=junk; session=junk; session=junk; session=good", false, nil, client.ErrToken},
		"everywhere, without a token":         {"", true, nil, client.ErrToken},
		"everywhere, deleted session":         {"session=" + unknown, true, nil, client.ErrToken},
		"everywhere, revoked session":         {"session=revoked", true, nil, client.ErrConflict},
		"everywhere, behind a stale cookie":   {"session=revoked; session=good", true, nil, nil},
	} {
		r := httptest.NewRequest(http.MethodPost, "/logout", nil)
		w := httptest.NewRecorder()
		r.Header.Set("Cookie", tc.cookies)

		guard := httpsession.New(&logoutResults{errs: errs, stored: tc.stored}, nil)
		err := guard.Logout(w, r, &sessions.LogoutOptions{Everywhere: tc.everywhere})
		if !errors.Is(err, tc.want) || len(cookiesOf(w)) != 2 {
			t.Errorf("%s: got error %v and cookies %q, want %v and both cookies deleted", name, err, cookiesOf(w), tc.want)
		}
	}
}

func TestLogoutWithBearerTokenAlsoEndsSessionOfCookie(t *testing.T) {
	left := fakeSessions{"bearer": known["good"], "cookie": known["good"]}
	r := httptest.NewRequest(http.MethodPost, "/logout", nil)
	r.Header.Set("Authorization", "Bearer bearer")
	r.Header.Set("Cookie", "session=cookie")

	if err := httpsession.New(left, nil).Logout(httptest.NewRecorder(), r, nil); err != nil || len(left) != 0 {
		t.Errorf("remaining sessions %v, %v; want none", left, err)
	}
}

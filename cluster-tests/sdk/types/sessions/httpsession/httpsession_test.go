package httpsession_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

// whoami responds with the user's name.
var whoami = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
	if s, ok := httpsession.FromContext(r.Context()); ok {
		_, _ = io.WriteString(w, s.UserID)
	} else {
		_, _ = io.WriteString(w, "nobody")
	}
})

func TestRotatePreservesRefreshExpiry(t *testing.T) {
	login, err := sdk.Sessions().Create(t.Context(), t.Name(), &sessions.CreateOptions{RememberMe: true})
	if err != nil {
		t.Fatal(err)
	}

	rotated, err := sdk.Sessions().Rotate(t.Context(), login.Token, &sessions.RotateOptions{RefreshToken: login.RefreshToken})
	if err != nil || !rotated.RefreshExpiresAt.Equal(login.RefreshExpiresAt) || rotated.RefreshToken == "" {
		t.Errorf("rotated to %+v, %v; want RefreshExpiresAt %v", rotated, err, login.RefreshExpiresAt)
	}

	plain, err := sdk.Sessions().Create(t.Context(), t.Name(), nil)
	if err != nil || !plain.RefreshExpiresAt.IsZero() {
		t.Errorf("a login without RememberMe has %+v, %v; want no RefreshExpiresAt", plain, err)
	}
}

// The handler must get the refresh token that the middleware has just obtained, because the one in the cookie was exchanged.
func TestHandlerRotatesSessionThatWasJustRefreshed(t *testing.T) {
	login, err := sdk.Sessions().Create(t.Context(), t.Name(), &sessions.CreateOptions{RememberMe: true})
	if err != nil {
		t.Fatal(err)
	}

	var rotated sessions.Tokens
	guard := httpsession.New(sdk.Sessions(), nil)
	handler := guard.Wrap(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if guard.RefreshToken(r) == login.RefreshToken {
			t.Error("RefreshToken returns the exchanged token")
		}
		rotated, err = sdk.Sessions().Rotate(r.Context(), guard.Token(r), &sessions.RotateOptions{RefreshToken: guard.RefreshToken(r)})
	}))

	r := httptest.NewRequest(http.MethodPost, "/", nil)
	r.AddCookie(&http.Cookie{Name: httpsession.DefaultRefreshCookie, Value: login.RefreshToken})
	handler.ServeHTTP(httptest.NewRecorder(), r)
	if err != nil || rotated.RefreshToken == "" {
		t.Fatalf("rotated to %+v, %v; want a refresh token", rotated, err)
	}

	if _, err := sdk.Sessions().Refresh(t.Context(), login.RefreshToken, nil); sessions.ReasonOf(err) != sessions.ReasonRotated {
		t.Errorf("refresh with the first token: got %v, want the reason %s", err, sessions.ReasonRotated)
	}
}

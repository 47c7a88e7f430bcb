package httpsession_test

import (
	"io"
	"net/http"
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

	rotated, err := sdk.Sessions().Rotate(t.Context(), login.Token, nil)
	if err != nil || !rotated.RefreshExpiresAt.Equal(login.RefreshExpiresAt) || rotated.RefreshToken == "" {
		t.Errorf("rotated to %+v, %v; want RefreshExpiresAt %v", rotated, err, login.RefreshExpiresAt)
	}

	plain, err := sdk.Sessions().Create(t.Context(), t.Name(), nil)
	if err != nil || !plain.RefreshExpiresAt.IsZero() {
		t.Errorf("a login without RememberMe has %+v, %v; want no RefreshExpiresAt", plain, err)
	}
}

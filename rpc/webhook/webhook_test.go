package webhook

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// The test vector is that of the Standard Webhooks libraries.
func TestSignatureMatchesTheStandard(t *testing.T) {
	key, err := ParseSecret(secretPrefix + "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
	got := sign(key, "msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", []byte(`{"test": 2432232314}`))
	if want := "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="; err != nil || got != want {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
}

func TestARedirectIsAFailure(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/elsewhere" {
			t.Error("the redirect was followed")
		}
		http.Redirect(w, r, "/elsewhere", http.StatusTemporaryRedirect)
	}))
	defer server.Close()
	c := NewClient(nil)
	defer c.Close()
	if err := c.Send(t.Context(), server.URL, []byte("key"), "id", nil); err == nil || !strings.Contains(err.Error(), "status 307") {
		t.Errorf("got %v, want an error with status 307", err)
	}
}

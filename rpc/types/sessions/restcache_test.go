package sessions

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestResponsesWithTokensAreNotCached(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	var login struct {
		Token   string
		Refresh string `json:"refresh_token"`
	}

	for _, call := range []struct {
		path string
		body func() string
	}{
		{"/api/v1/sessions", func() string { return `{"user_id": "alice", "remember_me": true}` }},
		{"/api/v1/sessions/rotate", func() string { return `{"token": "` + login.Token + `", "refresh_token": "` + login.Refresh + `"}` }},
		{"/api/v1/sessions/refresh", func() string { return `{"refresh_token": "` + login.Refresh + `"}` }},
	} {
		w := httptest.NewRecorder()
		c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodPost, call.path, strings.NewReader(call.body())))
		if got := w.Header().Get("Cache-Control"); w.Code != http.StatusOK || got != "no-store" {
			t.Errorf("%s: status %d with Cache-Control %q, want 200 and no-store", call.path, w.Code, got)
		}

		if err := json.Unmarshal(w.Body.Bytes(), &login); err != nil {
			t.Fatal(err)
		}
	}
}

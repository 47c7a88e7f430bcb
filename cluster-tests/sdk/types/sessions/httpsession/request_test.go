package httpsession_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

func newHeaderGuard(sessions httpsession.Sessions, maxStale time.Duration) *httpsession.Guard {
	return httpsession.New(sessions, &httpsession.Options{
		MaxStale: maxStale,
		IP:       func(r *http.Request) string { return r.Header.Get("X-Real-Ip") },
		Device:   func(r *http.Request) map[string]any { return map[string]any{"user_agent": r.UserAgent()} },
	})
}

// Browsers and proxies send all kinds of User-Agent and X-Real-Ip values. No value may cause an error, either at login or in a
// later request.
func TestUnusualHeadersDoNotCauseErrors(t *testing.T) {
	guard := newHeaderGuard(sdk.Sessions(), 0)
	for name, value := range map[string]string{
		"nothing": "", "a long text": strings.Repeat("x", 2100), "a very long text": strings.Repeat("x", 500_000),
		"invalid UTF-8": "Mozilla \xef", "a control character": "a\x00b", "an address with a port": "192.0.2.7:5123",
		"IPv6 with a port": "[2001:db8::1]:443", "IPv6 in brackets": "[2001:db8::1]", "a zone": "fe80::1%eth0",
		"a zone in brackets": "[fe80::1%eth0]:80", "a list": "192.0.2.7, 10.0.0.1", "unknown": "unknown",
	} {
		t.Run(name, func(t *testing.T) {
			r := httptest.NewRequest(http.MethodGet, "/", nil)
			r.Header["User-Agent"], r.Header["X-Real-Ip"] = []string{value}, []string{value}
			login := &sessions.CreateOptions{}
			login.IP, login.Device = guard.Origin(r)
			tokens, err := sdk.Sessions().Create(t.Context(), "alice", login)
			if err != nil {
				t.Fatalf("log in: %v", err)
			}

			r.AddCookie(&http.Cookie{Name: httpsession.DefaultCookie, Value: tokens.Token})
			w := httptest.NewRecorder()
			if guard.Wrap(whoami).ServeHTTP(w, r); w.Code != http.StatusOK || w.Body.String() != "alice" {
				t.Errorf("got %d %s", w.Code, w.Body)
			}
		})
	}
}

func TestInvalidTokensAreRejected(t *testing.T) {
	guard := httpsession.New(sdk.Sessions(), nil)
	for name, value := range map[string]string{
		"a text": "hello", "a long text": strings.Repeat("x", 100_000), "invalid UTF-8": "hfs_\xef\x00", "quotes": `"`,
		"a beginning": "hfs_", "other characters": "hfs_%00;ä,",
	} {
		for _, header := range []string{"Cookie", "Authorization"} {
			r := httptest.NewRequest(http.MethodGet, "/", nil)
			r.Header[header] = []string{map[string]string{"Cookie": "session=", "Authorization": "Bearer "}[header] + value}
			w := httptest.NewRecorder()
			if guard.Wrap(whoami).ServeHTTP(w, r); w.Code != http.StatusUnauthorized {
				t.Errorf("%s in %s: got %d, want 401", name, header, w.Code)
			}
		}
	}
}

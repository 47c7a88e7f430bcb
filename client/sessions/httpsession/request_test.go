package httpsession_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

func newHeaderGuard(sessions httpsession.Sessions) *httpsession.Guard {
	return httpsession.New(sessions, &httpsession.Options{
		IP:     func(r *http.Request) string { return r.Header.Get("X-Real-Ip") },
		Device: func(r *http.Request) map[string]any { return map[string]any{"user_agent": r.UserAgent()} },
	})
}

func TestOriginExtractsTheIPAddress(t *testing.T) {
	guard := newHeaderGuard(known)
	for value, want := range map[string]string{
		"192.0.2.7": "192.0.2.7", " 192.0.2.7 ": "192.0.2.7", "192.0.2.7:5123": "192.0.2.7", "192.0.2.7:": "192.0.2.7",
		"::1": "::1", "[::1]": "::1", "[::1]:80": "::1", "fe80::1%eth0": "fe80::1", "[fe80::1%eth0]:80": "fe80::1",
		"::ffff:192.0.2.7": "192.0.2.7", "[::ffff:192.0.2.7]:80": "192.0.2.7", "": "", "@": "", "[": "", "localhost:80": "",
		"192.0.2.7, 10.0.0.1": "", "192.0.2.300": "",
	} {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.Header.Set("X-Real-Ip", value)
		if got, _ := guard.Origin(r); got != want {
			t.Errorf("%q: got %q, want %q", value, got, want)
		}
	}
}

// deviceRejector is a fake of httpsession.Sessions that rejects every device.
type deviceRejector struct{ fakeSessions }

func (deviceRejector) Validate(_ context.Context, token string, opts *sessions.ValidateOptions) (sessions.Validation, error) {
	if opts.Device != nil {
		return sessions.Validation{}, client.ErrInvalid
	}
	return known[token], nil
}

// A newer node may reject a device that this version of CheckDevice accepts.
func TestValidationIsRetriedWithoutRejectedDevice(t *testing.T) {
	guard := newHeaderGuard(deviceRejector{})
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	w := httptest.NewRecorder()

	r.Header.Set("Authorization", "Bearer good")
	if guard.Wrap(whoami).ServeHTTP(w, r); w.Code != http.StatusOK {
		t.Errorf("got status %d, want 200", w.Code)
	}
}

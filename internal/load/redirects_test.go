package load

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestRedirectsFailOverOnlyIfServerIsUnavailable(t *testing.T) {
	redirect := http.RedirectHandler("/target", http.StatusFound)
	first := httptest.NewServer(http.NotFoundHandler())
	second := httptest.NewServer(redirect)
	starting := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) }))
	defer starting.Close()

	addrs := []string{first.Listener.Addr().String(), starting.Listener.Addr().String(), second.Listener.Addr().String()}
	visit, stop := Redirects(addrs, []string{"code"}, 1, nil)
	defer stop()

	if err := visit(t.Context(), 0, 0); !errors.Is(err, errNoRedirect) {
		t.Errorf("the first server returns 404: got error %v, want that status", err)
	}

	first.Close()
	if err := visit(t.Context(), 0, 0); err != nil {
		t.Errorf("the first server is down: %v", err)
	}

	second.Close()
	if err := visit(t.Context(), 0, 0); err == nil {
		t.Error("no server is available: got no error")
	}
}

package rpc

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
)

func TestTotalSizeOfLargeBodiesIsLimited(t *testing.T) {
	const size = 4_000_000
	all := &bodies{}
	const fit = maxBodies / (size - smallBody)
	var nested http.Handler
	at := 0
	// Each handler reads its body and then starts the next request, so that all are in progress at the same time.
	nested = all.bounded(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		n, err := io.Copy(io.Discard, r.Body)
		if at++; at > fit {
			w := httptest.NewRecorder()
			writeProblem(r.Context(), nil, nil, w, r, err)
			if !errors.Is(err, errBodies) || w.Code != http.StatusTooManyRequests || !strings.Contains(w.Body.String(), `"OVERLOADED"`) ||
				w.Header().Get("Retry-After") == "" {
				t.Errorf("body %d beyond the limit: got error %v and answer %d %s, want OVERLOADED", at, err, w.Code, w.Body)
			}
			return
		}
		if n != size || err != nil {
			t.Errorf("body %d: read %d bytes, error %v; want %d bytes", at, n, err, size)
		}
		// Small bodies are always accepted.
		all.bounded(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if _, err := io.ReadAll(r.Body); err != nil {
				t.Errorf("a small body: %v", err)
			}
		})).ServeHTTP(nil, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(strings.Repeat("x", smallBody))))
		nested.ServeHTTP(nil, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(strings.Repeat("x", size))))
	}))
	nested.ServeHTTP(nil, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(strings.Repeat("x", size))))
	if at != fit+1 || all.used.Load() != 0 {
		t.Errorf("got %d bodies and %d bytes in use after the last, want %d and 0", at, all.used.Load(), fit+1)
	}
}

func TestBodyMustBeOneJSONValue(t *testing.T) {
	for text, valid := range map[string]bool{
		`{"client_id":"a"}`: true, "{} \n\t": true, `{} {}`: false, `{}}`: false, `{}]`: false, `{}x`: false, `{}"`: false, `{},`: false,
	} {
		err := jsonBody{&runtime.JSONPb{}}.NewDecoder(strings.NewReader(text)).Decode(&limitspb.CheckRequest{})
		if (err == nil) != valid || errors.Is(err, io.EOF) {
			t.Errorf("%q: got error %v, want valid %v", text, err, valid)
		}
	}
}

package rpc

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestCallsHaveTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		_, err := timeoutUnary(t.Context(), nil, nil, func(ctx context.Context, _ any) (any, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		if serve.KindOf(err) != serve.Unavailable || time.Since(begin) != callTimeout {
			t.Errorf("got error %v after %v, want UNAVAILABLE after %v", err, time.Since(begin), callTimeout)
		}

		begin = time.Now()
		h := timeoutHTTP(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
		h.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/", nil))
		if time.Since(begin) != callTimeout {
			t.Errorf("HTTP request took %v, want %v", time.Since(begin), callTimeout)
		}
	})
}

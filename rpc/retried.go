package rpc

import (
	"net/http"
	"slices"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// retriedIntakes changes the status 429 to 503 for the operations in serve.Type.Intakes.
func retriedIntakes(types []serve.Type, next http.Handler) http.Handler {
	var patterns []string
	for i := range types {
		patterns = append(patterns, types[i].Intakes...)
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && slices.Contains(patterns, "POST "+r.URL.Path) {
			w = retriedAnswer{w}
		}
		next.ServeHTTP(w, r)
	})
}

type retriedAnswer struct{ http.ResponseWriter }

// WriteHeader implements http.ResponseWriter.
func (w retriedAnswer) WriteHeader(status int) {
	if status == http.StatusTooManyRequests {
		status = http.StatusServiceUnavailable
	}
	if status == http.StatusServiceUnavailable && w.Header().Get("Retry-After") == "" {
		w.Header().Set("Retry-After", "1")
	}

	w.ResponseWriter.WriteHeader(status)
}

// Unwrap is for http.ResponseController.
func (w retriedAnswer) Unwrap() http.ResponseWriter { return w.ResponseWriter }

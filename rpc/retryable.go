package rpc

import (
	"net/http"
	"slices"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// withRetryableStatus turns status 429 into 503 for the ingestion endpoints in serve.Type.IngestEndpoints. Their clients drop the
// data after a 429, but retry after a 503.
func withRetryableStatus(types []serve.Type, next http.Handler) http.Handler {
	var patterns []string
	for i := range types {
		patterns = append(patterns, types[i].IngestEndpoints...)
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && slices.Contains(patterns, "POST "+r.URL.Path) {
			w = retryableStatusWriter{w}
		}
		next.ServeHTTP(w, r)
	})
}

// retryableStatusWriter rewrites status 429 to 503, and makes sure that a 503 has a Retry-After header.
type retryableStatusWriter struct{ http.ResponseWriter }

// WriteHeader implements http.ResponseWriter.
func (w retryableStatusWriter) WriteHeader(status int) {
	if status == http.StatusTooManyRequests {
		status = http.StatusServiceUnavailable
	}
	if status == http.StatusServiceUnavailable && w.Header().Get("Retry-After") == "" {
		w.Header().Set("Retry-After", "1")
	}

	w.ResponseWriter.WriteHeader(status)
}

// Unwrap is for http.ResponseController.
func (w retryableStatusWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

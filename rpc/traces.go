package rpc

import (
	"context"
	"net/http"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/tracing"
)

// tracedUnary is an interceptor that traces gRPC calls.
func tracedUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	var parent string
	if values := metadata.ValueFromIncomingContext(ctx, tracing.Header); len(values) > 0 {
		parent = values[0]
	}

	ctx, request := tracing.Accept(ctx, "grpc", parent)
	resp, err := handle(ctx, req)
	request.EndCall(status.Code(err))
	return resp, err
}

// traced traces HTTP requests. It skips the console, whose pages refresh constantly.
func (s *Server) traced(next http.Handler) http.Handler {
	if s.options.Tracer == nil {
		return next
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if path := s.options.ConsolePath; path != "" && strings.HasPrefix(r.URL.Path, path) {
			next.ServeHTTP(w, r)
			return
		}

		ctx, request := tracing.Accept(r.Context(), "http", r.Header.Get(tracing.Header))
		cw := &statusRecorder{ResponseWriter: w, code: http.StatusOK}
		next.ServeHTTP(cw, r.WithContext(ctx))
		request.End(strconv.Itoa(cw.code), cw.code >= http.StatusInternalServerError)
	})
}

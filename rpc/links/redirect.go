package links

import (
	"context"
	"net/http"
	"slices"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/links"
	pb "github.com/holdfastdb/holdfast/rpc/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// reserved reports whether the node has a route that begins with a path segment.
func (s *service) reserved(segment string) bool {
	return slices.Contains([]string{"api", "debug", "healthz", "json", "metrics", "ofrep", "readyz"}, segment)
}

// spread returns when no live node uses a copy of a link that was changed in a shard. Nodes keep no copies yet.
func (s *service) spread(context.Context, uint32) {}

// redirect redirects a short code to its long URL.
func (s *service) redirect(w http.ResponseWriter, r *http.Request) error {
	l, err := s.resolve(r.Context(), &pb.ResolveRequest{ShortCode: r.PathValue("short_code")})
	if err != nil {
		return err
	}
	if l.Expired || links.Off(l) || l.HasPassword || l.MaxClicks != nil {
		return &runtime.HTTPStatusError{HTTPStatus: http.StatusGone, Err: serve.StatusOf(fsm.Errorf(fsm.NotFound, "the link is not available"))}
	}
	http.Redirect(w, r, l.LongUrl, http.StatusFound)
	return nil
}

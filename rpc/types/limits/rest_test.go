package limits

import (
	"net/http"
	"net/http/httptest"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The status must not depend on CheckResponse.Limits, which is empty if the check was denied from a lease.
func TestDeniedCheckHasStatus429IfRequested(t *testing.T) {
	for name, m := range map[string]*pb.CheckResponse{
		"by a shard": {RetryAfter: 2.5, Limits: []*pb.LimitState{{PolicyName: "api", Denied: true}}},
		"by a lease": {RetryAfter: 2.5},
	} {
		for wanted, code := range map[bool]int{true: http.StatusTooManyRequests, false: http.StatusOK} {
			w := httptest.NewRecorder()
			if err := limitHeaders(serve.WithDenialStatus(t.Context(), wanted), w, m); err != nil {
				t.Fatal(err)
			}
			if w.Code != code || (wanted && w.Header().Get("Retry-After") != "3") {
				t.Errorf("%s, wanted %v: got status %d and headers %v, want status %d", name, wanted, w.Code, w.Header(), code)
			}
		}
	}
}

package process_test

import (
	"crypto/rand"
	"net/http"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	counterspb "github.com/holdfastdb/holdfast/api/pb/counters"
)

// countOverloadRejections uses up the key's quota with a frame of 500 queries, and then sends a frame, a gRPC call and an HTTP
// request. It returns how many of those three were rejected as overloaded.
func (g *authNode) countOverloadRejections(key string) (n int) {
	frame := &corepb.FrameRequest{Client: []byte(rand.Text()[:16]), Shard: 1, Query: true}
	for range 500 {
		frame.Ops = append(frame.Ops, &corepb.Op{Type: counterspb.TypeID, Method: counterspb.OpGet})
	}

	var resp corepb.FrameResponse
	for range 2 {
		if err := firstResponse(g.t.Context(), g.conn, corepb.Data_Frames_FullMethodName, frame, &resp, "x-api-key", key); err != nil {
			g.t.Fatal(err)
		}
	}

	err := firstResponse(g.t.Context(), g.conn, keyspb.Keys_WhoAmI_FullMethodName, new(keyspb.WhoAmIRequest), new(keyspb.Identity), "x-api-key", key)
	r := g.send("GET /api/v1/whoami", "X-API-Key", key)
	defer r.Body.Close()

	for _, rejected := range []bool{
		resp.Error.GetReason() == corepb.FrameError_REASON_OVERLOADED, status.Code(err) == codes.ResourceExhausted, r.StatusCode == http.StatusTooManyRequests,
	} {
		if rejected {
			n++
		}
	}
	return n
}

func TestQuotaAppliesToItsKeyOverAllProtocols(t *testing.T) {
	g := startAuthNode(t, nil)
	shop := g.key("write:*:shop/*")
	bank := g.key("write:*:bank/*")
	for _, tt := range []struct {
		perSecond uint32
		key       string
		want      int
	}{{1, shop, 3}, {1, bank, 0}, {0, shop, 0}} {
		req := &keyspb.SetKeyQuotaRequest{Name: "k0", RequestsPerSecond: tt.perSecond}
		if _, err := keyspb.NewKeysClient(g.local).SetKeyQuota(t.Context(), req); err != nil {
			t.Fatal(err)
		}
		if got := g.countOverloadRejections(tt.key); got != tt.want {
			t.Errorf("shop quota %d/s (sent with the shop key: %v): got %d rejections, want %d", tt.perSecond, tt.key == shop, got, tt.want)
		}
	}
}

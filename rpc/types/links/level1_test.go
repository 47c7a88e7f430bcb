package links

import (
	"fmt"
	"net/http"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestARequestCanBeRepeatedAcrossTheEndOfAnUpgrade(t *testing.T) {
	// The second order is that of a repetition at a node that has not learned the new level yet.
	for _, levels := range [][2]int{{1, 2}, {2, 1}} {
		inCluster(t, func(t *testing.T, c *servetest.Cluster, _ pb.LinksClient) {
			for i, tt := range []struct{ method, path, body string }{
				{"POST", "", `{"long_url": "https://a.example"}`},
				{"POST", "", `{"long_url": "https://b.example"}`},
				{"POST", "", `{"long_url": "https://c.example"}`},
				{"POST", "", `{"long_url": "https://a.example", "alias": "docs"}`},
				{"PATCH", "/docs", `{"long_url": "https://b.example"}`},
				{"DELETE", "/docs", ""},
			} {
				var codes [2]any
				for j, level := range levels {
					c.Map.Nodes[0].Level = level
					status, answer := c.REST(tt.method, "/api/v1/links"+tt.path, tt.body, "Idempotency-Key", fmt.Sprint("key", i))
					if status != http.StatusOK {
						t.Errorf("levels %v, %v: got %d %v, want 200", levels, tt, status, answer)
					}
					codes[j] = answer["short_code"]
				}
				if codes[0] != codes[1] {
					t.Errorf("levels %v, %v: got the codes %v, want the same twice", levels, tt, codes)
				}
			}
		})
	}
}

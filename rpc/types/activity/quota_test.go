package activity

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/container/quota"
)

func TestProjectRejectsEventsBeyondItsQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("GET", "/usage", "").wantJSON("used_bytes", "0", "quota_bytes", fmt.Sprint(quota.DefaultInCluster))
		n.call("PUT", "", `{"quota_bytes": -1}`).wantStatus(http.StatusBadRequest)
		n.call("PUT", "", `{"quota_bytes": 15000}`).wantStatus(http.StatusOK)
		n.call("PUT", "", `{"retention_days": 30}`).wantJSON("quota_bytes", "15000")

		large := func() string {
			return n.event("Paid", "ann", ago(time.Minute), `"note":"`+strings.Repeat("x", 10_000)+`"`)
		}
		n.send(large())
		n.advance(time.Minute)
		n.post("batch", batchOf(large())).wantStatus(http.StatusTooManyRequests, "Retry-After", "60")
		n.call("POST", "/import", fmt.Sprintf(`{"lines": [%q]}`, large())).wantBody(http.StatusTooManyRequests, "quota_bytes")
		n.expectTotals(1, 1)

		n.call("PUT", "", `{"quota_bytes": 0}`).wantStatus(http.StatusOK)
		n.send(large())
	})
}

func TestFilesAndIdentityLinksCountAgainstQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("identify", "ann/phone", ago(time.Minute)))
		n.call("POST", "/export", "{}").wantStatus(http.StatusOK)
		used := n.call("GET", "/usage", "").get("used_bytes")
		if used == "0" {
			n.t.Fatal("a project with a file uses no bytes")
		}

		n.call("PUT", "", `{"quota_bytes": `+used+`}`).wantStatus(http.StatusOK)
		n.advance(time.Minute)
		n.post("batch", batchOf(n.event("Paid", "bob", ago(0)))).wantStatus(http.StatusTooManyRequests)

		n.call("DELETE", "/people/ann", "").wantStatus(http.StatusOK)
		n.call("POST", "/export", "{}").wantStatus(http.StatusOK)
		n.call("GET", "/usage", "").wantJSON("used_bytes", "0")
	})
}

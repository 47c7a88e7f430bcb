package metrics

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/quota"
)

func TestADatabaseRejectsSamplesBeyondItsQuota(t *testing.T) {
	withNode(t, func(n *node) {
		const path = "/metric-databases/default"
		n.call("GET", path+"/usage", "").is(http.StatusNotFound)
		n.push(manySeries(1, 10, 1, 1000)).is(http.StatusNoContent)
		n.call("GET", path, "").has("quota_bytes", fmt.Sprint(quota.DefaultInCluster))
		n.call("PUT", path, `{"quota_bytes": 15000}`).is(http.StatusOK)
		n.call("PUT", path, `{}`).has("quota_bytes", "15000")

		// The labels of the series count, also after their samples are compacted.
		n.openAndFolded(func() {
			n.pass(time.Minute)
			n.push(manySeries(2, 10, 1, 1000)).says(http.StatusServiceUnavailable, "quota_bytes")
		})

		n.call("DELETE", "/metrics/a", "").is(http.StatusOK)
		n.pass(time.Second)
		n.call("GET", path+"/usage", "").has("used_bytes", "0", "quota_bytes", "15000")
		n.push(manySeries(2, 10, 1, 1000)).is(http.StatusNoContent)
	})
}

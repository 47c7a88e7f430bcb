package metrics

import (
	"fmt"
	"net/http"
	"strings"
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
		n.beforeAndAfterCompaction(func() {
			n.pass(time.Minute)
			n.push(manySeries(2, 10, 1, 1000)).says(http.StatusServiceUnavailable, "quota_bytes")
		})

		n.call("DELETE", "/metrics/a", "").is(http.StatusOK)
		n.pass(time.Second)
		n.call("GET", path+"/usage", "").has("used_bytes", "0", "quota_bytes", "15000")
		n.push(manySeries(2, 10, 1, 1000)).is(http.StatusNoContent)
	})
}

func TestAFullDatabaseDoesNotDelayAlerts(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.push("up 0").is(http.StatusNoContent)
		n.call("PUT", "/metric-databases/default", `{"quota_bytes": 1}`).is(http.StatusOK)
		n.pass(time.Minute)

		n.putRules(`{alert: Down, expr: up == 0}`, `{record: copy, expr: up}`).is(http.StatusOK)
		n.pass(20 * time.Second) // more than the interval, and less than the time for retries

		if got := in.take("status"); len(got) != 1 || got[0] != "firing" {
			t.Errorf("got the messages %v, want one that fires", got)
		}
		rules := n.call("GET", "/rules", "").has("data.groups.0.rules.1.health", "err")
		if got := rules.get("data.groups.0.rules.1.lastError"); !strings.Contains(got, "quota_bytes") {
			t.Errorf("got the error %q for the recording rule, want it to name the quota", got)
		}
	})
}

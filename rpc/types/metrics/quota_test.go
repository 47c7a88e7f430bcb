package metrics

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/container/quota"
)

func TestDatabaseRejectsSamplesBeyondItsQuota(t *testing.T) {
	withNode(t, func(n *node) {
		const path = "/metric-databases/default"
		n.call("GET", path+"/usage", "").wantStatus(http.StatusNotFound)
		n.push(manySeries(1, 10, 1, 1000)).wantStatus(http.StatusNoContent)
		n.call("GET", path, "").wantJSON("quota_bytes", fmt.Sprint(quota.DefaultInCluster))
		n.call("PUT", path, `{"quota_bytes": 15000}`).wantStatus(http.StatusOK)
		n.call("PUT", path, `{}`).wantJSON("quota_bytes", "15000")

		// Series labels count against the quota, even after the samples are compacted.
		n.beforeAndAfterCompaction(func() {
			n.advance(time.Minute)
			n.push(manySeries(2, 10, 1, 1000)).wantBody(http.StatusServiceUnavailable, "quota_bytes")
		})

		n.call("DELETE", "/metrics/a", "").wantStatus(http.StatusOK)
		n.advance(time.Second)
		n.call("GET", path+"/usage", "").wantJSON("used_bytes", "0", "quota_bytes", "15000")
		n.push(manySeries(2, 10, 1, 1000)).wantStatus(http.StatusNoContent)
	})
}

func TestFullDatabaseDoesNotDelayAlerts(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.push("up 0").wantStatus(http.StatusNoContent)
		n.call("PUT", "/metric-databases/default", `{"quota_bytes": 1}`).wantStatus(http.StatusOK)
		n.advance(time.Minute)

		n.putRules(`{alert: Down, expr: up == 0}`, `{record: copy, expr: up}`).wantStatus(http.StatusOK)
		n.advance(20 * time.Second) // longer than the evaluation interval, shorter than the rules' retry timeout

		if got := in.take("status"); len(got) != 1 || got[0] != "firing" {
			t.Errorf("got notifications %v, want one with status firing", got)
		}
		rules := n.call("GET", "/rules", "").wantJSON("data.groups.0.rules.1.health", "err")
		if got := rules.get("data.groups.0.rules.1.lastError"); !strings.Contains(got, "quota_bytes") {
			t.Errorf("got the error %q for the recording rule, want it to mention the quota", got)
		}
	})
}

package suggest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/quota"
)

func TestTheUsersOfAnIndexCountAgainstItsQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("GET", "/settings", "").has("quota_bytes", fmt.Sprint(quota.DefaultInCluster))
		n.add("paris*1")
		empty := n.call("GET", "/stats", "").get("used_bytes")
		users := crowd(0, 20)
		n.report("searched", "paris", users...)

		full := n.call("GET", "/stats", "").get("used_bytes")
		n.call("PUT", "/settings", `{"quota_bytes": `+full+`}`).is(http.StatusOK)
		n.call("PUT", "/settings", `{}`).has("quota_bytes", full)
		n.pass(time.Minute)
		event := object{"events": []object{{"type": "searched", "text": "paris", "user": "eve"}}}
		n.post("/events", event).says(http.StatusTooManyRequests, "quota_bytes")
		n.post("/phrases", object{"phrases": []object{{"text": "rome"}}}).says(http.StatusTooManyRequests, "quota_bytes")

		for _, user := range users {
			n.call("DELETE", "/users/"+user, "").is(http.StatusOK)
		}
		n.pass(time.Second)
		n.call("GET", "/stats", "").has("used_bytes", empty)
		n.post("/events", event).is(http.StatusOK)
	})
}

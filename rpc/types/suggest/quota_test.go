package suggest

import (
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestUsersOfIndexCountAgainstItsQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("GET", "/settings", "").wantJSON("quota_bytes", fmt.Sprint(quota.DefaultInCluster))
		n.add("paris*1")
		empty := n.call("GET", "/stats", "").get("used_bytes")
		users := userRange(0, 20)
		n.report("searched", "paris", users...)

		full := n.call("GET", "/stats", "").get("used_bytes")
		n.call("PUT", "/settings", `{"quota_bytes": `+full+`}`).wantStatus(http.StatusOK)
		n.call("PUT", "/settings", `{}`).wantJSON("quota_bytes", full)
		n.advance(time.Minute)
		event := object{"events": []object{{"type": "searched", "text": "paris", "user": "eve"}}}
		n.post("/events", event).wantBody(http.StatusTooManyRequests, "quota_bytes")
		n.post("/phrases", object{"phrases": []object{{"text": "rome"}}}).wantBody(http.StatusTooManyRequests, "quota_bytes")

		for _, user := range users {
			n.call("DELETE", "/users/"+user, "").wantStatus(http.StatusOK)
		}
		n.advance(time.Second)
		n.call("GET", "/stats", "").wantJSON("used_bytes", empty)
		n.post("/events", event).wantStatus(http.StatusOK)
	})
}

// fillQuota posts requests with 50 new texts each until one is rejected, and returns the usage of the index in bytes.
func (n *node) fillQuota(list string, item func(text string) object) int {
	n.t.Helper()
	for i := range 100 {
		var items []object
		for j := range 50 {
			items = append(items, item(fmt.Sprintf("w%dx%d", i, j)))
		}

		if resp := n.post("/"+list, object{list: items}); resp.Code != http.StatusOK {
			resp.wantBody(http.StatusTooManyRequests, "quota_bytes")
			break
		}
	}

	n.principal = nil
	n.advance(time.Second)
	used, err := strconv.Atoi(n.call("GET", "/stats", "").get("used_bytes"))
	n.must(err)
	return used
}

func TestImportsStopAtQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"quota_bytes": 100000}`).wantStatus(http.StatusOK)
		used := n.fillQuota("phrases", func(text string) object { return object{"text": text} })
		if used < 80_000 || used > 100_000 {
			n.t.Errorf("imports stopped at %d bytes, want just below the quota of 100,000", used)
		}
	})
}

func TestPublicEventsUseAtMostHalfOfQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"quota_bytes": 100000}`).wantStatus(http.StatusOK)
		n.principal = servetest.Principal(n.t, "visitor", "write:suggest:shop")
		n.principal.Public = true
		used := n.fillQuota("events", func(text string) object { return object{"type": "searched", "text": text, "user": "eve"} })
		if used < 30_000 || used > 50_000 {
			n.t.Errorf("public events stopped at %d bytes, want just below half of the quota of 100,000", used)
		}

		n.add("paris*1")
		n.report("searched", "paris", "ann")
	})
}

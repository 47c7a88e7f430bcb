package files

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// lease gives the leaders time to enqueue tasks, and then leases all tasks in the files queue.
func (n *node) lease() response {
	n.advance(time.Second)
	return n.doJSON("POST", "/lease", `{"queue": "files", "max": 100, "worker_id": "w", "lease_seconds": 3600}`)
}

func (n *node) report(id, step, state string) response {
	return n.doJSON("POST", "/files/"+id+"/steps/"+step, `{"state": %q, "reason": "Test.Marker"}`, state)
}

func TestEachStepGetsOneTaskAndOneResult(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["image", "scan", "video", "own"]`)
		u := n.create(len(pngHeader))
		u.patch(0, []byte(pngHeader)).wantStatus(http.StatusNoContent)
		u.patch(len(pngHeader), nil).wantStatus(http.StatusNoContent) // a retry by a client that did not get the response
		n.lease().wantFields("tasks.count", "1", "tasks.0.type", "scan")
		n.report(u.id, "own", "done").wantStatus(http.StatusConflict)
		n.report(u.id, "scan", "done").wantStatus(http.StatusBadRequest)
		n.report(u.id, "scan", "clean").wantFields("state", "processing", "steps.2.state", "skipped")
		n.report(u.id, "scan", "infected").wantFields("scan", "clean")

		for _, shard := range n.Shards {
			shard.ReportWatchGap()
		}

		n.lease().wantFields("tasks.count", "2")
		n.advance(time.Minute)
		n.lease().wantFields("tasks.count", "0")
		n.report(u.id, "own", "failed").wantFields("state", "processing")
		n.report(u.id, "own", "done").wantFields("steps.3.state", "failed")
		n.report(u.id, "image", "done").wantFields("state", "ready")
	})
}

func TestSpaceWithScanStepServesOnlyCleanFiles(t *testing.T) {
	withNode(t, func(n *node) {
		earlier := n.put("", []byte("hello"))
		n.putSpace(`"steps": ["scan"], "public": true`)

		files := map[string]string{"earlier": earlier}
		for _, verdict := range []string{"waiting", "clean", "unscanned", "infected"} {
			if files[verdict] = n.put("", []byte("hello")); verdict != "waiting" {
				n.report(files[verdict], "scan", verdict).wantFields("scan", verdict)
			}
		}

		expectServed := func(served ...string) {
			n.t.Helper()
			for verdict, id := range files {
				want := http.StatusForbidden
				if slices.Contains(served, verdict) {
					want = http.StatusOK
				}

				n.content(id).wantStatus(want)
				if n.caller == nil {
					n.doPublic("GET", n.doJSON("POST", "/files/"+id+"/shares", "{}").field("url"), nil).wantStatus(want)
				}
			}
		}

		expectServed("clean")
		n.content(files["waiting"]).wantStatus(http.StatusForbidden, "Retry-After", "2")
		n.withGrant("write:files", func() {
			n.do("GET", "/files/"+files["waiting"]+"/content?unscanned=true", nil).wantStatus(http.StatusForbidden)
		})

		n.withGrant("admin:files:s", func() {
			expectServed("clean", "waiting", "unscanned", "earlier")
			n.do("GET", "/files/"+files["infected"]+"/content?unscanned=true", nil).wantStatus(http.StatusOK, "Cache-Control", "private, no-store")
		})

		n.putSpace(`"steps": ["scan"], "serve_unscanned": true`)
		expectServed("clean", "unscanned", "earlier")
	})
}

func TestStepFailsIfTaskDiesAndIsRequeuedIfTaskIsDeleted(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["scan", "own"]`)
		id := n.put("", []byte("hello"))
		task := n.lease()
		n.doJSON("POST", "/tasks/"+task.field("tasks.0.task_id")+"/fail", `{"lease_token": %q, "error": "no memory", "permanent": true}`, task.field("tasks.0.lease_token"))
		n.advance(3 * time.Second)
		n.advance(time.Second)
		n.file(id).wantFields("scan", "unscanned", "steps.0.state", "failed", "steps.0.reason", "its task is dead without a result: no memory")
		n.report(id, "scan", "clean").wantFields("scan", "clean", "steps.0.state", "done") // an operator has retried the task
		n.report(id, "scan", "infected").wantFields("scan", "clean")

		deleted := n.file(id).field("steps.1.task_id")
		n.do("DELETE", "/tasks/"+deleted, nil).wantStatus(http.StatusOK)
		n.advance(3 * time.Second)
		n.lease().wantFields("tasks.count", "1", "tasks.0.type", "own")
	})
}

func TestDerivedFileIsImmutableAndDeletedWithParent(t *testing.T) {
	inBothStores(t, func(n *node) {
		id := n.put("", []byte("hello"))
		path := "/files/" + id + "/derived/thumbnail.jpg"
		n.do("PUT", path, bytes.NewReader([]byte("first"))).wantFields("size", "5")
		n.do("PUT", path, bytes.NewReader([]byte("second"))).wantFields("size", "5")
		n.withGrant("write:files", func() { n.do("PUT", path, strings.NewReader("third")).wantStatus(http.StatusForbidden) })
		n.do("GET", path, nil).wantStatus(http.StatusOK).wantBody([]byte("first"))
		n.usage().wantFields("files", "1", "bytes", "5", "used_bytes", "10")
		n.do("DELETE", "/files/"+id, nil).wantStatus(http.StatusOK)
		n.usage().wantFields("used_bytes", "0")
		n.expectNoBlobs()
	})
}

func TestWebhookEventsAreRetriedAndIncludeCDNURLs(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(fmt.Sprintf(`"public": true, "cdn_url": "https://cdn.example", "webhook_url": "http://hook.example:80", "webhook_secret": %q`, webhook.NewSecret()))
		n.withGrant("admin:files:s", func() {
			n.doJSON("PUT", "/spaces/s", `{"webhook_url": "http://10.0.0.1"}`).wantStatus(http.StatusForbidden)
			n.doJSON("PUT", "/spaces/s", `{"public": true, "cdn_url": "https://cdn.example"}`).wantFields("webhook_url", "<nil>", "webhook_secret", "")
		})
		id := n.put("", []byte("hello"))
		n.do("PUT", "/files/"+id+"/derived/a.txt", strings.NewReader("a")).wantStatus(http.StatusOK)
		n.advance(time.Second)

		var mu sync.Mutex
		var got []string
		n.serve("hook.example:80", http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			var event struct {
				Type string
				Data struct{ URLs []string }
			}

			err := json.NewDecoder(r.Body).Decode(&event)
			mu.Lock()
			defer mu.Unlock()
			got = append(got, fmt.Sprint(event.Type, " ", event.Data.URLs, r.Header.Get("Webhook-Signature") != "", err))
		}))
		n.advance(3 * time.Second)
		n.do("DELETE", "/files/"+id, nil).wantStatus(http.StatusOK)
		for range 10 {
			n.advance(time.Minute)
		}
		n.do("DELETE", "/spaces/s", nil).wantStatus(http.StatusOK)
		urls := fmt.Sprintf("[https://cdn.example/api/v1/files/%s/content https://cdn.example/api/v1/files/%[1]s/derived/a.txt] true <nil>", id)
		mu.Lock()
		defer mu.Unlock()
		if want := []string{"file.ready " + urls, "file.deleted " + urls}; !slices.Equal(got, want) {
			n.t.Errorf("got %q, want %q", got, want)
		}
	})
}

func TestDeleteSpaceFailsWhileWebhookEventsArePending(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"webhook_url": "http://down.example"`)
		n.do("DELETE", "/files/"+n.put("", nil), nil).wantStatus(http.StatusOK)
		for range 10 {
			n.advance(time.Minute)
		}
		n.do("GET", "/spaces/s", nil).wantFields("webhook_delivery.state", "circuit_open")
		n.do("DELETE", "/spaces/s", nil).wantStatus(http.StatusConflict)
		n.putSpace(`"webhook_url": ""`)
		n.do("DELETE", "/spaces/s", nil).wantStatus(http.StatusOK)
	})
}

func TestPutSpaceWarnsWhenScanOrTypesAreRemoved(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["scan"], "types": ["image/*"]`)
		n.doJSON("PUT", "/spaces/s", `{"clear": ["steps", "types"]}`).wantStatus(http.StatusOK).wantFields(
			"warnings.0", "new files are no longer scanned",
			"warnings.1", "the space now accepts files of any type",
		)
	})
}

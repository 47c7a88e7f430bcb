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

// lease lets the leaders work, and takes all tasks of steps.
func (n *node) lease() response {
	n.pass(time.Second)
	return n.call("POST", "/lease", `{"queue": "files", "max": 100, "worker_id": "w", "lease_seconds": 3600}`)
}

func (n *node) report(id, step, state string) response {
	return n.call("POST", "/files/"+id+"/steps/"+step, `{"state": %q, "reason": "Test.Marker"}`, state)
}

func TestEachStepGetsOneTaskAndOneResult(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"steps": ["image", "scan", "video", "own"]`)
		u := n.create(len(pngStart))
		u.patch(0, []byte(pngStart)).is(http.StatusNoContent)
		u.patch(len(pngStart), nil).is(http.StatusNoContent) // a client that has lost the response
		n.lease().has("tasks.count", "1", "tasks.0.type", "scan")
		n.report(u.id, "own", "done").is(http.StatusConflict)
		n.report(u.id, "scan", "done").is(http.StatusBadRequest)
		n.report(u.id, "scan", "clean").has("state", "processing", "steps.2.state", "skipped")
		n.report(u.id, "scan", "infected").has("scan", "clean")

		for _, shard := range n.Shards {
			shard.Gap()
		}

		n.lease().has("tasks.count", "2")
		n.pass(time.Minute)
		n.lease().has("tasks.count", "0")
		n.report(u.id, "own", "failed").has("state", "processing")
		n.report(u.id, "own", "done").has("steps.3.state", "failed")
		n.report(u.id, "image", "done").has("state", "ready")
	})
}

func TestOnlyCleanFilesAreServedInASpaceThatScans(t *testing.T) {
	withNode(t, func(n *node) {
		earlier := n.put("", []byte("hello"))
		n.space(`"steps": ["scan"], "public": true`)

		files := map[string]string{"earlier": earlier}
		for _, verdict := range []string{"waiting", "clean", "unscanned", "infected"} {
			if files[verdict] = n.put("", []byte("hello")); verdict != "waiting" {
				n.report(files[verdict], "scan", verdict).has("scan", verdict)
			}
		}

		expect := func(served ...string) {
			n.t.Helper()
			for verdict, id := range files {
				want := http.StatusForbidden
				if slices.Contains(served, verdict) {
					want = http.StatusOK
				}

				n.content(id).is(want)
				if n.caller == nil {
					n.visit("GET", n.call("POST", "/files/"+id+"/shares", "{}").field("url"), nil).is(want)
				}
			}
		}

		expect("clean")
		n.content(files["waiting"]).is(http.StatusForbidden, "Retry-After", "2")
		n.as("write:files", func() {
			n.do("GET", "/files/"+files["waiting"]+"/content?unscanned=true", nil).is(http.StatusForbidden)
		})

		n.as("admin:files:s", func() {
			expect("clean", "waiting", "unscanned", "earlier")
			n.do("GET", "/files/"+files["infected"]+"/content?unscanned=true", nil).is(http.StatusOK, "Cache-Control", "private, no-store")
		})

		n.space(`"steps": ["scan"], "serve_unscanned": true`)
		expect("clean", "unscanned", "earlier")
	})
}

func TestAStepEndsWithItsTask(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"steps": ["scan", "own"]`)
		id := n.put("", []byte("hello"))
		task := n.lease()
		n.call("POST", "/tasks/"+task.field("tasks.0.task_id")+"/fail", `{"lease_token": %q, "error": "no memory", "permanent": true}`, task.field("tasks.0.lease_token"))
		n.pass(3 * time.Second)
		n.pass(time.Second)
		n.file(id).has("scan", "unscanned", "steps.0.state", "failed", "steps.0.reason", "its task is dead without a result: no memory")
		n.report(id, "scan", "clean").has("scan", "clean", "steps.0.state", "done") // an operator has retried the task
		n.report(id, "scan", "infected").has("scan", "clean")

		deleted := n.file(id).field("steps.1.task_id")
		n.do("DELETE", "/tasks/"+deleted, nil).is(http.StatusOK)
		n.pass(3 * time.Second)
		n.lease().has("tasks.count", "1", "tasks.0.type", "own")
	})
}

func TestTheFirstDerivedFileOfANameStaysUntilItsFileIsDeleted(t *testing.T) {
	inBothStores(t, func(n *node) {
		id := n.put("", []byte("hello"))
		path := "/files/" + id + "/derived/thumbnail.jpg"
		n.do("PUT", path, bytes.NewReader([]byte("first"))).has("size", "5")
		n.do("PUT", path, bytes.NewReader([]byte("second"))).has("size", "5")
		n.as("write:files", func() { n.do("PUT", path, strings.NewReader("third")).is(http.StatusForbidden) })
		n.do("GET", path, nil).is(http.StatusOK).equals([]byte("first"))
		n.usage().has("files", "1", "bytes", "5", "used_bytes", "10")
		n.do("DELETE", "/files/"+id, nil).is(http.StatusOK)
		n.usage().has("used_bytes", "0")
		n.expectNoBytes()
	})
}

func TestAWebhookGetsTheURLsToPurgeOnceItWorks(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(fmt.Sprintf(`"public": true, "cdn_url": "https://cdn.example", "webhook_url": "http://hook.example:80", "webhook_secret": %q`, webhook.NewSecret()))
		n.as("admin:files:s", func() {
			n.call("PUT", "/spaces/s", `{"webhook_url": "http://10.0.0.1"}`).is(http.StatusForbidden)
			n.call("PUT", "/spaces/s", `{"public": true, "cdn_url": "https://cdn.example"}`).has("webhook_url", "", "webhook_secret", "")
		})
		id := n.put("", []byte("hello"))
		n.do("PUT", "/files/"+id+"/derived/a.txt", strings.NewReader("a")).is(http.StatusOK)
		n.pass(time.Second)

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
		n.pass(3 * time.Second)
		n.do("DELETE", "/files/"+id, nil).is(http.StatusOK)
		for range 10 {
			n.pass(time.Minute)
		}
		n.do("DELETE", "/spaces/s", nil).is(http.StatusOK)
		urls := fmt.Sprintf("[https://cdn.example/api/v1/files/%s/content https://cdn.example/api/v1/files/%[1]s/derived/a.txt] true <nil>", id)
		mu.Lock()
		defer mu.Unlock()
		if want := []string{"file.ready " + urls, "file.deleted " + urls}; !slices.Equal(got, want) {
			n.t.Errorf("got %q, want %q", got, want)
		}
	})
}

func TestASpaceStaysUntilItsWebhookHasAllEvents(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"webhook_url": "http://down.example"`)
		n.do("DELETE", "/files/"+n.put("", nil), nil).is(http.StatusOK)
		n.pass(time.Minute)
		n.do("DELETE", "/spaces/s", nil).is(http.StatusConflict)
		n.space("")
		n.do("DELETE", "/spaces/s", nil).is(http.StatusOK)
	})
}

func TestASpaceThatLosesItsScanOrItsTypesWarns(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"steps": ["scan"], "types": ["image/*"]`)
		n.call("PUT", "/spaces/s", `{}`).is(http.StatusOK).has(
			"warnings.0", "new files are no longer scanned: to keep the step scan, give it again",
			"warnings.1", "the space now accepts files of any type: to keep its types, give them again",
		)
	})
}

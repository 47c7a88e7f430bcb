package all_test

import (
	"fmt"
	"net/http"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/activity"
	"github.com/holdfastdb/holdfast/rpc/types/files"
	"github.com/holdfastdb/holdfast/rpc/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
	"github.com/holdfastdb/holdfast/rpc/types/suggest"
)

// containerKind describes one kind of container for the tests that all kinds must pass.
type containerKind struct {
	name, path string
	types      []serve.Type
	// settings sets fields to values other than their defaults, and zeros sets the same fields back with zero values.
	settings, zeros string
	// invalid has bodies that a put must reject.
	invalid []string
	// losses has changes that each must warn.
	losses []loss
}

type loss struct{ before, after, warning string }

var containerKinds = []containerKind{
	{
		name: "space", path: "/api/v1/spaces/s", types: []serve.Type{files.Type, queues.Type},
		settings: `{"public": true, "cdn_url": "https://cdn.example", "expire_days": 3, "steps": ["scan"], "webhook_url": "https://a.example"}`,
		zeros:    `{"public": false, "cdn_url": "", "expire_days": 0, "steps": [], "webhook_url": ""}`,
		invalid:  []string{`{"max_bytes": 0}`, `{"steps": null}`, `{"public": null}`, `{"clear": ["public"]}`, `{"steps": ["scan"], "clear": ["steps"]}`},
		losses: []loss{
			{`{}`, `{"public": true}`, "public now"},
			{`{}`, `{"expire_days": 30}`, "deleted after 30 days"},
			{`{"expire_days": 30}`, `{"expire_days": 3}`, "deleted after 3 days"},
			{`{"expire_days": 30}`, `{"expire_days": 0}`, "no longer expire"},
			{`{"steps": ["scan"]}`, `{"steps": ["image"]}`, "no longer scanned"},
			{`{"steps": ["scan"]}`, `{"serve_unscanned": true}`, "could not check"},
			{`{"types": ["image/*"]}`, `{"types": []}`, "any type"},
			{`{"webhook_url": "https://a.example"}`, `{"webhook_url": ""}`, "webhook is removed"},
		},
	},
	{
		name: "project", path: "/api/v1/activity/p", types: []serve.Type{activity.Type},
		settings: `{"drop_properties": ["email"]}`,
		zeros:    `{"drop_properties": []}`,
		invalid:  []string{`{"partitions": 0}`, `{"events_per_second": 0}`, `{"drop_properties": null}`},
		losses: []loss{
			{`{"retention_days": 0}`, `{"retention_days": 900}`, "older than 900 days"},
			{`{"drop_properties": ["email", "ip"]}`, `{"drop_properties": ["ip"]}`, "stored from now on: email"},
			{`{}`, `{"new_write_key": true}`, "old write key"},
		},
	},
	{name: "database", path: "/api/v1/metric-databases/d", types: []serve.Type{metrics.Type}, settings: `{}`, zeros: `{}`},
	{
		name: "index", path: "/api/v1/suggest/x/settings", types: []serve.Type{suggest.Type},
		settings: `{"public": true, "search_url": "https://a.example/{searchTerms}", "profiles": [{"name": "calm"}]}`,
		zeros:    `{"public": false, "search_url": "", "profiles": []}`,
		invalid:  []string{`{"min_users": 0}`, `{"max_stale": 0}`, `{"language": ""}`, `{"profiles": null}`},
		losses: []loss{
			{`{}`, `{"public": true}`, "public now"},
			{`{"min_users": 50}`, `{"min_users": 20}`, "instead of 50"},
		},
	},
}

// containerClient sends requests for one container.
type containerClient struct {
	*servetest.Cluster
	containerKind
	t *testing.T
}

func forEachContainerKind(t *testing.T, test func(c containerClient)) {
	for _, kind := range containerKinds {
		t.Run(kind.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := servetest.New(t, nil, kind.types...)
				defer cluster.Close()
				test(containerClient{cluster, kind, t})
			})
		})
	}
}

func (c containerClient) want(status int, method, query, body string) map[string]any {
	c.t.Helper()
	got, resp := c.REST(method, c.path+query, body)
	if got != status {
		c.t.Fatalf("%s %s %s: got %d %v, want %d", method, query, body, got, resp, status)
	}
	return resp
}

// put changes the container, and returns its settings without the revision and the warnings.
func (c containerClient) put(body string) (settings map[string]any, warnings string) {
	c.t.Helper()
	settings = c.want(http.StatusOK, "PUT", "", body)
	if list, ok := settings["warnings"]; ok {
		warnings = fmt.Sprint(list)
	}

	delete(settings, "warnings")
	delete(settings, "revision")
	return settings, warnings
}

func TestPutKeepsAbsentSettingsAndSetsZeros(t *testing.T) {
	forEachContainerKind(t, func(c containerClient) {
		defaults, _ := c.put(`{"quota_bytes": 1000}`)
		changed, _ := c.put(c.settings)
		if got, warnings := c.put(`{}`); !reflect.DeepEqual(got, changed) || warnings != "" {
			c.t.Errorf("after an empty put: got %v with the warnings %q, want %v and none", got, warnings, changed)
		}
		if got, _ := c.put(c.zeros); !reflect.DeepEqual(got, defaults) {
			c.t.Errorf("after %s: got %v, want %v", c.zeros, got, defaults)
		}

		c.put(`{"quota_bytes": 0}`)
		if got, _ := c.put(`{}`); got["quota_bytes"] != "0" {
			c.t.Errorf("got the quota %v, want 0", got["quota_bytes"])
		}

		for _, body := range c.invalid {
			c.want(http.StatusBadRequest, "PUT", "", body)
		}
	})
}

func TestPutAndDeleteCheckTheExpectedRevision(t *testing.T) {
	forEachContainerKind(t, func(c containerClient) {
		c.want(http.StatusConflict, "PUT", "", `{"revision": 1}`)
		first := c.want(http.StatusOK, "PUT", "", `{"revision": 0}`)["revision"]
		c.want(http.StatusConflict, "PUT", "", `{"revision": 0}`)

		atFirst := fmt.Sprintf(`{"revision": %v}`, first)
		second := c.want(http.StatusOK, "PUT", "", atFirst)["revision"]
		c.want(http.StatusConflict, "PUT", "", atFirst)
		c.want(http.StatusConflict, "DELETE", fmt.Sprint("?revision=", first), "")
		if got := c.want(http.StatusOK, "GET", "", "")["revision"]; got != second {
			c.t.Errorf("got the revision %v, want %v", got, second)
		}

		c.want(http.StatusOK, "DELETE", fmt.Sprint("?revision=", second), "")
		c.want(http.StatusNotFound, "DELETE", "", "")

		// A new container of the same name does not repeat a revision.
		c.put(`{}`)
		c.want(http.StatusConflict, "PUT", "", atFirst)
	})
}

func TestChangeThatLosesDataOrProtectionWarns(t *testing.T) {
	forEachContainerKind(t, func(c containerClient) {
		for _, l := range append([]loss{{`{}`, `{"quota_bytes": 0}`, "no longer has a quota"}}, c.losses...) {
			c.put(l.before)
			if _, warnings := c.put(l.after); !strings.Contains(warnings, l.warning) {
				c.t.Errorf("from %s to %s: got the warnings %q, want %q", l.before, l.after, warnings, l.warning)
			}
			c.want(http.StatusOK, "DELETE", "", "")
		}
	})
}

// The first attempt is paused before each of its steps in turn, while a retry runs the request again.
func TestInterruptedWriteOfAContainerHasTheSameResponse(t *testing.T) {
	forEachContainerKind(t, func(c containerClient) {
		for _, method := range []string{"PUT", "DELETE"} {
			for step, interrupted := 1, true; interrupted; step++ {
				revision := c.want(http.StatusOK, "PUT", "", `{"quota_bytes": 1000}`)["revision"]
				path := fmt.Sprint(c.path, "?revision=", revision)
				body := ""
				if method == "PUT" {
					path = c.path
					body = fmt.Sprintf(`{"quota_bytes": 0, "revision": %v}`, revision)
				}

				send := func() map[string]any {
					status, resp := c.REST(method, path, body, "Idempotency-Key", fmt.Sprint(method, step))
					if _, warns := resp["warnings"]; status != http.StatusOK || warns != (method == "PUT") {
						c.t.Errorf("%s, interrupted before step %d: got %d %v, want 200, with a warning for a put", method, step, status, resp)
					}
					return resp
				}

				// The step may be one of a leader job, on another goroutine.
				retries := make(chan map[string]any, 1)
				fired := c.BeforeStep(step, func(uint32) { retries <- send() })
				first := send()
				if interrupted = fired(); interrupted {
					if retried := <-retries; !reflect.DeepEqual(first, retried) {
						c.t.Errorf("%s, interrupted before step %d: got %v and %v, want equal responses", method, step, first, retried)
					}
				}
				c.BeforeStep(0, nil)
			}
		}
	})
}

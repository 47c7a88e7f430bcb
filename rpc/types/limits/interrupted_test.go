package limits

import (
	"fmt"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// crashAfter sends a request with the idempotency key "k" to a node that crashes after the request's nth frame.
func crashAfter(t *testing.T, c *servetest.Cluster, n int, method, path, body string) {
	var frames atomic.Int64
	ctx := servetest.Intercept(t.Context(), func(_ *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
		if frames.Add(1) > int64(n) {
			return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
		}
		return propose()
	})

	req := httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body))
	req.Header.Set(options.HeaderKey, "k")
	c.Server.HTTP.ServeHTTP(httptest.NewRecorder(), req)
}

// mustSend fails the test unless a request succeeds, and returns its response.
func mustSend(t *testing.T, c *servetest.Cluster, method, path, body string, headers ...string) map[string]any {
	t.Helper()
	status, resp := c.REST(method, path, body, headers...)
	if status != 200 {
		t.Fatalf("%s %s: got %d %v", method, path, status, resp)
	}

	synctest.Wait()
	return resp
}

func TestRetriedAssignmentDoesNotUndoLaterBlock(t *testing.T) {
	const path, unlimited = "/api/v1/policies/p/clients", `{"client_ids":["ann"],"unlimited":true}`
	for _, frames := range []int{2, 3} { // before and after the response is stored
		synctest.Test(t, func(t *testing.T) {
			c := servetest.New(t, nil, Type)
			defer c.Close()

			mustSend(t, c, "POST", "/api/v1/policies", `{"name":"p","rate_limit":1,"time_window":60}`)
			crashAfter(t, c, frames, "PUT", path, unlimited)
			mustSend(t, c, "PUT", path, `{"client_ids":["ann"],"blocked":true}`)
			mustSend(t, c, "PUT", path, unlimited, options.HeaderKey, "k")

			if resp := mustSend(t, c, "POST", "/api/v1/ratelimit/check", `{"client_id":"ann"}`); resp["allowed"] != false {
				t.Errorf("crash after %d frames: got %v, want a denial", frames, resp)
			}
		})
	}
}

func TestRetriedRenameFindsItsResultUnderTheOldName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, Type)
		defer c.Close()

		const path, rename = "/api/v1/policies/p", `{"name":"q","expected_revision":1}`
		mustSend(t, c, "POST", "/api/v1/policies", `{"name":"p","rate_limit":1,"time_window":60}`)
		crashAfter(t, c, 2, "PATCH", path, rename)
		if resp := mustSend(t, c, "PATCH", path, rename, options.HeaderKey, "k"); resp["name"] != "q" || resp["revision"] != 2.0 {
			t.Errorf("got %v, want the policy q with revision 2", resp)
		}
	})
}

// Descriptors with different weights need separate commands, even if their counters are in one shard.
func TestRetriedEnvoyRequestChargesEachDescriptorOnce(t *testing.T) {
	const weights = 6
	var descriptors []string
	for w := 1; w <= weights; w++ {
		descriptors = append(descriptors, fmt.Sprintf(`{"entries":[{"key":"user","value":"u%d"}],"hitsAddend":%d}`, w, w))
	}
	body := `{"domain":"edge","descriptors":[` + strings.Join(descriptors, ",") + `]}`

	for _, frames := range []int{1, 1 + weights, 1 + 2*weights} { // before, between and after the two steps
		synctest.Test(t, func(t *testing.T) {
			c := servetest.New(t, nil, Type)
			defer c.Close()

			const yaml = `domain: edge\ndescriptors:\n- key: user\n  rate_limit: {unit: day, requests_per_unit: 100}`
			mustSend(t, c, "POST", "/api/v1/policies:importEnvoy", `{"yaml":"`+yaml+`"}`)
			crashAfter(t, c, frames, "POST", "/json", body)
			mustSend(t, c, "POST", "/json", body, options.HeaderKey, "k")

			for i, status := range mustSend(t, c, "POST", "/json", body)["statuses"].([]any) {
				if got, want := status.(map[string]any)["limitRemaining"], float64(100-2*(i+1)); got != want {
					t.Errorf("crash after %d frames: descriptor %d has %v tokens left, want %v", frames, i, got, want)
				}
			}
		})
	}
}

package flags_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

// restAPI sends REST requests to an in-memory cluster.
type restAPI struct {
	t *testing.T
	*servetest.Cluster
	idempotencyKey string
}

func newRESTAPI(t *testing.T) restAPI {
	c := servetest.New(t, nil, flags.Type)
	t.Cleanup(c.Close)
	return restAPI{t: t, Cluster: c}
}

// expect sends a request such as "GET flag-sets", and checks its status and that the compacted response contains every string in
// parts. It returns the response.
func (a restAPI) expect(status int, request, body string, parts ...string) string {
	a.t.Helper()
	method, path, _ := strings.Cut(request, " ")
	req := httptest.NewRequest(method, "/api/v1/"+path, strings.NewReader(body))
	w := httptest.NewRecorder()
	req.Header.Set("Holdfast-Actor", "ann")
	if a.idempotencyKey != "" {
		req.Header.Set("Idempotency-Key", a.idempotencyKey)
	}
	a.Server.HTTP.ServeHTTP(w, req)

	var got bytes.Buffer
	if err := json.Compact(&got, w.Body.Bytes()); err != nil || w.Code != status {
		a.t.Fatalf("%s: got %d %.1000s, want JSON with status %d", request, w.Code, w.Body, status)
	}

	for _, part := range parts {
		if !strings.Contains(got.String(), part) {
			a.t.Errorf("%s: got %.1000s, want %s in it", request, &got, part)
		}
	}
	return got.String()
}

// booleanFlag returns the definition of a boolean flag with the given default variant and extra JSON fields.
func booleanFlag(variant string, fields ...string) string {
	return `{"state":"ENABLED","variants":{"on":true,"off":false},` + strings.Join(append(fields, `"defaultVariant":"`+variant+`"}`), ",")
}

const forStaff = `"targeting":{"if":[{"$ref":"staff"},"on","off"]}`

func TestGetResponseIsValidPutBody(t *testing.T) {
	a := newRESTAPI(t)
	put := a.expect(200, "PUT flags/shop/id?env=prod", `{"reason":"launch","state":"ENABLED","variants":{"big":9007199254740993,"off":0},"revision":0,"defaultVariant":"big"}`,
		`"key":"id"`, `"default_variant":"big"`, `"big":9007199254740993`, `"revision":1`)
	_, put, _ = strings.Cut(put, `"],`) // strip the leading warning about the large number
	a.expect(404, "GET flags/shop/id", "")

	got := a.expect(200, "GET flags/shop/id?env=prod", "", put)
	a.expect(200, "POST flags/shop/id/explain?env=prod", `{"context":{"n":9007199254740993}}`, `"value":9007199254740993`)
	a.expect(200, "PUT flags/shop/id?env=prod", got, put)

	edited := strings.Replace(got, `"default_variant":"big"`, `"default_variant":"off"`, 1)
	a.expect(200, "PUT flags/shop/id?env=prod", edited, `"revision":2`)
	a.expect(409, "PUT flags/shop/id?env=prod", edited, "has revision 2, not 1")
	a.expect(200, "GET flags/shop/id/history?env=prod", "", `[{"path":"/defaultVariant","before":"big","after":"off"}]`, `"reason":"launch"`, `"actor":"ann `)
}

func TestErrorsIncludeLineNumberInBody(t *testing.T) {
	a := newRESTAPI(t)
	a.expect(400, "PUT flags/shop/f", "\n"+booleanFlag("on", "\n\"reason\":\"x\"", "\n\"colour\":1"), "line 4", "colour")
	a.expect(400, "PUT flags/shop/f", "{\n\"definition\":"+booleanFlag("on", "\n\"colour\":1")+"}", "line 3", "colour")
	a.expect(400, "PUT flags/shop/f", "{\n\n oops}", "line 3, column 2")
	a.expect(400, "PUT flags/shop/f", "[]", "JSON object")
	a.expect(400, "PUT flags/shop/f", booleanFlag("on", `"key":"g"`), "in the path")
	a.expect(400, "POST flag-sets/shop/apply", "{\"flags\":{\n\"f\":"+booleanFlag("on", "\n"+forStaff)+"}}", "line 3", "staff")
	a.expect(400, "POST flags/shop/f/explain", `{"targetingKey":"u"}`, "targetingKey")
	a.expect(200, "GET flag-sets", "", `"total":0`)
}

// Reported as PostHog/posthog#39528.
func TestInvalidRolloutIsRejected(t *testing.T) {
	a := newRESTAPI(t)
	rollout := func(year, percent int) string {
		return booleanFlag("off", fmt.Sprintf(`"rollout":{"variant":"on","steps":[{"at":"2030-01-01T00:00:00Z","percent":5},{"at":"%d-01-01T00:00:00Z","percent":%d}]}`, year, percent))
	}

	before := a.expect(200, "PUT flags/shop/f", rollout(2031, 50))
	a.expect(400, "PUT flags/shop/f", rollout(2031, 150), "/steps/1/percent")
	a.expect(400, "PUT flags/shop/f", rollout(2031, -10), "/steps/1/percent")
	a.expect(400, "PUT flags/shop/f", rollout(2029, 50), "/steps/1")
	a.expect(200, "GET flags/shop/f", "", before)
}

// Reported as open-feature/flagd#1875.
func TestReferencesNeverDangle(t *testing.T) {
	a := newRESTAPI(t)
	a.expect(400, "PUT flags/shop/beta", booleanFlag("off", "\n"+forStaff), "staff", "line 2")
	a.expect(404, "GET flags/shop/beta", "")
	a.expect(200, "PUT segments/shop/staff", `{"keys":["ann"]}`)
	a.expect(200, "PUT flags/shop/beta", booleanFlag("off", forStaff))
	a.expect(409, "DELETE segments/shop/staff", "", "beta")
	a.expect(200, "DELETE flags/shop/beta", "")
	a.expect(200, "DELETE segments/shop/staff", "", `"action":"delete"`)
	a.expect(400, "POST flags/shop/beta/revert", "", "staff")
	a.expect(200, "POST segments/shop/staff/revert", "", `"keys":["ann"]`)
}

func TestKillPersistsUntilLifted(t *testing.T) {
	a := newRESTAPI(t)
	killed := `"killed_variant":"off"`
	a.expect(200, "PUT flags/shop/f", booleanFlag("on"))
	a.expect(400, "POST flags/shop/f/kill", `{"variant":"of"}`, "off, on")
	a.expect(200, "POST flags/shop/f/kill", "", killed, `"default_variant":"on"`)
	a.expect(200, "PUT flags/shop/f", booleanFlag("off"), killed)
	a.expect(400, "PUT flags/shop/f", `{"state":"ENABLED","variants":{"on":true},"defaultVariant":"on"}`, "kill")
	a.expect(200, "POST flag-sets/shop/apply", `{"flags":{"f":`+booleanFlag("on", `"description":"x"`)+`}}`)
	a.expect(200, "POST flags/shop/f/revert", `{"to_revision":1}`, killed)
	a.expect(409, "DELETE flags/shop/f", "")
	a.expect(200, "DELETE flags/shop/f?lift=true", "")
	a.expect(200, "POST flags/shop/f/revert", "", killed)
	a.expect(200, "POST flags/shop/f/explain", "", `"value":false`)
	a.expect(200, "POST flags/shop/f/kill", `{"lift":true}`, `"killed_variant":""`)
}

func TestPromoteListsMissingDependencies(t *testing.T) {
	a := newRESTAPI(t)
	a.expect(200, "PUT segments/shop/staff", `{"keys":["ann"]}`)
	a.expect(200, "PUT flags/shop/base", booleanFlag("on", forStaff))
	a.expect(200, "PUT flags/shop/top", booleanFlag("on", `"prerequisites":[{"flag":"base","variant":"on"}]`))
	a.expect(400, "POST flags/shop/top/promote", `{"to_env":"prod"}`, "base", "staff")
	a.expect(200, "PUT segments/shop/staff?env=prod", `{"keys":["bob"]}`)
	a.expect(200, "POST flags/shop/base/promote", `{"to_env":"prod","dry_run":true}`, `"total":1`)
	a.expect(404, "GET flags/shop/base?env=prod", "")
	a.expect(200, "POST flags/shop/base/promote", `{"to_env":"prod"}`, `"action":"promote"`, `"revision":2,"changes"`)
}

func TestApplyWritesOnlyDifferences(t *testing.T) {
	a := newRESTAPI(t)
	a.expect(200, "POST flag-sets/shop/apply", `{"metadata":{"team":"<a>"},"flags":{"a":`+booleanFlag("on")+`,"b":`+booleanFlag("on")+`}}`, `"total":3`)
	exported := a.expect(200, "GET flag-sets/shop/export", "", `"document":{`)
	a.expect(200, "POST flag-sets/shop/apply", exported, `{"revision":1,"changes":[],"total":0}`)

	onlyA := `"flags":{"a":` + booleanFlag("on") + `}}`
	a.expect(200, "POST flag-sets/shop/apply", `{`+onlyA, `"total":0`)
	a.expect(200, "POST flag-sets/shop/apply", `{"prune":true,"dry_run":true,`+onlyA, `{"revision":1`, `"total":2`)
	a.expect(200, "POST flag-sets/shop/apply", `{"prune":true,`+onlyA, `{"revision":2`, `"total":2`)
	a.expect(404, "GET flags/shop/b", "")
	a.expect(409, "POST flag-sets/shop/apply", exported)
}

func TestSplitSchemeAppliesToAllEnvironments(t *testing.T) {
	a := newRESTAPI(t)
	a.expect(200, "PUT flags/shop/f", booleanFlag("on"))
	a.expect(200, "PUT flag-sets/shop/split", `{"split":"flagd-0.15"}`, `"split":"flagd-0.15"`, `"total":1`)
	a.expect(200, "POST flag-sets/shop/apply", `{"prune":true,"metadata":{"a":1},"flags":{"g":`+booleanFlag("on")+`}}`)
	a.expect(200, "PUT flags/shop/f?env=later", booleanFlag("on"))

	a.expect(200, "PUT flags/other/f", booleanFlag("on"))
	if got := a.expect(200, "GET flag-sets", "", `"total":3`); strings.Count(got, "flagd-0.15") != 2 {
		t.Errorf("got %s, want the split flagd-0.15 in both environments of the project shop", got)
	}
}

func TestIdempotentRetryReturnsOriginalResponse(t *testing.T) {
	a := newRESTAPI(t)
	requests := [][2]string{
		{"PUT flags/shop/f", booleanFlag("on", `"revision":0`)}, {"PUT flags/shop/f", booleanFlag("on")}, {"PUT flags/shop/f", booleanFlag("off")},
		{"POST flags/shop/f/revert", ""}, {"POST flags/shop/f/kill", ""}, {"DELETE flags/shop/f?lift=true", ""},
	}

	first := make([]string, len(requests))
	for range 2 {
		for i, req := range requests {
			a.idempotencyKey = fmt.Sprint(i)
			first[i] = a.expect(200, req[0], req[1], first[i])
		}
	}

	a.expect(409, "PUT flags/shop/g", booleanFlag("on"), "different request")
	a.expect(200, "GET flags/shop", "", `"revision":5`, `"total":0`)
}

func TestKeyCanBeReusedAfterItsTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newRESTAPI(t)
		a.expect(200, "PUT flags/shop/f", booleanFlag("on"))
		for revision := 2.0; revision <= 4; revision += 2 {
			_, resp := a.REST("POST", "/api/v1/flags/shop/f/kill", "", "Idempotency-Key", "k", "Idempotency-TTL", "60")
			if resp["revision"] != revision {
				t.Errorf("got %v, want revision %v", resp, revision)
			}

			time.Sleep(2 * time.Minute)
			a.expect(200, "POST flags/shop/f/kill", `{"lift":true}`)
		}
	})
}

// interruptAndRetry sends a request whose node crashes after its nth frame, and returns the response to a retry.
func (a restAPI) interruptAndRetry(n int, method, path, body string) (status int, resp map[string]any) {
	var frames atomic.Int64
	ctx := servetest.Intercept(a.t.Context(), func(_ *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
		if frames.Add(1) > int64(n) {
			return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
		}
		return propose()
	})

	req := httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body))
	req.Header.Set("Idempotency-Key", "k")
	a.Server.HTTP.ServeHTTP(httptest.NewRecorder(), req)
	return a.REST(method, path, body, "Idempotency-Key", "k")
}

func TestRetriedKillWorksWhileShardsAreDown(t *testing.T) {
	for n := range 4 {
		synctest.Test(t, func(t *testing.T) {
			a := newRESTAPI(t)
			a.expect(200, "PUT flags/shop/f", booleanFlag("on"))
			for _, shard := range a.Topology().Shards {
				a.Shard(shard.ID).Leaderless.Store(true)
			}

			if _, resp := a.interruptAndRetry(n, "POST", "/api/v1/flags/shop/f/kill", ""); resp["revision"] != 2.0 {
				t.Errorf("crash after %d frames: got %v, want revision 2", n, resp)
			}
		})
	}
}

func TestRetriedWebhookCreationReturnsSecret(t *testing.T) {
	for n := range 5 {
		synctest.Test(t, func(t *testing.T) {
			const path, body = "/api/v1/flag-webhooks/shop/chat", `{"url":"http://192.0.2.1/in"}`
			a := newRESTAPI(t)
			if _, resp := a.interruptAndRetry(n, "PUT", path, body); !strings.HasPrefix(fmt.Sprint(resp["secret"]), "whsec_") {
				t.Errorf("crash after %d frames: got %v, want a secret", n, resp)
			}
			if _, resp := a.REST("PUT", path, body, "Idempotency-Key", "other"); resp["secret"] != "" {
				t.Errorf("another request: got %v, want no secret", resp)
			}
		})
	}
}

func TestRetryOfRejectedRequestHasNoEffect(t *testing.T) {
	a := newRESTAPI(t)
	a.idempotencyKey = "delete"
	a.expect(404, "DELETE flags/shop/f", "")
	a.idempotencyKey = "create"
	a.expect(200, "PUT flags/shop/f", booleanFlag("on"))
	a.idempotencyKey = "delete"
	a.expect(404, "DELETE flags/shop/f", "")
	a.expect(200, "GET flags/shop/f", "", `"revision":1`)
}

func TestListPaginationAndFilters(t *testing.T) {
	a := newRESTAPI(t)
	a.expect(200, "PUT flags/shop/a", booleanFlag("on"))
	a.expect(200, "PUT flags/shop/b", booleanFlag("on", `"owners":["web"]`, `"description":"New Cart"`))
	a.expect(200, "POST flags/shop/b/kill", "")
	a.expect(200, "PUT flags/shop/a?env=prod", booleanFlag("on"))

	for _, filter := range []string{"owner=web", "text=cart", "state=killed"} {
		a.expect(200, "GET flags/shop?"+filter, "", `[{"kind":"flag","key":"b"`)
	}

	for path, second := range map[string]string{"flags/shop": `"key":"b"`, "flags/shop/b/history": `"create"`, "flag-sets": `"prod"`} {
		_, page := a.REST("GET", "/api/v1/"+path+"?page_size=1", "")
		a.expect(200, fmt.Sprint("GET ", path, "?page_size=1&page_token=", page["next_page_token"]), "", second, `"next_page_token":""`)
		a.expect(400, "GET "+path+"?page_token=!", "")
	}
}

func TestAddingKeyToLargeSegmentYieldsOneDifference(t *testing.T) {
	a := newRESTAPI(t)
	var keys strings.Builder
	for i := range 9999 {
		fmt.Fprintf(&keys, `,"first.last.%d@department.example.com"`, i)
	}

	a.expect(200, "PUT segments/shop/all", `{"keys":[`+keys.String()[1:]+`]}`)
	a.expect(200, "PUT segments/shop/all", `{"keys":["new"`+keys.String()+`]}`, keys.String())
	a.expect(200, "GET segments/shop/all/history", "", `"differences":[{"path":"/keys/0","after":"new"}]`, ` bytes)"`)
}

func FuzzPutBody(f *testing.F) {
	for _, body := range []string{"", `{"reason":"}", "a":1 , "revision":2,"b":[]}`, `{"definition" : {"a":1} }`} {
		f.Add([]byte(body))
	}

	f.Fuzz(func(t *testing.T, body []byte) {
		var req pb.PutRequest
		var wrapped map[string]json.RawMessage
		err := flags.Type.JSON.Decoder(&req)(body)

		_ = json.Unmarshal(body, &wrapped)
		if text := wrapped["definition"]; err == nil && (text == nil || text[0] == '{') && !json.Valid([]byte(req.Definition)) {
			t.Errorf("got the definition %q, want JSON", req.Definition)
		}
	})
}

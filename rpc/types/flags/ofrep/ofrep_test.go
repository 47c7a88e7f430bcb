package ofrep

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	onOff    = `"variants": {"on": true, "off": false}, "defaultVariant": "off"`
	document = `{"flags": {
		"bad": {"state": "ENABLED", "variants": {"a": "a"}, "defaultVariant": "a", "targeting": {"var": "tier"}},
		"off": {"state": "DISABLED", ` + onOff + `},
		"ok": {"state": "ENABLED", ` + onOff + `},
		"pro": {"state": "ENABLED", ` + onOff + `, "targeting": {"if": [{"==": [{"var": "plan"}, "pro"]}, "on", "off"]}}}}`
	// timed has a flag that turns on an hour after the start of a synctest bubble.
	timed = `{"flags": {"f": {"state": "ENABLED", ` + onOff + `, "targeting": {"if": [{">=": [{"var": "$flagd.timestamp"}, 946688400]}, "on", "off"]}}}}`
)

// fakeNode implements Node and Sets with the single set default/default. It is not ready before the first write.
type fakeNode struct {
	handler   http.Handler
	other     *fakeNode                    // the node to which requests are forwarded
	forwarded func([]byte) ([]byte, error) // handles requests that other nodes forward

	mu      sync.Mutex
	set     *eval.Set
	changed chan struct{}
}

func newNode(t *testing.T, documents ...string) *fakeNode {
	n := &fakeNode{changed: make(chan struct{})}
	n.handler = New(n, n, func(store.ID, string, string) {})
	for _, text := range documents {
		n.write(t, text)
	}
	return n
}

func (n *fakeNode) write(t *testing.T, text string) {
	items, err := eval.ParseDocument([]byte(text))
	if err != nil {
		t.Error(err)
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	n.set = n.set.With(n.set.Revision()+1, items, nil)
	close(n.changed)
	n.changed = make(chan struct{})
}

func (n *fakeNode) Set(id store.ID) (*eval.Set, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if id != (store.ID{Project: "default", Env: "default"}) {
		return nil, n.changed
	}
	return n.set, n.changed
}

func (n *fakeNode) Ready() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.set != nil
}

func (*fakeNode) Now() time.Time              { return time.Now() }
func (*fakeNode) Topology() *catalog.Topology { return nil }

func (n *fakeNode) HandleGather(_ string, f func([]byte) ([]byte, error)) { n.forwarded = f }

func (n *fakeNode) CallAny(_ context.Context, _ string, req []byte) ([]byte, bool) {
	resp, err := n.other.forwarded(req)
	return resp, err == nil
}

func (n *fakeNode) post(path, body string, header ...string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	r := httptest.NewRequest(http.MethodPost, flagsPath+path, strings.NewReader(body))
	if header != nil {
		r.Header.Set(header[0], header[1])
	}

	n.handler.ServeHTTP(w, r.WithContext(access.With(r.Context(), access.Unrestricted(access.LocalName))))
	return w
}

// expect checks that a response has the given status, is JSON, and contains all parts.
func expect(t *testing.T, w *httptest.ResponseRecorder, status int, parts ...string) {
	t.Helper()
	if w.Code != status {
		t.Errorf("got %d %s, want status %d", w.Code, w.Body, status)
	}
	if w.Code != http.StatusNotModified && (!json.Valid(w.Body.Bytes()) || w.Header().Get("Content-Type") != "application/json") {
		t.Errorf("got %v %s, want JSON", w.Header(), w.Body)
	}

	for _, part := range parts {
		if !strings.Contains(w.Body.String(), part) {
			t.Errorf("got %s, want it to contain %s", w.Body, part)
		}
	}
}

// From open-feature/java-sdk-contrib#1850.
func TestDisabledFlagReturnsResultWithoutValue(t *testing.T) {
	expect(t, newNode(t, document).post("/off", `{"context":{}}`), 200, `{"key":"off","reason":"DISABLED"}`)
}

func TestErrorsIncludeKeyAndCode(t *testing.T) {
	n := newNode(t, document)
	expect(t, n.post("/none", ""), 404, `"key":"none","errorCode":"FLAG_NOT_FOUND"`)
	expect(t, n.post("/bad", `{"context":{"tier":"gold"}}`), 400, `"key":"bad","errorCode":"GENERAL"`)
	for _, body := range []string{"{", "[]", `{"context":1}`, "{}" + strings.Repeat(" ", maxBodyBytes)} {
		expect(t, n.post("/ok", body), 400, `"key":"ok","errorCode":"INVALID_CONTEXT"`)
	}
}

func TestSelectorChoosesFlagSet(t *testing.T) {
	n := newNode(t, document)
	for selector, status := range map[string]int{
		"": 200, "flagSetId=default": 200, "flagSetId=default/default": 200, "flagSetId=default/prod": 404,
		"default": 400, "flagSetId=": 400, "flagSetId=a/b/c": 400,
	} {
		t.Run(selector, func(t *testing.T) { expect(t, n.post("/ok", "", store.SelectorHeader, selector), status) })
	}

	expect(t, n.post("", "", store.SelectorHeader, "flagSetId=a/b"), 200, `"flags":[]`, "/ofrep/v1/sse?selector=flagSetId%3Da%2Fb")
}

// From flipt-io/flipt#3412.
func TestBulkEvaluationIsolatesFailingFlag(t *testing.T) {
	n := newNode(t, document)
	expect(t, n.post("", `{"context":{"targetingKey":"u1","tier":"gold"}}`), 200,
		`{"key":"ok","value":false,"variant":"off","reason":"STATIC"}`, `{"key":"bad","errorCode":"GENERAL"`, `{"key":"off","reason":"DISABLED"}`)
	for _, path := range []string{"", "/"} {
		expect(t, n.post(path, ""), 200, `{"key":"bad","value":"a","variant":"a","reason":"DEFAULT"}`)
	}
}

// From open-feature/flagd#2012.
func TestETagCoversContextAndRevision(t *testing.T) {
	const free = `{"context":{"targetingKey":"u1","plan":"free"}}`
	n := newNode(t, document)
	tag := n.post("", free).Header().Get("ETag")
	expect(t, n.post("", free, "If-None-Match", tag), 304)
	expect(t, newNode(t, document).post("", `{"context": {"plan":"free", "targetingKey":"u1"}}`, "If-None-Match", `"x", W/`+tag), 304)
	expect(t, n.post("", `{"context":{"targetingKey":"u1","plan":"pro"}}`, "If-None-Match", tag), 200, `"key":"pro","value":true`)
	n.write(t, document)
	expect(t, n.post("", free, "If-None-Match", tag), 200, `"key":"pro","value":false`)
}

func TestETagChangesWithTimeDependentResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, timed)
		tag := n.post("", "").Header().Get("ETag")
		time.Sleep(59 * time.Minute)
		expect(t, n.post("", "", "If-None-Match", tag), 304)
		time.Sleep(time.Minute)
		expect(t, n.post("", "", "If-None-Match", tag), 200, `"value":true`)
	})
}

func TestRefetchWaitsBrieflyForAnnouncedRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, document)
		time.AfterFunc(revisionTimeout/2, func() { n.write(t, document) })
		expect(t, n.post("?flagConfigEtag=2", ""), 200, `"revision":2`)
		expect(t, n.post("?flagConfigEtag=99", ""), 200, `"revision":2`)
	})
}

func TestNodeWithoutCopyForwardsRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t)
		n.other = newNode(t)
		expect(t, n.post("/ok", ""), 400, `"key":"ok","errorCode":"GENERAL"`)
		time.AfterFunc(time.Second, func() { n.other.write(t, document) })
		expect(t, n.post("/pro", `{"context":{"plan":"pro"}}`), 200, `"value":true`)
		expect(t, n.post("/ok", "", store.SelectorHeader, "flagSetId=other"), 404)
		expect(t, n.post("", "", "If-None-Match", n.post("", "").Header().Get("ETag")), 304)
	})
}

func TestBulkEvaluationIsBoundedAndStillEvaluatesCheapFlags(t *testing.T) {
	var expensive strings.Builder
	for i := range 300 {
		fmt.Fprintf(&expensive, `"f%03d": {"state": "ENABLED", %s, "targeting": {"if": [{"$ref": "long"}, "on", "off"]}},`, i, onOff)
	}

	long := `{"and": [` + strings.Repeat(`{"in": ["x", {"var": "text"}]},`, 30) + `true]}`
	n := newNode(t, strings.Replace(document, `"flags": {`, `"$evaluators": {"long": `+long+`}, "flags": {`+expensive.String(), 1))
	body := `{"context": {"plan": "pro", "text": "` + strings.Repeat("x", 60_000) + `"}}`
	expect(t, n.post("", body), 200, `"f000","value":true`, `"f299","errorCode":"GENERAL"`, `"pro","value":true`)
	expect(t, n.post("/f299", body), 200, `"value":true`)
}

package suggest

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/bytesize"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const oneDay = 24 * time.Hour

// node is an in-memory cluster running in synctest's virtual time.
type node struct {
	*servetest.Cluster
	t   *testing.T
	env serve.Env
	// index is the index that requests address. It starts as "shop", which withMemory creates.
	index string
	// principal is the identity that requests use. Nil means unrestricted access.
	principal *access.Principal
}

func withNode(t *testing.T, test func(n *node)) { withMemory(t, 0, test) }

func withMemory(t *testing.T, memory bytesize.Size, test func(n *node)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2027, 1, 1, 12, 0, 0, 0, time.UTC)))
		n := &node{t: t, index: "shop"}
		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Options = []serve.Options{&Options{Memory: memory}}
			env.Web.PublicURL = "https://public.example"
			n.env = env
			return open(env)
		}

		n.Cluster = servetest.New(t, nil, typ)
		defer n.Close()

		n.call("PUT", "/settings", "{}").wantStatus(http.StatusOK)
		test(n)
		n.rows()
	})
}

func (n *node) must(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

// advance moves virtual time forward by d, runs the expiry sweep on every shard and waits until the node is idle.
func (n *node) advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
	for _, shard := range n.Shards {
		shard.SweepUntil(servetest.Now())
	}
	synctest.Wait()
}

// rows checks the invariants of the shards, and returns the keys and values of all autocomplete rows.
func (n *node) rows() (all []string) {
	n.t.Helper()
	synctest.Wait()

	for _, shard := range n.Shards {
		view, _ := shard.View()
		n.must(Type.State.Check(view, servetest.Now()))
		it, err := fsm.NewView(view, Type.State.ID).Iter(nil, nil)
		n.must(err)

		for it.Next() {
			all = append(all, string(it.Key())+string(it.Value()))
		}

		n.must(it.Close())
		n.must(view.Close())
	}

	return all
}

// response is the response to an HTTP request.
type response struct {
	*httptest.ResponseRecorder
	t    *testing.T
	what string
}

func (n *node) context() context.Context {
	if n.principal == nil {
		return n.t.Context()
	}
	return access.With(n.t.Context(), n.principal)
}

// call sends an HTTP request to a path under the current index. header holds alternating names and values.
func (n *node) call(method, path, body string, header ...string) response {
	req := httptest.NewRequestWithContext(n.context(), method, "/api/v1/suggest/"+url.PathEscape(n.index)+path, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		req.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	n.Server.HTTP.ServeHTTP(w, req)
	return response{w, n.t, fmt.Sprintf("%s %.200s %.200s", method, path, body)}
}

func (n *node) post(path string, body any, header ...string) response {
	text, err := json.Marshal(body)
	n.must(err)
	return n.call("POST", path, string(text), header...)
}

type object = map[string]any

// add imports phrases such as "text" and "text*weight", and waits for the node's cached copy to refresh.
func (n *node) add(phrases ...string) {
	n.t.Helper()
	var list []object
	for _, p := range phrases {
		text, weight, _ := strings.Cut(p, "*")
		list = append(list, object{"text": text, "weight": json.Number(weight)})
	}

	n.post("/phrases", object{"phrases": list}).wantJSON("stored", fmt.Sprint(len(phrases)))
	n.advance(time.Second)
}

// report sends one event of the given kind per user and waits for the node's cached copy to refresh.
func (n *node) report(kind, text string, users ...string) {
	n.t.Helper()
	var list []object
	for _, user := range users {
		list = append(list, object{"type": kind, "text": text, "user": user, "position": 2})
	}

	n.post("/events", object{"events": list}).wantStatus(http.StatusOK)
	n.advance(time.Second)
}

// userRange returns the user IDs with numbers in the range [from, to).
func userRange(from, to int) (users []string) {
	for i := from; i < to; i++ {
		users = append(users, fmt.Sprint("user", i))
	}
	return users
}

func (n *node) putRule(name, body string) response {
	n.t.Helper()
	return n.call("PUT", "/rules/"+name, body).wantStatus(http.StatusOK)
}

// runQuery requests suggestions for text. Each element of params is an extra query parameter with a leading &.
func (n *node) runQuery(text string, params ...string) response {
	return n.call("GET", "?q="+url.QueryEscape(text)+strings.Join(params, ""), "")
}

// expect runs a query and checks the suggested texts. want lists them separated by "|".
func (n *node) expect(text, want string, params ...string) response {
	n.t.Helper()
	resp := n.runQuery(text, params...)
	var texts []string
	for _, one := range gjson.Parse(resp.get("suggestions.#.text")).Array() {
		texts = append(texts, one.Str)
	}

	if got := strings.Join(texts, "|"); got != want {
		n.t.Errorf("%q %s: got %q, want %q", text, params, got, want)
	}
	return resp
}

func (resp response) wantStatus(status int) response {
	resp.t.Helper()
	if resp.Code != status {
		resp.t.Fatalf("%s: got status %d, want %d: %.300s", resp.what, resp.Code, status, resp.Body)
	}
	return resp
}

// get checks for status 200 and returns the value at a gjson path. Arrays and objects are returned as compact JSON.
func (resp response) get(path string) string {
	resp.t.Helper()
	value := gjson.GetBytes(resp.wantStatus(http.StatusOK).Body.Bytes(), path)
	if value.Type == gjson.JSON {
		return value.Get("@ugly").Raw
	}
	return value.String()
}

// wantJSON checks for status 200 and compares JSON fields. pairs holds alternating gjson paths and expected values.
func (resp response) wantJSON(pairs ...string) response {
	resp.t.Helper()
	for pair := range slices.Chunk(pairs, 2) {
		if got := resp.get(pair[0]); got != pair[1] {
			resp.t.Errorf("%s: got %s %s, want %s", resp.what, pair[0], got, pair[1])
		}
	}
	return resp
}

// wantBody checks the status code and that the body contains part.
func (resp response) wantBody(status int, part string) response {
	resp.t.Helper()
	if !strings.Contains(resp.wantStatus(status).Body.String(), part) {
		resp.t.Errorf("%s: got %.400s, want %q in it", resp.what, resp.Body, part)
	}
	return resp
}

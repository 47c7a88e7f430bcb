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

// node is a cluster in memory and in virtual time.
type node struct {
	*servetest.Cluster
	t   *testing.T
	env serve.Env
	// index is the name in paths. It is "shop" at first, which exists.
	index string
	// as is the caller, or nil for one who may do everything.
	as *access.Principal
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

		n.call("PUT", "/settings", "{}").is(http.StatusOK)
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

// pass lets time pass, sweeps the shards, and waits until the node is idle.
func (n *node) pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
	for _, shard := range n.Shards {
		shard.SweepUntil(servetest.Now())
	}
	synctest.Wait()
}

// rows checks the invariants of the shards, and returns the keys and values of the type's rows.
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
	if n.as == nil {
		return n.t.Context()
	}
	return access.With(n.t.Context(), n.as)
}

// call sends a request for a path below the index. header has names and values in turn.
func (n *node) call(method, path, body string, header ...string) response {
	q := httptest.NewRequestWithContext(n.context(), method, "/api/v1/suggest/"+url.PathEscape(n.index)+path, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		q.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	n.Server.HTTP.ServeHTTP(w, q)
	return response{w, n.t, fmt.Sprintf("%s %.200s %.200s", method, path, body)}
}

func (n *node) post(path string, body any) response {
	text, err := json.Marshal(body)
	n.must(err)
	return n.call("POST", path, string(text))
}

type object = map[string]any

// add imports phrases such as "text" and "text*weight", and waits until the node has them.
func (n *node) add(phrases ...string) {
	n.t.Helper()
	var list []object
	for _, p := range phrases {
		text, weight, _ := strings.Cut(p, "*")
		list = append(list, object{"text": text, "weight": json.Number(weight)})
	}

	n.post("/phrases", object{"phrases": list}).has("stored", fmt.Sprint(len(phrases)))
	n.pass(time.Second)
}

// report sends an event for each of some users, and waits until the node has the change.
func (n *node) report(kind, text string, users ...string) {
	n.t.Helper()
	var list []object
	for _, user := range users {
		list = append(list, object{"type": kind, "text": text, "user": user, "position": 2})
	}

	n.post("/events", object{"events": list}).is(http.StatusOK)
	n.pass(time.Second)
}

// crowd returns different users.
func crowd(from, to int) (users []string) {
	for i := from; i < to; i++ {
		users = append(users, fmt.Sprint("user", i))
	}
	return users
}

func (n *node) rule(name, body string) response {
	n.t.Helper()
	return n.call("PUT", "/rules/"+name, body).is(http.StatusOK)
}

// ask sends a query. more has further parameters, each with & before it.
func (n *node) ask(text string, more ...string) response {
	return n.call("GET", "?q="+url.QueryEscape(text)+strings.Join(more, ""), "")
}

// expect checks the texts of the suggestions, which are joined by |.
func (n *node) expect(text, want string, more ...string) response {
	n.t.Helper()
	a := n.ask(text, more...)
	var texts []string
	for _, one := range gjson.Parse(a.get("suggestions.#.text")).Array() {
		texts = append(texts, one.Str)
	}

	if got := strings.Join(texts, "|"); got != want {
		n.t.Errorf("%q %s: got %q, want %q", text, more, got, want)
	}
	return a
}

func (a response) is(status int) response {
	a.t.Helper()
	if a.Code != status {
		a.t.Fatalf("%s: got status %d, want %d: %.300s", a.what, a.Code, status, a.Body)
	}
	return a
}

// get returns a value of a successful response, by a path of package gjson. Lists and objects have no spaces.
func (a response) get(path string) string {
	a.t.Helper()
	value := gjson.GetBytes(a.is(http.StatusOK).Body.Bytes(), path)
	if value.Type == gjson.JSON {
		return value.Get("@ugly").Raw
	}
	return value.String()
}

// has checks pairs of a path and its value.
func (a response) has(pairs ...string) response {
	a.t.Helper()
	for pair := range slices.Chunk(pairs, 2) {
		if got := a.get(pair[0]); got != pair[1] {
			a.t.Errorf("%s: got %s %s, want %s", a.what, pair[0], got, pair[1])
		}
	}
	return a
}

// says checks the status, and a part of the body.
func (a response) says(status int, part string) response {
	a.t.Helper()
	if !strings.Contains(a.is(status).Body.String(), part) {
		a.t.Errorf("%s: got %.400s, want %q in it", a.what, a.Body, part)
	}
	return a
}

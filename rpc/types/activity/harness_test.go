package activity

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/activity/columnar"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

const oneDay = 24 * time.Hour

// node is a cluster in memory and in virtual time, with the project "p". Its clock begins at noon on 1 January 2027.
type node struct {
	*servetest.Cluster
	t           *testing.T
	key         string
	objects     *s3mem.Backend
	bucketFails atomic.Bool
	// isBehind keeps the node from finding out whether its copy of the catalog is current.
	isBehind atomic.Bool
	sent     int
}

func withNode(t *testing.T, test func(n *node)) { run(t, false, test) }

func inBothStores(t *testing.T, test func(n *node)) {
	t.Run("cluster", func(t *testing.T) { run(t, false, test) })
	t.Run("bucket", func(t *testing.T) { run(t, true, test) })
}

func run(t *testing.T, inBucket bool, test func(n *node)) {
	if inBucket {
		t.Setenv("AWS_ACCESS_KEY_ID", "id")
		t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	}

	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(at("2027-01-01T12:00:00Z")))
		n, flags, bucket := &node{t: t}, blobs.Defaults(), memnet.Listen(1<<20)
		if inBucket {
			flags.Bucket = "s3://bytes/prefix?region=here&endpoint=http://bucket.example:9000"
			defer n.serveBucket(bucket)()
		}

		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Node = lagging{env.Node, &n.isBehind}
			env.Options = []serve.Options{flags}
			env.Dial = func(ctx context.Context, _, _ string) (net.Conn, error) { return bucket.DialContext(ctx) }
			return open(env)
		}

		n.Cluster = servetest.New(t, nil, typ)
		defer n.Close()

		n.key = n.call("PUT", "", `{}`).get("write_key")
		test(n)
		n.rows()
	})
}

// lagging implements node.isBehind.
type lagging struct {
	serve.Node
	isBehind *atomic.Bool
}

func (l lagging) Replica(group uint32) (serve.Replica, bool) {
	r, here := l.Node.Replica(group)
	return r, here || (group == serve.CatalogGroup && l.isBehind.Load())
}

func (l lagging) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if group == serve.CatalogGroup && l.isBehind.Load() {
		<-ctx.Done()
		return nil, fsm.Applied{}, ctx.Err()
	}
	return l.Node.Query(ctx, group, calls)
}

func (n *node) serveBucket(l net.Listener) (stop func()) {
	n.objects = s3mem.New()
	n.must(n.objects.CreateBucket("bytes"))

	s3 := gofakes3.New(n.objects).Server()
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if n.bucketFails.Load() {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		s3.ServeHTTP(w, r)
	})}

	go func() { _ = server.Serve(l) }()
	return func() { _ = server.Close() }
}

func at(text string) time.Time {
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		panic(err)
	}
	return t
}

// ago returns a timestamp.
func ago(d time.Duration) string { return time.Now().Add(-d).UTC().Format(time.RFC3339Nano) }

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

// rows checks the invariants of the shards, and returns all keys and values of the type.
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

// do sends a request. header has names and values in turn.
func (n *node) do(handler http.Handler, method, target, body string, header ...string) response {
	q := httptest.NewRequestWithContext(n.t.Context(), method, target, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		q.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	handler.ServeHTTP(w, q)
	return response{w, n.t, fmt.Sprintf("%s %s %.200s", method, target, body)}
}

// call calls the API of the project.
func (n *node) call(method, path, body string, header ...string) response {
	return n.do(n.Server.HTTP, method, "/api/v1/activity/p"+path, body, header...)
}

// post sends a body with the write key to the listener --public.
func (n *node) post(call, body string, header ...string) response {
	q := http.Request{Header: make(http.Header)}
	q.SetBasicAuth(n.key, "")
	return n.do(n.Server.Routes, "POST", "/v1/"+call, body, append([]string{"Authorization", q.Header.Get("Authorization")}, header...)...)
}

func batchOf(events ...string) string { return `{"batch":[` + strings.Join(events, ",") + `]}` }

func (n *node) send(events ...string) {
	n.t.Helper()
	n.post("batch", batchOf(events...)).is(http.StatusOK, "Holdfast-Rejected", "")
}

// event returns an event with a new message id. A name that begins with a slash is a page view. sender is USER, /DEVICE or USER/DEVICE.
func (n *node) event(name, sender, timestamp string, properties ...string) string {
	n.sent++
	user, device, _ := strings.Cut(sender, "/")
	e := map[string]any{"type": "track", "event": name, "userId": user, "anonymousId": device, "timestamp": timestamp, "messageId": fmt.Sprint("m", n.sent)}

	switch {
	case name == "identify":
		e["type"] = name
	case strings.HasPrefix(name, "/"):
		e["type"], properties = "page", append(properties, fmt.Sprintf(`"path":%q`, name))
	}

	e["properties"] = json.RawMessage("{" + strings.Join(properties, ",") + "}")
	text, err := json.Marshal(e)
	n.must(err)
	return string(text)
}

func (n *node) ask(kind, fields string) response {
	return n.call("POST", "/query", strings.Replace(fmt.Sprintf(`{"kind":%q,%s}`, kind, fields), ",}", "}", 1))
}

func (n *node) expectTotals(events, people int) {
	n.t.Helper()
	if events == 0 {
		n.ask("trend", "").has("rows.#", "0")
		return
	}
	n.ask("trend", "").has("rows.0.events", fmt.Sprint(events), "rows.0.people", fmt.Sprint(people))
}

// beforeAndAfterFlush checks the same before and after a flush to Parquet.
func (n *node) beforeAndAfterFlush(check func()) {
	n.t.Helper()
	check()
	n.call("POST", "/export", "{}").is(http.StatusOK)
	check()
}

func (n *node) fetch(link string, header ...string) response {
	u, err := url.Parse(link)
	n.must(err)
	return n.do(n.Server.Routes, "GET", u.EscapedPath(), "", header...)
}

// exported returns the events in the files of an export, and the number of these files.
func (n *node) exported() (events []event.Event, files int) {
	n.t.Helper()
	for _, f := range gjson.Parse(n.call("POST", "/export", "{}").get("files")).Array()[1:] {
		data := n.fetch(f.Get("url").Str).is(http.StatusOK).Body.Bytes()
		file, err := columnar.Open(bytes.NewReader(data), int64(len(data)))
		n.must(err)

		table, err := file.Read(event.All)
		n.must(err)

		for e := range table.All() {
			events = append(events, *e)
		}
		files++
	}
	return events, files
}

func (n *node) expectExported(messageIDs ...string) {
	n.t.Helper()
	events, _ := n.exported()
	var got []string
	for _, e := range events {
		got = append(got, e.MessageID)
	}

	if slices.Sort(got); !slices.Equal(got, messageIDs) {
		n.t.Errorf("the files have %q, want %q", got, messageIDs)
	}
}

// is checks the status, and pairs of a header and its value.
func (a response) is(status int, header ...string) response {
	a.t.Helper()
	if a.Code != status {
		a.t.Fatalf("%s: got status %d, want %d: %.300s", a.what, a.Code, status, a.Body)
	}

	for pair := range slices.Chunk(header, 2) {
		if got := a.Header().Get(pair[0]); got != pair[1] {
			a.t.Errorf("%s: got %s %q, want %q", a.what, pair[0], got, pair[1])
		}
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

// says checks the status of an error, and a part of its text.
func (a response) says(status int, part string) {
	a.t.Helper()
	if !strings.Contains(a.is(status).Body.String(), part) {
		a.t.Errorf("%s: got %.300s, want %q in it", a.what, a.Body, part)
	}
}

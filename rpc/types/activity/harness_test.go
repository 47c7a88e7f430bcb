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

// node is an in-memory cluster with the project "p", running in synctest's virtual time. Its clock starts at noon UTC on 1 January
// 2027.
type node struct {
	*servetest.Cluster
	t           *testing.T
	writeKey    string
	objects     *s3mem.Backend
	bucketFails atomic.Bool
	// catalogStale prevents the node from confirming that its catalog replica is current.
	catalogStale  atomic.Bool
	lastMessageID int
}

func withNode(t *testing.T, test func(n *node)) { run(t, false, test) }

// inBothStores runs test twice: with files stored in the cluster, and with files stored in a fake S3 bucket.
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
		time.Sleep(time.Until(mustParseTime("2027-01-01T12:00:00Z")))
		n, flags, bucket := &node{t: t}, blobs.Defaults(), memnet.Listen(1<<20)
		if inBucket {
			flags.Bucket = "s3://bytes/prefix?region=here&endpoint=http://bucket.example:9000"
			defer n.serveBucket(bucket)()
		}

		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Node = staleCatalogNode{env.Node, &n.catalogStale}
			env.Options = []serve.Options{flags}
			env.Dial = func(ctx context.Context, _, _ string) (net.Conn, error) { return bucket.DialContext(ctx) }
			return open(env)
		}

		n.Cluster = servetest.New(t, nil, typ)
		defer n.Close()

		n.writeKey = n.call("PUT", "", `{}`).get("write_key")
		test(n)
		n.rows()
	})
}

// staleCatalogNode wraps a node so that catalog queries block while catalogStale is set.
type staleCatalogNode struct {
	serve.Node
	catalogStale *atomic.Bool
}

func (l staleCatalogNode) Replica(group uint32) (serve.Replica, bool) {
	r, here := l.Node.Replica(group)
	return r, here || (group == serve.CatalogGroup && l.catalogStale.Load())
}

func (l staleCatalogNode) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if group == serve.CatalogGroup && l.catalogStale.Load() {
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

func mustParseTime(text string) time.Time {
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		panic(err)
	}
	return t
}

// ago returns the time d before now in RFC 3339 format.
func ago(d time.Duration) string { return time.Now().Add(-d).UTC().Format(time.RFC3339Nano) }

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

// rows checks the invariants of the shards, and returns all rows of the activity data type, each as its key followed by its value.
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

// do sends an HTTP request to handler. header holds alternating names and values.
func (n *node) do(handler http.Handler, method, target, body string, header ...string) response {
	req := httptest.NewRequestWithContext(n.t.Context(), method, target, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		req.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	handler.ServeHTTP(w, req)
	return response{w, n.t, fmt.Sprintf("%s %s %.200s", method, target, body)}
}

// call sends a request to a path under the REST API of project "p".
func (n *node) call(method, path, body string, header ...string) response {
	return n.do(n.Server.HTTP, method, "/api/v1/activity/p"+path, body, header...)
}

// post sends body to a Segment-compatible endpoint on the public listener, authenticated with the write key.
func (n *node) post(call, body string, header ...string) response {
	req := http.Request{Header: make(http.Header)}
	req.SetBasicAuth(n.writeKey, "")
	return n.do(n.Server.Routes, "POST", "/v1/"+call, body, append([]string{"Authorization", req.Header.Get("Authorization")}, header...)...)
}

func batchOf(events ...string) string { return `{"batch":[` + strings.Join(events, ",") + `]}` }

func (n *node) send(events ...string) {
	n.t.Helper()
	n.post("batch", batchOf(events...)).wantStatus(http.StatusOK, "Holdfast-Rejected", "")
}

// event returns a JSON event with the next message ID (m1, m2, ...). A name that starts with a slash makes a page view. sender has
// the form USER, /DEVICE or USER/DEVICE.
func (n *node) event(name, sender, timestamp string, properties ...string) string {
	n.lastMessageID++
	user, device, _ := strings.Cut(sender, "/")
	e := map[string]any{"type": "track", "event": name, "userId": user, "anonymousId": device, "timestamp": timestamp, "messageId": fmt.Sprint("m", n.lastMessageID)}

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

// runQuery runs a query of the given kind. fields holds extra JSON fields, without braces.
func (n *node) runQuery(kind, fields string) response {
	return n.call("POST", "/query", strings.Replace(fmt.Sprintf(`{"kind":%q,%s}`, kind, fields), ",}", "}", 1))
}

func (n *node) expectTotals(events, people int) {
	n.t.Helper()
	if events == 0 {
		n.runQuery("trend", "").wantJSON("rows.#", "0")
		return
	}
	n.runQuery("trend", "").wantJSON("rows.0.events", fmt.Sprint(events), "rows.0.people", fmt.Sprint(people))
}

// beforeAndAfterFlush runs check, flushes all events to Parquet, and runs check again.
func (n *node) beforeAndAfterFlush(check func()) {
	n.t.Helper()
	check()
	n.call("POST", "/export", "{}").wantStatus(http.StatusOK)
	check()
}

func (n *node) fetch(link string, header ...string) response {
	u, err := url.Parse(link)
	n.must(err)
	return n.do(n.Server.Routes, "GET", u.EscapedPath(), "", header...)
}

// exported runs an export and returns the events in its files and the number of event files. It skips the first file, which holds
// identities.
func (n *node) exported() (events []event.Event, files int) {
	n.t.Helper()
	for _, f := range gjson.Parse(n.call("POST", "/export", "{}").get("files")).Array()[1:] {
		data := n.fetch(f.Get("url").Str).wantStatus(http.StatusOK).Body.Bytes()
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

// wantStatus checks the status code and headers. header holds alternating names and expected values.
func (resp response) wantStatus(status int, header ...string) response {
	resp.t.Helper()
	if resp.Code != status {
		resp.t.Fatalf("%s: got status %d, want %d: %.300s", resp.what, resp.Code, status, resp.Body)
	}

	for pair := range slices.Chunk(header, 2) {
		if got := resp.Header().Get(pair[0]); got != pair[1] {
			resp.t.Errorf("%s: got %s %q, want %q", resp.what, pair[0], got, pair[1])
		}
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
func (resp response) wantBody(status int, part string) {
	resp.t.Helper()
	if !strings.Contains(resp.wantStatus(status).Body.String(), part) {
		resp.t.Errorf("%s: got %.300s, want %q in it", resp.what, resp.Body, part)
	}
}

package metrics

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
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
	"github.com/klauspost/compress/snappy"
	"github.com/prometheus/prometheus/prompb"
	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
)

const oneDay, scrapeEvery = 24 * time.Hour, 15 * time.Second

// node is a cluster in memory and in virtual time. Its clock begins at noon on 1 January 2027.
type node struct {
	*servetest.Cluster
	t       *testing.T
	service *serve.Service
	// zero is the time of the first value in a description of a series.
	zero time.Time
	// as is the caller, or nil for one who may do everything.
	as      *access.Principal
	objects *s3mem.Backend
	// outside serves the requests to hosts other than the bucket.
	outside atomic.Pointer[http.HandlerFunc]
	// isBehind keeps the node from finding out whether its copy of the catalog is current.
	isBehind atomic.Bool
}

func withNode(t *testing.T, test func(n *node)) { setup{}.run(t, test) }

// setup configures a node. memory is the value of --memory in bytes, or 0.
type setup struct {
	withBucket bool
	memory     int
}

func (s setup) run(t *testing.T, test func(n *node)) {
	flags := blobs.Defaults()
	if s.withBucket {
		t.Setenv("AWS_ACCESS_KEY_ID", "id")
		t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
		flags.Keep = time.Hour
		flags.Bucket = "s3://bytes/prefix?region=here&endpoint=http://bucket.example:9000"
	}

	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2027, 1, 1, 12, 0, 0, 0, time.UTC)))
		n, network := &node{t: t, zero: time.Now().Add(-time.Hour)}, memnet.Listen(1<<20)
		defer n.serveOutside(network)()

		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Node = lagging{env.Node, &n.isBehind}
			env.Options = []serve.Options{flags}
			env.Dial = func(ctx context.Context, _, _ string) (net.Conn, error) { return network.DialContext(ctx) }
			env.Memory = s.memory
			var err error
			n.service, err = open(env)
			return n.service, err
		}

		n.Cluster = servetest.New(t, nil, typ)
		defer n.Close()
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

func (n *node) serveOutside(l net.Listener) (stop func()) {
	n.objects = s3mem.New()
	n.must(n.objects.CreateBucket("bytes"))

	s3 := gofakes3.New(n.objects).Server()
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.Host, "bucket.") {
			s3.ServeHTTP(w, r)
			return
		}
		(*n.outside.Load())(w, r)
	})}

	go func() { _ = server.Serve(l) }()
	return func() { _ = server.Close() }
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

// rows checks the invariants of the shards, and returns the number of the type's rows.
func (n *node) rows() (count int) {
	n.t.Helper()
	synctest.Wait()

	for _, shard := range n.Shards {
		view, _ := shard.View()
		n.must(Type.State.Check(view, servetest.Now()))
		it, err := fsm.NewView(view, Type.State.ID).Iter(nil, nil)
		n.must(err)

		for it.Next() {
			count++
		}

		n.must(it.Close())
		n.must(view.Close())
	}

	return count
}

// httpResponse is the response to an HTTP request.
type httpResponse struct {
	*httptest.ResponseRecorder
	t    *testing.T
	what string
}

// call sends a request for a path below /api/v1. header has names and values in turn.
func (n *node) call(method, path, body string, header ...string) httpResponse {
	ctx := n.t.Context()
	if n.as != nil {
		ctx = access.With(ctx, n.as)
	}

	q := httptest.NewRequestWithContext(ctx, method, "/api/v1"+path, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		q.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	n.Server.HTTP.ServeHTTP(w, q)
	return httpResponse{w, n.t, fmt.Sprintf("%s %.200s %.200q", method, path, body)}
}

// series returns a series in the notation of Prometheus' tests, such as `a{x="1"} 1 _ 3+1x5 stale`, with a value every 15 seconds.
func (n *node) series(description string) (s prompb.TimeSeries) {
	n.t.Helper()
	all, values, err := query.Parser().ParseSeriesDesc(description)
	n.must(err)
	s.Labels = prompb.FromLabels(all, nil)

	for i, v := range values {
		switch at := n.zero.Add(time.Duration(i) * scrapeEvery).UnixMilli(); {
		case v.Histogram != nil:
			s.Histograms = append(s.Histograms, prompb.FromFloatHistogram(at, v.Histogram))
		case !v.Omitted:
			s.Samples = append(s.Samples, prompb.Sample{Timestamp: at, Value: v.Value})
		}
	}
	return s
}

// post sends a message of remote write.
func (n *node) post(message interface{ Marshal() ([]byte, error) }, header ...string) httpResponse {
	n.t.Helper()
	body, err := message.Marshal()
	n.must(err)
	header = append([]string{"Content-Type", "application/x-protobuf", "Content-Encoding", "snappy"}, header...)
	return n.call("POST", "/write", string(snappy.Encode(nil, body)), header...)
}

func (n *node) send(series ...prompb.TimeSeries) httpResponse {
	return n.post(&prompb.WriteRequest{Timeseries: series})
}

// write stores some series in one request.
func (n *node) write(descriptions ...string) {
	n.t.Helper()
	var all []prompb.TimeSeries
	for _, d := range descriptions {
		all = append(all, n.series(d))
	}
	n.send(all...).is(http.StatusNoContent)
}

func (n *node) push(text string) httpResponse { return n.call("POST", "/import/prometheus", text) }

func (n *node) compact(metrics ...string) {
	n.t.Helper()
	for _, name := range metrics {
		n.call("POST", "/metrics/"+name+"/fold", "{}").is(http.StatusOK)
	}
}

// beforeAndAfterCompaction checks the same before and after compacting all metrics.
func (n *node) beforeAndAfterCompaction(check func()) {
	n.t.Helper()
	check()
	for _, name := range gjson.Parse(n.call("GET", "/label/__name__/values", "").get("data")).Array() {
		n.compact(name.Str)
	}
	check()
}

// time returns the parameter for some time after zero.
func (n *node) time(d time.Duration) string { return n.zero.Add(d).UTC().Format(time.RFC3339Nano) }

// ask evaluates an expression some time after zero. more has further parameters and their values in turn.
func (n *node) ask(expr string, d time.Duration, more ...string) httpResponse {
	return n.form("/query", append(more, "query", expr, "time", n.time(d))...)
}

func (n *node) form(path string, pairs ...string) httpResponse {
	values := make(url.Values)
	for pair := range slices.Chunk(pairs, 2) {
		values.Add(pair[0], pair[1])
	}
	return n.call("POST", path, values.Encode(), "Content-Type", "application/x-www-form-urlencoded")
}

// expect checks the values of an instant query, which are rounded to six places and joined by spaces.
func (n *node) expect(expr string, d time.Duration, want string, more ...string) httpResponse {
	n.t.Helper()
	a := n.ask(expr, d, more...)
	if got := rounded(a.get("data.result.#.value.1")); got != want {
		n.t.Errorf("%s at %v: got %q, want %q", expr, d, got, want)
	}
	return a
}

func rounded(list string) string {
	var texts []string
	for _, value := range gjson.Parse(list).Array() {
		texts = append(texts, fmt.Sprint(math.Round(value.Float()*1e6)/1e6))
	}
	return strings.Join(texts, " ")
}

func quoted(text string) string {
	encoded, _ := json.Marshal(text) // cannot fail
	return string(encoded)
}

// is checks the status, and pairs of a header and its value.
func (a httpResponse) is(status int, header ...string) httpResponse {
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
func (a httpResponse) get(path string) string {
	a.t.Helper()
	value := gjson.GetBytes(a.is(http.StatusOK).Body.Bytes(), path)
	if value.Type == gjson.JSON {
		return value.Get("@ugly").Raw
	}
	return value.String()
}

// has checks pairs of a path and its value.
func (a httpResponse) has(pairs ...string) httpResponse {
	a.t.Helper()
	for pair := range slices.Chunk(pairs, 2) {
		if got := a.get(pair[0]); got != pair[1] {
			a.t.Errorf("%s: got %s %s, want %s", a.what, pair[0], got, pair[1])
		}
	}
	return a
}

// says checks the status, and a part of the body.
func (a httpResponse) says(status int, part string) httpResponse {
	a.t.Helper()
	if !strings.Contains(a.is(status).Body.String(), part) {
		a.t.Errorf("%s: got %.400s, want %q in it", a.what, a.Body, part)
	}
	return a
}

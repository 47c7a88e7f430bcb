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

const oneDay, scrapeInterval = 24 * time.Hour, 15 * time.Second

// node is an in-memory cluster running in synctest's virtual time. Its clock starts at noon UTC on 1 January 2027.
type node struct {
	*servetest.Cluster
	t       *testing.T
	service *serve.Service
	// baseTime is the timestamp of the first sample in a series description. Query times are relative to it.
	baseTime time.Time
	// principal is the identity that requests use. Nil means unrestricted access.
	principal *access.Principal
	objects   *s3mem.Backend
	// externalHandler serves outgoing requests to hosts other than the bucket.
	externalHandler atomic.Pointer[http.HandlerFunc]
	// catalogStale prevents the node from confirming that its catalog replica is current.
	catalogStale atomic.Bool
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
		n, network := &node{t: t, baseTime: time.Now().Add(-time.Hour)}, memnet.Listen(1<<20)
		defer n.serveExternal(network)()

		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Node = staleCatalogNode{env.Node, &n.catalogStale}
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

// serveExternal serves the node's outgoing HTTP requests: a fake S3 for the bucket's host, and externalHandler for all others.
func (n *node) serveExternal(l net.Listener) (stop func()) {
	n.objects = s3mem.New()
	n.must(n.objects.CreateBucket("bytes"))

	s3 := gofakes3.New(n.objects).Server()
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.Host, "bucket.") {
			s3.ServeHTTP(w, r)
			return
		}
		(*n.externalHandler.Load())(w, r)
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

// advance moves virtual time forward by d, runs the expiry sweep on every shard and waits until the node is idle.
func (n *node) advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
	for _, shard := range n.Shards {
		shard.SweepUntil(servetest.Now())
	}
	synctest.Wait()
}

// rows checks the invariants of the shards, and returns the number of rows that the metrics data type stores.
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

// call sends an HTTP request to a path under /api/v1. header holds alternating names and values.
func (n *node) call(method, path, body string, header ...string) httpResponse {
	ctx := n.t.Context()
	if n.principal != nil {
		ctx = access.With(ctx, n.principal)
	}

	req := httptest.NewRequestWithContext(ctx, method, "/api/v1"+path, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		req.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	n.Server.HTTP.ServeHTTP(w, req)
	return httpResponse{w, n.t, fmt.Sprintf("%s %.200s %.200q", method, path, body)}
}

// series parses a series in promtool test notation, such as `a{x="1"} 1 _ 3+1x5 stale`. Samples are scrapeInterval apart, starting
// at baseTime.
func (n *node) series(description string) (s prompb.TimeSeries) {
	n.t.Helper()
	all, values, err := query.Parser().ParseSeriesDesc(description)
	n.must(err)
	s.Labels = prompb.FromLabels(all, nil)

	for i, v := range values {
		switch at := n.baseTime.Add(time.Duration(i) * scrapeInterval).UnixMilli(); {
		case v.Histogram != nil:
			s.Histograms = append(s.Histograms, prompb.FromFloatHistogram(at, v.Histogram))
		case !v.Omitted:
			s.Samples = append(s.Samples, prompb.Sample{Timestamp: at, Value: v.Value})
		}
	}
	return s
}

// post sends a Snappy-compressed remote-write request.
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

// write sends the described series in one remote-write request and checks that it succeeds.
func (n *node) write(descriptions ...string) {
	n.t.Helper()
	var all []prompb.TimeSeries
	for _, d := range descriptions {
		all = append(all, n.series(d))
	}
	n.send(all...).wantStatus(http.StatusNoContent)
}

// push imports samples in the Prometheus text format.
func (n *node) push(text string) httpResponse { return n.call("POST", "/import/prometheus", text) }

func (n *node) compact(metrics ...string) {
	n.t.Helper()
	for _, name := range metrics {
		n.call("POST", "/metrics/"+name+"/fold", "{}").wantStatus(http.StatusOK)
	}
}

// beforeAndAfterCompaction runs check, compacts every metric, and runs check again.
func (n *node) beforeAndAfterCompaction(check func()) {
	n.t.Helper()
	check()
	for _, name := range gjson.Parse(n.call("GET", "/label/__name__/values", "").get("data")).Array() {
		n.compact(name.Str)
	}
	check()
}

// time formats baseTime+d as a query parameter.
func (n *node) time(d time.Duration) string { return n.baseTime.Add(d).UTC().Format(time.RFC3339Nano) }

// instantQuery evaluates expr at baseTime+d. params holds alternating names and values of extra parameters.
func (n *node) instantQuery(expr string, d time.Duration, params ...string) httpResponse {
	return n.postForm("/query", append(params, "query", expr, "time", n.time(d))...)
}

func (n *node) postForm(path string, pairs ...string) httpResponse {
	values := make(url.Values)
	for pair := range slices.Chunk(pairs, 2) {
		values.Add(pair[0], pair[1])
	}
	return n.call("POST", path, values.Encode(), "Content-Type", "application/x-www-form-urlencoded")
}

// expect runs an instant query at baseTime+d. want lists the expected values, rounded to six decimals and separated by spaces.
func (n *node) expect(expr string, d time.Duration, want string, params ...string) httpResponse {
	n.t.Helper()
	resp := n.instantQuery(expr, d, params...)
	if got := rounded(resp.get("data.result.#.value.1")); got != want {
		n.t.Errorf("%s at %v: got %q, want %q", expr, d, got, want)
	}
	return resp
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

// wantStatus checks the status code and headers. header holds alternating names and expected values.
func (resp httpResponse) wantStatus(status int, header ...string) httpResponse {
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
func (resp httpResponse) get(path string) string {
	resp.t.Helper()
	value := gjson.GetBytes(resp.wantStatus(http.StatusOK).Body.Bytes(), path)
	if value.Type == gjson.JSON {
		return value.Get("@ugly").Raw
	}
	return value.String()
}

// wantJSON checks for status 200 and compares JSON fields. pairs holds alternating gjson paths and expected values.
func (resp httpResponse) wantJSON(pairs ...string) httpResponse {
	resp.t.Helper()
	for pair := range slices.Chunk(pairs, 2) {
		if got := resp.get(pair[0]); got != pair[1] {
			resp.t.Errorf("%s: got %s %s, want %s", resp.what, pair[0], got, pair[1])
		}
	}
	return resp
}

// wantBody checks the status code and that the body contains part.
func (resp httpResponse) wantBody(status int, part string) httpResponse {
	resp.t.Helper()
	if !strings.Contains(resp.wantStatus(status).Body.String(), part) {
		resp.t.Errorf("%s: got %.400s, want %q in it", resp.what, resp.Body, part)
	}
	return resp
}

package load

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const bucketName = "bytes"

// testEnv fakes the external services that a test's clusters share: an S3 bucket and a webhook receiver.
type testEnv struct {
	t        *testing.T
	listener *memnet.Listener
	s3       *s3mem.Backend
	clusters int

	mu       sync.Mutex
	received []string // the bodies of webhooks
}

// withEnv runs a test in a synctest bubble with a new fake bucket and webhook receiver.
func withEnv(t *testing.T, test func(t *testing.T, w *testEnv)) {
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")

	synctest.Test(t, func(t *testing.T) {
		w := &testEnv{t: t, listener: memnet.Listen(1 << 20), s3: s3mem.New()}
		must(t, w.s3.CreateBucket(bucketName))

		routes := http.NewServeMux()
		routes.Handle("/", gofakes3.New(w.s3).Server())
		routes.HandleFunc("/hook", func(_ http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body) // a truncated body fails the test's comparison
			w.mu.Lock()
			defer w.mu.Unlock()
			w.received = append(w.received, string(body))
		})
		server := &http.Server{Handler: routes, ReadHeaderTimeout: time.Minute}
		go func() { _ = server.Serve(w.listener) }()
		t.Cleanup(func() { _ = server.Close() })

		test(t, w)
	})
}

func (w *testEnv) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	return w.listener.DialContext(ctx)
}

func bucketAt(prefix string) string {
	if prefix == "" {
		return ""
	}
	return "s3://" + bucketName + "/" + prefix + "?region=here&endpoint=http://bucket.example:9000"
}

// start starts a cluster with a unique id that stores objects under prefix. With an empty prefix, the cluster has no bucket.
func (w *testEnv) start(prefix string, keys fieldcrypt.AEAD) cluster {
	c := startWith(w.t, keys, bucketAt(prefix), w.dial)
	w.clusters++
	topology := *c.Topology()
	topology.Cluster.ID = fmt.Sprint("cluster", w.clusters)
	c.SetTopology(&topology)
	return c
}

// copyOf backs up original, and restores the backup into a new cluster.
func (w *testEnv) copyOf(original cluster, prefix string, keys fieldcrypt.AEAD) cluster {
	w.t.Helper()
	c := w.start(prefix, keys)
	b := original.backup(nil)
	b.ClusterID = original.Topology().Cluster.ID
	must(w.t, c.restore(b))
	return c
}

// objects returns the keys in the bucket that begin with a prefix.
func (w *testEnv) objects(prefix string) (keys []string) {
	list, err := w.s3.ListBucket(bucketName, &gofakes3.Prefix{HasPrefix: true, Prefix: prefix}, gofakes3.ListBucketPage{})
	must(w.t, err)
	for _, object := range list.Contents {
		keys = append(keys, object.Key)
	}
	return keys
}

func (w *testEnv) read(key string) []byte {
	object, err := w.s3.GetObject(bucketName, key, nil)
	must(w.t, err)
	data, err := io.ReadAll(object.Contents)
	must(w.t, err)
	return data
}

func (w *testEnv) write(key string, data []byte) {
	header := map[string]string{"Last-Modified": time.Now().UTC().Format(http.TimeFormat)}
	_, err := w.s3.PutObject(bucketName, key, header, strings.NewReader(string(data)), int64(len(data)), nil)
	must(w.t, err)
}

// expectWebhooks checks that one webhook call arrived per text, and that each text occurs in the body of a call.
func (w *testEnv) expectWebhooks(texts ...string) {
	w.t.Helper()
	time.Sleep(10 * time.Second)
	w.mu.Lock()
	defer w.mu.Unlock()

	isMissing := func(text string) bool { return !strings.Contains(strings.Join(w.received, "\n"), text) }
	if len(w.received) != len(texts) || slices.ContainsFunc(texts, isMissing) {
		w.t.Fatalf("got the webhook calls %q, want one each with %q", w.received, texts)
	}
	w.received = nil
}

func newRing(t *testing.T) *keyring.Ring {
	ring, err := keyring.New()
	must(t, err)
	return ring
}

// setLevel changes the feature level that the services see.
func (c cluster) setLevel(level int) {
	topology := *c.Topology()
	topology.Nodes = slices.Clone(topology.Nodes)
	topology.Nodes[0].Level = level
	c.SetTopology(&topology)
}

// field sends a request like rest, and returns the response field at the given gjson path.
func (c cluster) field(request, path string) string {
	c.t.Helper()
	_, body, _ := strings.Cut(c.rest(request, ok), "{")
	return gjson.Get("{"+body, path).String()
}

// rawRequest sends a request whose response need not be JSON.
func rawRequest(t *testing.T, handler http.Handler, method, target, body string, header ...string) *httptest.ResponseRecorder {
	req := httptest.NewRequestWithContext(t.Context(), method, target, strings.NewReader(body))
	for pair := range slices.Chunk(header, 2) {
		req.Header.Set(pair[0], pair[1])
	}

	resp := httptest.NewRecorder()
	handler.ServeHTTP(resp, req)
	return resp
}

// upload stores a file owned by ann in the space "docs", and returns its id.
func (c cluster) upload(content string) string {
	c.t.Helper()
	resp := rawRequest(c.t, c.Server.HTTP, "POST", "/api/v1/spaces/docs/files?name=a&owner=ann", content)

	var file struct {
		ID string `json:"file_id"`
	}
	if err := json.Unmarshal(resp.Body.Bytes(), &file); err != nil || file.ID == "" {
		c.t.Fatalf("upload: got status %d, %s", resp.Code, resp.Body)
	}
	return file.ID
}

func (c cluster) expectContent(id, want string) {
	c.t.Helper()
	if resp := rawRequest(c.t, c.Server.HTTP, "GET", "/api/v1/files/"+id+"/content", ""); resp.Body.String() != want {
		c.t.Fatalf("download: got status %d and %.100q, want %.100q", resp.Code, resp.Body, want)
	}
}

// deleteFile deletes a file, and advances shard time until its object is due for deletion.
func (c cluster) deleteFile(id string) {
	c.t.Helper()
	c.rest("DELETE files/"+id, ok)
	c.sweep()
}

// sweep runs the expiry sweeps that the shard leaders would run in the next two hours.
func (c cluster) sweep() {
	for range 2 {
		synctest.Wait()
		for _, shard := range c.Shards {
			shard.SweepUntil(max(servetest.Now(), shard.Machine.Applied().Time) + fsm.Time(time.Hour.Milliseconds()))
		}
	}

	time.Sleep(time.Second)
}

// healthIssues returns the kinds of the issues that the services report.
func (c cluster) healthIssues() (kinds []string) {
	for _, s := range c.Conn.Services() {
		if s.HealthIssues != nil {
			for _, issue := range s.HealthIssues() {
				kinds = append(kinds, issue.Kind)
			}
		}
	}
	return kinds
}

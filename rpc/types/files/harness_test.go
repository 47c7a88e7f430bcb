package files

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

const (
	publicURL  = "https://files.example"
	bucketName = "bytes"
	mib        = 1 << 20
	oneDay     = 24 * time.Hour
)

// node is a cluster in memory and in virtual time, with the space "s".
type node struct {
	*servetest.Cluster
	t           *testing.T
	bucket      *s3mem.Backend // nil if the bytes are in the cluster
	bucketFails atomic.Bool
	caller      *access.Principal
	service     *serve.Service

	mu        sync.Mutex
	listeners map[string]*memnet.Listener // by address
}

type setup struct {
	inBucket bool
	memory   int
}

func (s setup) run(t *testing.T, test func(n *node)) {
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")

	synctest.Test(t, func(t *testing.T) {
		n := &node{t: t, listeners: make(map[string]*memnet.Listener)}
		flags := blobs.Defaults()
		if s.inBucket {
			flags.Bucket, n.bucket = "s3://"+bucketName+"/prefix?region=here&endpoint=http://bucket.example:9000", s3mem.New()
			n.must(n.bucket.CreateBucket(bucketName))

			s3 := gofakes3.New(n.bucket).Server()
			n.serve("bucket.example:9000", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if n.bucketFails.Load() {
					w.WriteHeader(http.StatusForbidden)
					return
				}
				s3.ServeHTTP(w, r)
			}))
		}

		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Dial = n.dial
			env.Web.PublicURL = publicURL
			env.Options = []serve.Options{flags}
			env.Memory = s.memory
			var err error
			n.service, err = open(env)
			return n.service, err
		}

		n.Cluster = servetest.New(t, nil, queues.Type, typ)
		defer n.Close()

		n.space("")
		test(n)
		n.pass(time.Second)
		n.blobRows()
	})
}

func withNode(t *testing.T, test func(n *node)) { setup{}.run(t, test) }

func inBothStores(t *testing.T, test func(n *node)) {
	t.Run("cluster", func(t *testing.T) { withNode(t, test) })
	t.Run("bucket", func(t *testing.T) { setup{inBucket: true}.run(t, test) })
}

func (n *node) must(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

func (n *node) dial(ctx context.Context, _, address string) (net.Conn, error) {
	n.mu.Lock()
	l := n.listeners[address]
	n.mu.Unlock()

	if l == nil {
		return nil, errors.New("connection refused")
	}
	return l.DialContext(ctx)
}

// serve runs a server until the test ends.
func (n *node) serve(address string, h http.Handler) {
	n.mu.Lock()
	defer n.mu.Unlock()

	l := memnet.Listen(mib)
	server := &http.Server{Handler: h, ReadHeaderTimeout: time.Minute}
	n.listeners[address] = l
	go func() { _ = server.Serve(l) }()
	n.t.Cleanup(func() { _ = server.Close() })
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

// blobRows checks the invariants of the shards, and returns the number of rows of blobs and of objects in the bucket.
func (n *node) blobRows() (count int) {
	n.t.Helper()
	for _, shard := range n.Shards {
		view, _ := shard.View()
		n.must(Type.State.Check(view, servetest.Now()))
		it, err := fsm.NewView(view, pb.TypeID).Iter([]byte("A"), []byte("Z"))
		n.must(err)

		for it.Next() {
			count++
		}
		n.must(errors.Join(it.Close(), view.Close()))
	}
	return count + len(n.objects())
}

func (n *node) objects() []*gofakes3.Content {
	if n.bucket == nil {
		return nil
	}
	list, err := n.bucket.ListBucket(bucketName, nil, gofakes3.ListBucketPage{})
	n.must(err)
	return list.Contents
}

// jump sets the shards some days ahead of the test's clock, which is faster than to let them pass, and wakes their leaders.
func (n *node) jump(days fsm.Time) {
	time.Sleep(time.Second)
	for _, shard := range n.Shards {
		shard.SweepUntil(servetest.Now() + days*fsm.Time(oneDay.Milliseconds()))
		shard.Gap()
	}
	time.Sleep(time.Second)
}

// expectNoBytes checks that nothing is left of any blob once all times are up.
func (n *node) expectNoBytes() {
	n.t.Helper()
	for _, days := range []fsm.Time{2, 3, 11} {
		n.jump(days)
	}

	if got := n.blobRows(); got != 0 {
		n.t.Errorf("%d rows and objects of blobs are left, want none", got)
	}
}

// response is the response to an HTTP request.
type response struct {
	*httptest.ResponseRecorder
	n    *node
	what string
}

// send sends a request for a URL, or for a path below /api/v1. header has names and values in turn.
func (n *node) send(handler http.Handler, method, target string, body io.Reader, header ...string) response {
	if !strings.HasPrefix(target, "http") {
		target = "/api/v1" + target
	}

	q := httptest.NewRequestWithContext(access.With(n.t.Context(), n.caller), method, target, body)
	q.Host = "example.com"

	for i := 0; i < len(header); i += 2 {
		q.Header.Set(header[i], header[i+1])
	}

	w := httptest.NewRecorder()
	handler.ServeHTTP(w, q)
	return response{w, n, method + " " + target}
}

// do uses the listener of the API.
func (n *node) do(method, target string, body io.Reader, header ...string) response {
	return n.send(n.Server.HTTP, method, target, body, header...)
}

// visit uses the listener --public, where callers have no rights of their own.
func (n *node) visit(method, target string, body io.Reader, header ...string) response {
	return n.send(n.Server.Routes, method, target, body, header...)
}

func (n *node) call(method, path, format string, args ...any) response {
	return n.do(method, path, strings.NewReader(fmt.Sprintf(format, args...)))
}

// as runs f with a key that has one grant.
func (n *node) as(grant string, f func()) {
	n.caller = servetest.Principal(n.t, "caller", grant)
	defer func() { n.caller = nil }()
	f()
}

// is checks the status, and pairs of a header and its value.
func (a response) is(status int, header ...string) response {
	a.n.t.Helper()
	if a.Code != status {
		a.n.t.Fatalf("%s: got status %d, want %d: %.300s", a.what, a.Code, status, a.Body)
	}

	for i := 0; i < len(header); i += 2 {
		if got := a.Header().Get(header[i]); got != header[i+1] {
			a.n.t.Errorf("%s: got %s %q, want %q", a.what, header[i], got, header[i+1])
		}
	}
	return a
}

// field returns a value of the JSON of a successful response, by a path such as steps.0.state.
func (a response) field(path string) string {
	a.n.t.Helper()
	var value any
	a.n.must(json.Unmarshal(a.is(http.StatusOK).Body.Bytes(), &value))

	for name := range strings.SplitSeq(path, ".") {
		switch parent := value.(type) {
		case map[string]any:
			value = parent[name]
		case []any:
			if i, err := strconv.Atoi(name); err == nil && i < len(parent) {
				value = parent[i]
			} else {
				value = len(parent)
			}
		}
	}

	return fmt.Sprint(value)
}

// has checks pairs of a path and its value. A path that ends with a list and .count gives the length.
func (a response) has(pairs ...string) response {
	a.n.t.Helper()
	for i := 0; i < len(pairs); i += 2 {
		if got := a.field(pairs[i]); got != pairs[i+1] {
			a.n.t.Errorf("%s: got %s %q, want %q", a.what, pairs[i], got, pairs[i+1])
		}
	}
	return a
}

func (a response) equals(want []byte) {
	a.n.t.Helper()
	if got := a.Body.Bytes(); !bytes.Equal(got, want) {
		a.n.t.Errorf("%s: got %d bytes with the digest %s, want %d with %s", a.what, len(got), digest(got), len(want), digest(want))
	}
}

// space replaces the space "s". fields are members in JSON.
func (n *node) space(fields string) {
	n.t.Helper()
	n.call("PUT", "/spaces/s", "{%s}", fields).is(http.StatusOK)
}

func (n *node) put(query string, data []byte) (id string) {
	n.t.Helper()
	return n.do("POST", "/spaces/s/files?"+query, bytes.NewReader(data)).field("file_id")
}

func (n *node) file(id string) response    { return n.do("GET", "/files/"+id, nil) }
func (n *node) content(id string) response { return n.do("GET", "/files/"+id+"/content", nil) }
func (n *node) usage() response            { return n.do("GET", "/spaces/s/usage", nil) }

// expectFile checks the description and the content of a file.
func (n *node) expectFile(id string, data []byte) {
	n.t.Helper()
	n.file(id).has("state", "ready", "size", fmt.Sprint(len(data)), "sha256", digest(data))
	n.content(id).is(http.StatusOK).equals(data)
}

// upload is the URL of a tus upload.
type upload struct {
	n       *node
	url, id string
}

func (n *node) tryCreate(header ...string) response {
	return n.do("POST", "/spaces/s/uploads", nil, append(header, "Tus-Resumable", "1.0.0")...)
}

func (a response) upload() upload {
	a.n.t.Helper()
	a.is(http.StatusCreated)
	return upload{a.n, a.Header().Get("Location"), a.Header().Get(pb.HeaderFileID)}
}

func (n *node) create(size int, header ...string) upload {
	n.t.Helper()
	return n.tryCreate(append(header, "Upload-Length", fmt.Sprint(size))...).upload()
}

func (u upload) head() response { return u.n.visit("HEAD", u.url, nil, "Tus-Resumable", "1.0.0") }

func (u upload) expectOffset(want int) {
	u.n.t.Helper()
	u.head().is(http.StatusOK, "Upload-Offset", fmt.Sprint(want))
}

func (u upload) stream(offset int, body io.Reader, header ...string) response {
	header = append(header, "Tus-Resumable", "1.0.0", "Content-Type", "application/offset+octet-stream", "Upload-Offset", fmt.Sprint(offset))
	return u.n.visit("PATCH", u.url, body, header...)
}

func (u upload) patch(offset int, data []byte, header ...string) response {
	return u.stream(offset, bytes.NewReader(data), header...)
}

// begin starts a PATCH whose body the test writes.
func (u upload) begin(offset int) (*io.PipeWriter, <-chan response) {
	r, w := io.Pipe()
	responded := make(chan response, 1)
	go func() {
		responded <- u.stream(offset, r)
		_ = r.Close()
	}()
	return w, responded
}

func metadata(key, value string) []string {
	return []string{"Upload-Metadata", key + " " + base64.StdEncoding.EncodeToString([]byte(value))}
}

// random returns bytes of no known type, which differ by their number.
func random(size int) []byte {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, size))).Read(data)
	copy(data, "\x01\x02\x03\x04\x00")
	return data
}

func digest(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

const pngStart = "\x89PNG\r\n\x1a\n\x00\x00\x00\x0dIHDR"

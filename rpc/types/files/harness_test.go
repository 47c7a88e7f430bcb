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

// node is an in-memory cluster that runs in virtual time and has one space, "s".
type node struct {
	*servetest.Cluster
	t           *testing.T
	bucket      *s3mem.Backend    // nil if the bytes are in the cluster
	bucketFails atomic.Bool       // makes the bucket respond with 403
	caller      *access.Principal // principal of all requests; nil means no credential
	service     *serve.Service

	// bucketProxy, if set, handles the requests to the bucket. It can pass them on to s3.
	bucketProxy atomic.Pointer[func(w http.ResponseWriter, r *http.Request, s3 http.Handler)]

	mu        sync.Mutex
	listeners map[string]*memnet.Listener // by address
}

// setup configures the node of a test.
type setup struct {
	inBucket bool   // store content in a fake S3 bucket
	memory   int    // value of --memory in bytes; 0 means the default
	givenURL string // value of --public-url
}

// run runs test against a new node, and then checks the shards' invariants.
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
				if proxy := n.bucketProxy.Load(); proxy != nil {
					(*proxy)(w, r, s3)
					return
				}
				s3.ServeHTTP(w, r)
			}))
		}

		typ := Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			env.Dial = n.dial
			env.Web.PublicURL = publicURL
			if s.givenURL != "" {
				env.Web.PublicURL = s.givenURL
				env.Web.PublicURLGiven = true
			}
			env.Options = []serve.Options{flags}
			env.Memory = s.memory
			var err error
			n.service, err = open(env)
			return n.service, err
		}

		n.Cluster = servetest.New(t, nil, queues.Type, typ)
		defer n.Close()

		n.putSpace("")
		test(n)
		n.advance(time.Second)
		n.blobRows()
	})
}

func withNode(t *testing.T, test func(n *node)) { setup{}.run(t, test) }

// inBothStores runs test twice: with content stored in the cluster, and in a bucket.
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

// advance advances virtual time, sweeps the shards, and waits until the node is idle.
func (n *node) advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
	for _, shard := range n.Shards {
		shard.SweepUntil(servetest.Now())
	}
	synctest.Wait()
}

// blobRows checks the shards' invariants, and returns the number of blob rows plus the number of objects in the bucket.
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

// jumpDays sets shard time the given number of days ahead of the test's clock, and wakes the leaders. This is faster than advancing the
// clock.
func (n *node) jumpDays(days fsm.Time) {
	time.Sleep(time.Second)
	for _, shard := range n.Shards {
		shard.SweepUntil(servetest.Now() + days*fsm.Time(oneDay.Milliseconds()))
		shard.ReportWatchGap()
	}
	time.Sleep(time.Second)
}

// expectNoBlobs skips past all expiry and retention periods, and checks that no blob rows or objects remain.
func (n *node) expectNoBlobs() {
	n.t.Helper()
	// The three jumps expire unfinished uploads, then their dropped blobs, and then the objects in the trash.
	for _, days := range []fsm.Time{2, 3, 11} {
		n.jumpDays(days)
	}

	if got := n.blobRows(); got != 0 {
		n.t.Errorf("%d blob rows and bucket objects are left, want none", got)
	}
}

// response is the response to an HTTP request.
type response struct {
	*httptest.ResponseRecorder
	n    *node
	what string // method and URL, for failure messages
}

// send sends a request for a URL, or for a path below /api/v1. header holds alternating names and values.
func (n *node) send(handler http.Handler, method, target string, body io.Reader, header ...string) response {
	if !strings.HasPrefix(target, "http") {
		target = "/api/v1" + target
	}

	req := httptest.NewRequestWithContext(access.With(n.t.Context(), n.caller), method, target, body)
	req.Host = "example.com"

	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	w := httptest.NewRecorder()
	handler.ServeHTTP(w, req)
	return response{w, n, method + " " + target}
}

// do sends a request to the API listener.
func (n *node) do(method, target string, body io.Reader, header ...string) response {
	return n.send(n.Server.HTTP, method, target, body, header...)
}

// doPublic sends a request to the --public listener, where a client has no rights without a ticket or a signed URL.
func (n *node) doPublic(method, target string, body io.Reader, header ...string) response {
	return n.send(n.Server.Routes, method, target, body, header...)
}

// doJSON sends a request with a formatted JSON body to the API listener.
func (n *node) doJSON(method, path, format string, args ...any) response {
	return n.do(method, path, strings.NewReader(fmt.Sprintf(format, args...)))
}

// withGrant runs f as a client whose API key has only the given grant.
func (n *node) withGrant(grant string, f func()) {
	n.caller = servetest.Principal(n.t, "caller", grant)
	defer func() { n.caller = nil }()
	f()
}

// wantStatus checks the status code and the given headers, which are alternating names and values.
func (resp response) wantStatus(status int, header ...string) response {
	resp.n.t.Helper()
	if resp.Code != status {
		resp.n.t.Fatalf("%s: got status %d, want %d: %.300s", resp.what, resp.Code, status, resp.Body)
	}

	for i := 0; i < len(header); i += 2 {
		if got := resp.Header().Get(header[i]); got != header[i+1] {
			resp.n.t.Errorf("%s: got %s %q, want %q", resp.what, header[i], got, header[i+1])
		}
	}
	return resp
}

// field returns the value at a path, such as steps.0.state, in the JSON body of a successful response.
func (resp response) field(path string) string {
	resp.n.t.Helper()
	var value any
	resp.n.must(json.Unmarshal(resp.wantStatus(http.StatusOK).Body.Bytes(), &value))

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

// wantFields checks the JSON body against alternating paths and values. The suffix .count after a list yields the list's length.
func (resp response) wantFields(pairs ...string) response {
	resp.n.t.Helper()
	for i := 0; i < len(pairs); i += 2 {
		if got := resp.field(pairs[i]); got != pairs[i+1] {
			resp.n.t.Errorf("%s: got %s %q, want %q", resp.what, pairs[i], got, pairs[i+1])
		}
	}
	return resp
}

func (resp response) wantBody(want []byte) {
	resp.n.t.Helper()
	if got := resp.Body.Bytes(); !bytes.Equal(got, want) {
		resp.n.t.Errorf("%s: got %d bytes with the digest %s, want %d with %s", resp.what, len(got), digest(got), len(want), digest(want))
	}
}

// putSpace changes the settings of the space "s". fields is a JSON object without its braces.
func (n *node) putSpace(fields string) {
	n.t.Helper()
	n.doJSON("PUT", "/spaces/s", "{%s}", fields).wantStatus(http.StatusOK)
}

// put uploads a file in a single request.
func (n *node) put(query string, data []byte) (id string) {
	n.t.Helper()
	return n.do("POST", "/spaces/s/files?"+query, bytes.NewReader(data)).field("file_id")
}

func (n *node) file(id string) response    { return n.do("GET", "/files/"+id, nil) }
func (n *node) content(id string) response { return n.do("GET", "/files/"+id+"/content", nil) }
func (n *node) usage() response            { return n.do("GET", "/spaces/s/usage", nil) }

// expectFile checks that a file is ready, and that its size, digest and content match data.
func (n *node) expectFile(id string, data []byte) {
	n.t.Helper()
	n.file(id).wantFields("state", "ready", "size", fmt.Sprint(len(data)), "sha256", digest(data))
	n.content(id).wantStatus(http.StatusOK).wantBody(data)
}

// upload is a test's handle on a tus upload.
type upload struct {
	n       *node
	url, id string
}

func (n *node) tryCreate(header ...string) response {
	return n.do("POST", "/spaces/s/uploads", nil, append(header, "Tus-Resumable", "1.0.0")...)
}

func (resp response) upload() upload {
	resp.n.t.Helper()
	resp.wantStatus(http.StatusCreated)
	return upload{resp.n, resp.Header().Get("Location"), resp.Header().Get(pb.HeaderFileID)}
}

func (n *node) create(size int, header ...string) upload {
	n.t.Helper()
	return n.tryCreate(append(header, "Upload-Length", fmt.Sprint(size))...).upload()
}

func (u upload) head() response { return u.n.doPublic("HEAD", u.url, nil, "Tus-Resumable", "1.0.0") }

func (u upload) expectOffset(want int) {
	u.n.t.Helper()
	u.head().wantStatus(http.StatusOK, "Upload-Offset", fmt.Sprint(want))
}

func (u upload) stream(offset int, body io.Reader, header ...string) response {
	header = append(header, "Tus-Resumable", "1.0.0", "Content-Type", "application/offset+octet-stream", "Upload-Offset", fmt.Sprint(offset))
	return u.n.doPublic("PATCH", u.url, body, header...)
}

func (u upload) patch(offset int, data []byte, header ...string) response {
	return u.stream(offset, bytes.NewReader(data), header...)
}

// startPatch starts a PATCH request in the background. It returns a writer for the body, and a channel for the response.
func (u upload) startPatch(offset int) (*io.PipeWriter, <-chan response) {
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

// random returns size pseudorandom bytes that match no known content type. The same size always yields the same bytes.
func random(size int) []byte {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, size))).Read(data)
	copy(data, "\x01\x02\x03\x04\x00")
	return data
}

func digest(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

const pngHeader = "\x89PNG\r\n\x1a\n\x00\x00\x00\x0dIHDR"

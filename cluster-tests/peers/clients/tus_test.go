package clients

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	sdk "github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// startProgram runs a program, with its children, until stop is called or the test ends.
func startProgram(t *testing.T, program string, args ...string) (stop func()) {
	testenv.RequireBinary(t, program)
	cmd := exec.Command(program, args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	p := testproc.MustStart(t, cmd)

	stop = sync.OnceFunc(func() {
		_ = syscall.Kill(-p.PID(), syscall.SIGKILL) // the process may have exited
		<-p.Exited()
	})
	t.Cleanup(stop)
	return stop
}

// startBucket starts SeaweedFS, an S3 server that verifies request signatures. It returns the command-line flags that make a node
// use its bucket.
func startBucket(t *testing.T) []string {
	t.Setenv("AWS_ACCESS_KEY_ID", "holdfast")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "a secret for tests")

	args := []string{"server", "-s3", "-dir", t.TempDir(), "-ip", "127.0.0.1", "-master.volumeSizeLimitMB=1024", "-volume.max=100", "-s3.port.iceberg=0"}
	ports := make(map[string]string)
	addrs := freeAddrs(t, 8)
	for i, part := range []string{"master", "volume", "filer", "s3"} {
		ports[part] = fmt.Sprint(portOf(addrs[2*i]))
		args = append(args, "-"+part+".port="+ports[part], fmt.Sprint("-", part, ".port.grpc=", portOf(addrs[2*i+1])))
	}

	startProgram(t, "weed", args...)
	eventually(t, "start SeaweedFS", func() error {
		// A folder below /buckets is a bucket. Writing a file there creates the bucket, and succeeds only once a storage
		// volume is ready.
		req, err := http.NewRequest(http.MethodPut, "http://127.0.0.1:"+ports["filer"]+"/buckets/bytes/first", bytes.NewReader(randomBytes(1<<20)))
		must(t, err)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}

		if must(t, resp.Body.Close()); resp.StatusCode != http.StatusCreated {
			return fmt.Errorf("got status %d", resp.StatusCode)
		}

		s3, err := net.Dial("tcp", "127.0.0.1:"+ports["s3"])
		if err != nil {
			return err
		}
		return s3.Close()
	})

	return []string{"--bucket", "s3://bytes/test?endpoint=http://127.0.0.1:" + ports["s3"]}
}

func randomBytes(size int) []byte {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

// filesOf connects to the nodes and returns the files API. It also creates space, unless that is nil.
func filesOf(t *testing.T, space *files.SpaceConfig, nodes ...*node) *files.Service {
	var addrs []string
	for _, n := range nodes {
		addrs = append(addrs, n.GRPC)
	}

	c, err := sdk.Dial(t.Context(), sdk.Config{Addrs: addrs, Timeout: time.Minute})
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })

	if space != nil {
		_, err = c.Files().ConfigureSpace(t.Context(), "s", *space, nil)
		must(t, err)
	}
	return c.Files()
}

func download(t *testing.T, api *files.Service, id string, opts *files.OpenOptions) []byte {
	t.Helper()
	content, err := api.Open(t.Context(), id, opts)
	must(t, err)
	defer content.Close()

	data, err := io.ReadAll(content)
	must(t, err)
	return data
}

// killingProxy is a reverse proxy that forwards to nodes[0] until killAfterBytes of request bodies have passed. It then kills that
// node and switches to the others.
type killingProxy struct {
	nodes          []*node
	killAfterBytes int64
	bytesForwarded atomic.Int64
	fileID         atomic.Value // string; from the latest response that names a file
	resumedAt      atomic.Int64 // the offset at which the latest successful PATCH began
	kill           func()
}

func startKillingProxy(t *testing.T, api *files.Service, nodes []*node, after int) (_ *killingProxy, url string) {
	k := &killingProxy{nodes: nodes, killAfterBytes: int64(after)}
	k.kill = sync.OnceFunc(func() {
		// Socket buffers can hold tens of MiB, so the node may not have stored any of the forwarded bytes yet. The client would then
		// have nothing to resume.
		if err := k.waitForFirstPart(t.Context(), api); err != nil {
			t.Errorf("wait for the first part of the upload: %v", err)
		}
		nodes[0].Kill()
	})

	proxy := &httputil.ReverseProxy{Rewrite: k.rewrite, ModifyResponse: k.observe, ErrorLog: log.New(io.Discard, "", 0)}
	server := httptest.NewServer(proxy)
	t.Cleanup(server.Close)
	return k, server.URL
}

func (k *killingProxy) observe(resp *http.Response) error {
	if id := resp.Header.Get("Holdfast-File-Id"); id != "" {
		k.fileID.Store(id)
	}

	if resp.Request.Method == http.MethodPatch && resp.StatusCode == http.StatusNoContent {
		offset, _ := strconv.ParseInt(resp.Request.Header.Get("Upload-Offset"), 10, 64) // the node has validated it
		k.resumedAt.Store(offset)
	}
	return nil
}

// waitForFirstPart returns once the upload in progress has an offset above zero.
func (k *killingProxy) waitForFirstPart(ctx context.Context, api *files.Service) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	id, _ := k.fileID.Load().(string)
	for {
		f, err := api.Get(ctx, id)
		if err != nil || f.Offset > 0 {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func (k *killingProxy) rewrite(r *httputil.ProxyRequest) {
	r.Out.URL.Scheme = "http"
	r.Out.URL.Host = k.nodes[0].HTTP
	if k.bytesForwarded.Load() >= k.killAfterBytes {
		r.Out.URL.Host = k.nodes[1+rand.IntN(2)].HTTP
	}
	if r.Out.Body != nil {
		r.Out.Body = io.NopCloser(io.TeeReader(r.Out.Body, k))
	}
}

func (k *killingProxy) Write(p []byte) (int, error) {
	if k.bytesForwarded.Add(int64(len(p))) >= k.killAfterBytes {
		k.kill()
	}
	return len(p), nil
}

// npmInstall copies source to a temporary directory, installs its npm dependencies there, and returns the directory.
func npmInstall(t *testing.T, source string) (dir string) {
	testenv.RequireBinary(t, "npm")
	dir = t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS(source)))
	run(t, dir, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")
	return dir
}

// uploadInChromium uploads a file with Uppy from a cross-origin page, and returns what the page reports.
func uploadInChromium(t *testing.T, dir, base, ticket string) string {
	reports := make(chan string, 1)
	mux := http.NewServeMux()
	mux.Handle("/", http.FileServer(http.Dir(dir)))

	mux.HandleFunc("POST /report", func(_ http.ResponseWriter, r *http.Request) {
		text, _ := io.ReadAll(r.Body)
		reports <- string(text)
	})

	page := httptest.NewServer(mux)
	defer page.Close()

	stop := startProgram(t, "chromium-headless-shell", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--remote-debugging-port=0",
		"--user-data-dir="+t.TempDir(), page.URL+"/uppy.html?base="+base+"&ticket="+ticket)
	defer stop()

	select {
	case report := <-reports:
		return report
	case <-time.After(3 * time.Minute):
		return "no report"
	}
}

func TestTusClientsResumeAfterNodeKill(t *testing.T) {
	const size = 40 << 20
	data := randomBytes(size)
	digest := fmt.Sprintf("%x", sha256.Sum256(data))
	script := npmInstall(t, "testdata/tus")
	example := npmInstall(t, "../../../examples/files")
	run(t, example, "npm", "run", "build")

	path := filepath.Join(example, "data.bin")
	must(t, os.WriteFile(path, data, 0o600))
	must(t, os.Link(filepath.Join(script, "uppy.html"), filepath.Join(example, "uppy.html")))

	tusJS := func(base, digest string, parts int) string {
		out, _ := exec.Command("node", filepath.Join(script, "client.cjs"), base+"/api/v1/spaces/s/uploads", path, digest, fmt.Sprint(parts)).CombinedOutput()
		return strings.TrimSpace(string(out))
	}

	clients := map[string]func(t *testing.T, api *files.Service, base string) (id string){
		"tus-js-client": func(t *testing.T, api *files.Service, base string) string {
			id := tusJS(base, digest, 1)
			if got := tusJS(base, strings.Repeat("0", 64), 1); !strings.Contains(got, "SHA-256 differs") {
				t.Errorf("with a wrong digest: got %q, want an error", got)
			}
			if !bytes.Equal(download(t, api, tusJS(base, "", 4), nil), data) {
				t.Error("file uploaded in four parallel parts differs from the original")
			}
			return id
		},
		"Uppy": func(t *testing.T, api *files.Service, base string) string {
			ticket, err := api.Space("s").CreateTicket(t.Context(), "ann", nil)
			must(t, err)
			return uploadInChromium(t, example, base, ticket.Token)
		},
	}

	inBothStores(t, func(t *testing.T, flags []string) {
		for name, upload := range clients {
			t.Run(name, func(t *testing.T) {
				nodes := startCluster(t, flags...)
				api := filesOf(t, &files.SpaceConfig{}, nodes...)
				k, base := startKillingProxy(t, api, nodes, size*3/4)
				id := upload(t, api, base)
				f, err := api.Get(t.Context(), id)
				if err != nil || f.SHA256 != digest || !bytes.Equal(download(t, api, id, nil), data) {
					t.Fatalf("the client reports %q; got %+v and %v, want the digest %s and the same bytes", id, f, err, digest)
				}

				// Uppy sends all remaining bytes in one PATCH, so only a resumed upload ends with one that begins above zero.
				if sent, offset := k.bytesForwarded.Load(), k.resumedAt.Load(); name == "Uppy" && (sent <= size || offset == 0) {
					t.Errorf("%d bytes were sent, the last from offset %d; want more than %d, and an offset above 0", sent, offset, size)
				}
			})
		}
	})
}

func TestTusJSPausesAndResumesWithoutConflict(t *testing.T) {
	data := randomBytes(32 << 20)
	script := npmInstall(t, "testdata/tus")
	path := filepath.Join(script, "data.bin")
	must(t, os.WriteFile(path, data, 0o600))

	n := startSingleNode(t)
	api := filesOf(t, &files.SpaceConfig{}, n)
	for _, options := range []string{
		`{}`,
		`{"parallelUploads": 2, "headers": {"Idempotency-Key": "parallel"}}`,
		`{"uploadLengthDeferred": true, "chunkSize": 40000000}`,
	} {
		out, err := exec.Command("node", filepath.Join(script, "pause.cjs"), "http://"+n.HTTP+"/api/v1/spaces/s/uploads", path, options).CombinedOutput()
		if err != nil {
			t.Fatalf("with the options %s: %v: %s", options, err, out)
		}
		if !bytes.Equal(download(t, api, strings.TrimSpace(string(out)), nil), data) {
			t.Errorf("with the options %s: the file differs from the original", options)
		}
	}
}

// inBothStores runs test twice: with file contents stored in the cluster, and in an S3 bucket.
func inBothStores(t *testing.T, test func(t *testing.T, flags []string)) {
	t.Run("cluster", func(t *testing.T) { test(t, nil) })
	t.Run("bucket", func(t *testing.T) { test(t, startBucket(t)) })
}

// startSingleNode starts a cluster of one node.
func startSingleNode(t *testing.T, flags ...string) *node {
	return startNode(t, build(t), "n1", append([]string{"--bootstrap", "--replicas", "1"}, flags...)...)
}

func TestRestoreRecoversFileDeletedAfterBackup(t *testing.T) {
	inBothStores(t, func(t *testing.T, flags []string) {
		old := startSingleNode(t, flags...)
		data := randomBytes(9 << 20)
		dir := t.TempDir()
		api := filesOf(t, &files.SpaceConfig{}, old)
		f, err := api.Space("s").Upload(t.Context(), bytes.NewReader(data), int64(len(data)), nil)
		must(t, err)
		run(t, dir, build(t), "backup", "create", "backups", "--addr", old.GRPC)
		must(t, api.Delete(t.Context(), f.ID))

		restored := startSingleNode(t, append(flags, "--shards", "3")...)
		run(t, dir, build(t), "backup", "restore", "backups", "--addr", restored.GRPC)
		if !bytes.Equal(download(t, filesOf(t, nil, restored), f.ID, nil), data) {
			t.Error("restored file differs from the original")
		}
	})
}

// syntheticFile is an io.ReaderAt of unlimited size. It repeats block, and alters each repetition so that a misplaced block
// changes the digest.
type syntheticFile struct{ block []byte }

func (g syntheticFile) ReadAt(p []byte, offset int64) (int, error) {
	size := int64(len(g.block))
	for i := range p {
		at := offset + int64(i)
		p[i] = g.block[at%size] ^ byte(at/size) ^ byte(at/size>>8)
	}
	return len(p), nil
}

// The environment variable LARGE_FILE overrides the file size, in bytes.
func TestLargeFileTransferUsesBoundedMemory(t *testing.T) {
	size, err := strconv.ParseInt(cmp.Or(os.Getenv("LARGE_FILE"), "600000000"), 10, 64)
	must(t, err)
	t.Setenv("GOGC", "") // the Makefile sets GOGC for the compiler, and the node must not inherit it

	n := startSingleNode(t, startBucket(t)...)
	api := filesOf(t, &files.SpaceConfig{}, n)
	content := syntheticFile{randomBytes(1<<20 + 7)}
	sent := sha256.New()
	received := sha256.New()
	_, err = io.Copy(sent, io.NewSectionReader(content, 0, size))
	must(t, err)

	f, err := api.Space("s").Upload(t.Context(), content, size, &files.UploadOptions{SHA256: fmt.Sprintf("%x", sent.Sum(nil))})
	must(t, err)
	reader, err := api.Open(t.Context(), f.ID, nil)
	must(t, err)
	defer reader.Close()

	_, err = io.Copy(received, reader)
	if err != nil || f.State != files.Ready || !bytes.Equal(received.Sum(nil), sent.Sum(nil)) {
		t.Errorf("got %+v, %v and the digest %x, want %x", f, err, received.Sum(nil), sent.Sum(nil))
	}

	// Read the node's peak memory from /proc, because getrusage would also count the memory that this process had when it
	// started the node.
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID()))
	must(t, err)
	_, highWater, _ := strings.Cut(string(status), "VmHWM:")
	peak, err := strconv.Atoi(strings.Fields(highWater)[0])
	must(t, err)

	const maxKiB = 400 << 10 // KiB
	if t.Logf("%d bytes; the node used at most %d MiB", size, peak>>10); peak > maxKiB {
		t.Errorf("the node used %d MiB, want at most %d", peak>>10, maxKiB>>10)
	}
}

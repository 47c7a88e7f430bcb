package console

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	proxyPath = "/ops/holdfast/"
	// timeout bounds every wait.
	timeout = testproc.Timeout
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// eventually retries try with backoff until it returns nil, and fails the test after timeout.
func eventually(t *testing.T, what string, try func() error) {
	t.Helper()
	begin := time.Now()
	for err := try(); err != nil; err = try() {
		if time.Since(begin) > timeout {
			t.Fatalf("%s: %v", what, err)
		}
		time.Sleep(10*time.Millisecond + time.Since(begin)/20)
	}
}

// expect returns an error unless ok is true.
func expect(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// isTransient reports whether an HTTP status can be caused by a busy machine, so that the request should be retried.
func isTransient(status int) bool {
	return status == http.StatusTooManyRequests || status > http.StatusNotImplemented
}

func run(t *testing.T, dir, program string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s %v: %v\n%s", program, args, err, out)
	}
}

// cluster has three nodes that require authentication. Tests call n1, put a proxy in front of n2, and stop or kill n3.
type cluster struct {
	n1, n2, n3 *testproc.Node
	key        string // the admin's API key
}

func startCluster(t *testing.T) *cluster {
	dir := t.TempDir()
	keyFile := filepath.Join(dir, "admin.key")
	joinSecretFile := filepath.Join(dir, "join.secret")
	program, err := testproc.Build(t.Context(), dir, "-ldflags=-s")
	check(t, err)

	secret := make([]byte, 32)
	_, _ = rand.Read(secret) // never fails
	c := &cluster{key: fmt.Sprintf("hfk_%x", secret)}
	check(t, os.WriteFile(keyFile, []byte(c.key), 0o600))
	check(t, os.WriteFile(joinSecretFile, fmt.Appendf(nil, "%x", secret), 0o600))

	start := func(name string, flags ...string) *testproc.Node {
		return testproc.StartNode(t, program, name, append(flags, "--auth", "--join-secret-file", joinSecretFile)...)
	}
	c.n1 = start("n1", "--zone", "eu-a", "--bootstrap", "--admin-key-file", keyFile)
	c.n2 = start("n2", "--zone", "eu-b", "--join", c.n1.Gossip, "--console-path", proxyPath)
	c.n3 = start("n3", "--zone", "eu-c", "--join", c.n1.Gossip)
	c.awaitHealth(t)
	return c
}

// awaitHealth waits until the cluster is healthy with all three nodes, so that it can tolerate the loss of one.
func (c *cluster) awaitHealth(t *testing.T) {
	eventually(t, "wait for a healthy cluster", func() error {
		var status struct {
			Healthy bool
			Nodes   []any
		}
		r, err := c.send("GET", "/api/v1/cluster", "")
		return errors.Join(err, expect(json.Unmarshal(r.body, &status) == nil && status.Healthy && len(status.Nodes) == 3, "got %s", r.body))
	})
}

func (c *cluster) console() string { return "http://" + c.n1.HTTP + "/console/" }

type reply struct {
	status int
	header http.Header
	body   []byte
}

// send sends one request to n1 as the admin, without following redirects. header contains alternating names and values.
func (c *cluster) send(method, path, body string, header ...string) (reply, error) {
	req, err := http.NewRequest(method, "http://"+c.n1.HTTP+path, strings.NewReader(body))
	if err != nil {
		return reply{}, err
	}

	req.Header.Set("Authorization", "Bearer "+c.key)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	client := http.Client{Timeout: timeout, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	resp, err := client.Do(req)
	if err != nil {
		return reply{}, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	return reply{resp.StatusCode, resp.Header, text}, err
}

// try makes a REST call such as "GET queues/mail", and retries transient failures with the same idempotency key. retried reports
// whether it took more than one attempt.
func (c *cluster) try(t *testing.T, route, body string) (r reply, retried bool) {
	t.Helper()
	method, path, _ := strings.Cut(route, " ")

	// Calls that return the secret of an API key reject the header, and so does a leader transfer.
	headers := []string{"Idempotency-Key", rand.Text()}
	if method == http.MethodPost && (strings.HasPrefix(path, "keys") || strings.HasSuffix(path, "/transfer")) {
		headers = nil
	}

	attempts := 0
	eventually(t, route, func() (err error) {
		attempts++
		r, err = c.send(method, "/api/v1/"+path, body, headers...)
		return errors.Join(err, expect(!isTransient(r.status), "status %d: %s", r.status, r.body))
	})
	return r, attempts > 1
}

// call makes a REST call that must succeed. Each %s in the body is replaced by the JSON encoding of an argument.
func (c *cluster) call(t *testing.T, route, body string, values ...any) []byte {
	t.Helper()
	r, retried := c.try(t, route, withJSON(body, values))

	// If a response was lost, the first attempt may already have created or deleted the target.
	if alreadyApplied := retried && (r.status == http.StatusConflict || r.status == http.StatusNotFound); r.status >= 300 && !alreadyApplied {
		t.Fatalf("%s: status %d: %s", route, r.status, r.body)
	}
	return r.body
}

// withJSON is fmt.Sprintf with each value JSON-encoded first.
func withJSON(format string, values []any) string {
	texts := make([]any, len(values))
	for i, v := range values {
		texts[i], _ = json.Marshal(v) // tests pass plain values
	}
	return fmt.Sprintf(format, texts...)
}

func decode[T any](t *testing.T, text []byte) (v T) {
	t.Helper()
	check(t, json.Unmarshal(text, &v))
	return v
}

// newKey creates an API key and returns its secret.
func (c *cluster) newKey(t *testing.T, name, owner string, grants ...string) string {
	t.Helper()
	type key struct{ Secret string }

	k := decode[key](t, c.call(t, "POST keys", `{"name": %s, "owner": %s, "grants": %s}`, name, owner, grants))
	if k.Secret == "" { // the first response was lost
		k = decode[key](t, c.call(t, "POST keys/"+name+"/rotate", `{}`))
	}

	c.awaitKey(t, k.Secret)
	return k.Secret
}

// awaitKey waits until all nodes accept a key.
func (c *cluster) awaitKey(t *testing.T, key string) {
	for _, n := range []*testproc.Node{c.n1, c.n2, c.n3} {
		eventually(t, "use a new key", func() error {
			r, err := (&cluster{n1: n, key: key}).send("GET", "/api/v1/whoami", "")
			return errors.Join(err, expect(r.status == http.StatusOK, "status %d: %s", r.status, r.body))
		})
	}
}

type queue struct {
	Paused bool
	Depth  struct{ Ready, Dead int }
}

func (c *cluster) queue(t *testing.T, name string) queue {
	t.Helper()
	return decode[queue](t, c.call(t, "GET queues/"+name, ""))
}

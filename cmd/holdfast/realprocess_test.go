package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// runAsHoldfastEnv is an environment variable that makes the test binary run as holdfast.
const runAsHoldfastEnv = "TEST_AS_HOLDFAST"

// server is a node in its own process.
type server struct {
	*testproc.Process
	http, grpc string
	stderr     *bytes.Buffer // safe to read only after the process has exited
}

// startServer runs holdfast start with at most maxOpenFiles open files, and waits until the node is ready.
func startServer(t *testing.T, maxOpenFiles int, args ...string) *server {
	t.Helper()
	args = append([]string{"start", "--bootstrap", "--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--heartbeat", "250ms", "--shards", "1"}, args...)
	stderr := new(bytes.Buffer)
	cmd := exec.Command("sh", append([]string{"-c", fmt.Sprintf(`ulimit -n %d; exec "$0" "$@"`, maxOpenFiles), os.Args[0]}, args...)...)
	cmd.Env = append(os.Environ(), runAsHoldfastEnv+"=1")
	cmd.Stderr = io.MultiWriter(stderr, t.Output())

	p := testproc.MustStart(t, cmd)
	return &server{Process: p, http: p.Addr(t, "http"), grpc: p.Addr(t, "grpc"), stderr: stderr}
}

// stop sends SIGTERM, waits for a clean exit, and returns the node's standard error.
func (s *server) stop(t *testing.T) string {
	t.Helper()
	noError(t, s.Stop(30*time.Second))
	return s.stderr.String()
}

func TestIdleConnectionsDoNotBlockRequests(t *testing.T) {
	s := startServer(t, 256, "--data", t.TempDir())
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 20 * time.Second}
	for name, test := range map[string]struct{ addr, payload string }{
		"HTTP":             {s.http, ""},
		"HTTP, kept alive": {s.http, "GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n"},
		"gRPC":             {s.grpc, ""},
		"gRPC, greeted":    {s.grpc, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"},
	} {
		var idle []net.Conn
		for range 400 {
			c, err := net.Dial("tcp", test.addr)
			if err != nil {
				t.Fatal(err)
			}
			_, _ = io.WriteString(c, test.payload) // the server may have closed the connection already
			idle = append(idle, c)
		}

		for _, path := range []string{"/healthz", "/api/v1/cluster"} {
			r, err := client.Get("http://" + s.http + path)
			if err != nil {
				t.Errorf("%s: %v", name, err)
				continue
			}

			_ = r.Body.Close()
			if r.StatusCode != http.StatusOK {
				t.Errorf("%s: %s returns %d", name, path, r.StatusCode)
			}
		}

		if _, errs, code := shell.RunAt(t.Context(), s.grpc, "cluster", "nodes"); code != cli.ExitOK {
			t.Errorf("%s: over gRPC: %s", name, errs)
		}

		for _, c := range idle {
			_ = c.Close()
		}
	}

	s.stop(t)
}

// checkJSONObject returns an error if a line is not a JSON object with unique keys.
func checkJSONObject(line string) error {
	d := json.NewDecoder(strings.NewReader(line))
	if err := checkUniqueKeys(d); err != nil {
		return err
	}
	if !strings.HasPrefix(line, "{") || d.More() {
		return errors.New("not one object")
	}
	return nil
}

// checkUniqueKeys reads a JSON value and returns an error if an object in it has duplicate keys.
func checkUniqueKeys(d *json.Decoder) error {
	token, err := d.Token()
	if err != nil {
		return err
	}

	seen := make(map[json.Token]bool)
	switch token {
	case json.Delim('{'), json.Delim('['):
		for d.More() {
			if token == json.Delim('{') {
				key, err := d.Token()
				if err != nil {
					return err
				}
				if seen[key] {
					return fmt.Errorf("duplicate key %v", key)
				}
				seen[key] = true
			}

			if err := checkUniqueKeys(d); err != nil {
				return err
			}
		}
		_, err = d.Token()
	}

	return err
}

func TestJSONLogLinesAreObjects(t *testing.T) {
	dir := t.TempDir()
	s := startServer(t, 1024, "--data", dir, "--log-format", "json", "--log-level", "debug")
	for _, addr := range []string{s.http, s.grpc} { // a malformed request makes the gRPC library write a log line
		c, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		_, _ = io.WriteString(c, "GET /?a;b HTTP/1.0\r\n\r\n"+strings.Repeat("x", 64))
		_, _ = io.ReadAll(c)
		_ = c.Close()
	}

	var failedOutput []byte
	for _, test := range []struct {
		flag, value string
		code        int
	}{{"--grpc", s.grpc, cli.ExitRejected}, {"--shards", "0", cli.ExitUsage}} {
		second := exec.Command(os.Args[0], "start", "--data", dir, "--http", "127.0.0.1:0", "--log-format", "json", test.flag, test.value)
		second.Env = append(os.Environ(), runAsHoldfastEnv+"=1")
		out, err := second.CombinedOutput()
		if second.ProcessState.ExitCode() != test.code || !bytes.Contains(out, []byte(test.flag)) {
			t.Errorf("%s %s: %v\n%s", test.flag, test.value, err, out)
		}
		failedOutput = append(failedOutput, out...)
	}

	log := s.stop(t)
	if !regexp.MustCompile(`"msg":"grpc"`).MatchString(log) {
		t.Errorf("gRPC's own log is missing:\n%s", log)
	}

	for line := range strings.Lines(log + string(failedOutput)) {
		if err := checkJSONObject(line); err != nil {
			t.Errorf("%v: %s", err, line)
		}
	}
}

func TestRestartWithAnotherNumberOfShardsWarns(t *testing.T) {
	dir := t.TempDir()
	startServer(t, 1024, "--data", dir).stop(t)
	if log := startServer(t, 1024, "--data", dir, "--shards", "4").stop(t); !strings.Contains(log, "--shards has no effect") {
		t.Errorf("no warning about --shards in the log:\n%s", log)
	}
}

func TestNodeSurvivesSIGHUP(t *testing.T) {
	s := startServer(t, 1024, "--data", t.TempDir())
	noError(t, s.Signal(syscall.SIGHUP))
	runJSON(t, s.grpc, "counter add visits")
	if log := s.stop(t); !strings.Contains(log, "SIGHUP has no effect") {
		t.Errorf("the log does not mention the signal:\n%s", log)
	}
}

func TestNodeStopsWhenItsDataDirectoryIsMovedAway(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	s := startServer(t, 1024, "--data", dir)
	noError(t, os.Rename(dir, dir+".moved"))

	select {
	case <-s.Exited():
		log := s.stderr.String()
		if err := s.Wait(); err == nil || (!strings.Contains(log, "no such file") && !strings.Contains(log, "was deleted or moved")) {
			t.Errorf("the process exited with %v\n%s", err, log)
		}
	case <-time.After(time.Minute):
		t.Error("the process did not exit after its data directory was moved")
	}
}

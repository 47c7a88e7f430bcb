package clients

import (
	"bytes"
	"context"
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
	"slices"
	"sync"
	"testing"
	"time"
)

const anyPort = "127.0.0.1:0"

// node is a running server process. Its listener addresses are parsed from its log output.
type node struct {
	GRPC, HTTP, Gossip string
	cmd                *exec.Cmd
	log                string // path of the log file
}

func (n *node) kill() {
	_ = n.cmd.Process.Kill() // the process may have exited
	_ = n.cmd.Wait()
}

func eventually(t *testing.T, what string, try func() error) {
	t.Helper()
	deadline := time.Now().Add(2 * time.Minute)
	for err := try(); err != nil; err = try() {
		if time.Now().After(deadline) {
			t.Fatalf("%s: %v", what, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func run(t *testing.T, dir, program string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s %v: %v\n%s", program, args, err, out)
	}
}

// programDir is the directory of the holdfast binary. All tests share it, so that go build links the binary only once.
var programDir string

func TestMain(m *testing.M) {
	var err error
	if programDir, err = os.MkdirTemp("", "holdfast"); err != nil {
		panic(err)
	}
	defer os.RemoveAll(programDir)
	m.Run()
}

func build(t *testing.T) (program string) {
	program = filepath.Join(programDir, "holdfast")
	run(t, "../../..", "go", "build", "-ldflags=-s", "-o", program, "./cmd/holdfast")
	return program
}

// startCluster starts three nodes and waits until the cluster is healthy, so that it tolerates the loss of one node.
func startCluster(t *testing.T, flags ...string) []*node {
	program := build(t)
	first := startNode(t, program, "n1", append([]string{"--bootstrap", "--shards", "1"}, flags...)...)
	joining := append([]string{"--join", first.Gossip}, flags...)
	nodes := []*node{first, startNode(t, program, "n2", joining...), startNode(t, program, "n3", joining...)}
	awaitHealth(t, first, len(nodes))
	return nodes
}

func awaitHealth(t *testing.T, at *node, size int) {
	eventually(t, "wait for a healthy cluster", func() error {
		var status struct {
			Healthy bool
			Nodes   []any
		}
		if err := at.call(http.MethodGet, "/api/v1/cluster", nil, &status); err != nil {
			return err
		}
		if !status.Healthy || len(status.Nodes) != size {
			return fmt.Errorf("got %+v", status)
		}
		return nil
	})
}

// address returns the address of a listener, taken from the first ready line in the node's log.
func (n *node) address(t *testing.T, listener string) string {
	var found [][]byte
	eventually(t, "find the address of --"+listener, func() error {
		text, err := os.ReadFile(n.log)
		if found = regexp.MustCompile(`holdfast: ready.* ` + listener + `=(\S+)`).FindSubmatch(text); found == nil {
			return errors.Join(err, fmt.Errorf("not in the log:\n%s", text))
		}
		return nil
	})
	return string(found[1])
}

// restart stops a node gracefully, and starts it again with extra flags and the same HTTP and gossip addresses.
func (n *node) restart(t *testing.T, flags ...string) {
	must(t, n.cmd.Process.Signal(os.Interrupt))
	must(t, n.cmd.Wait())
	args := slices.Concat(n.cmd.Args[1:], []string{"--http", n.HTTP, "--gossip", n.Gossip}, flags)
	n.cmd = exec.CommandContext(t.Context(), n.cmd.Path, args...)
	must(t, n.cmd.Start())
}

func startNode(t *testing.T, program, name string, flags ...string) *node {
	dir := t.TempDir()
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()

	n := &node{cmd: exec.CommandContext(t.Context(), program, append([]string{
		"start", "--name", name, "--data", filepath.Join(dir, "data"), "--log-format", "json",
		"--grpc", anyPort, "--http", anyPort, "--peer", anyPort, "--gossip", anyPort,
	}, flags...)...)}

	n.cmd.Stdout, n.cmd.Stderr, n.log = log, log, log.Name()
	if err := n.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(n.kill)

	eventually(t, "start "+name, func() error {
		text, err := os.ReadFile(log.Name())
		for line := range bytes.Lines(text) {
			if json.Unmarshal(line, n) == nil && n.HTTP != "" && n.Gossip != "" {
				return nil
			}
		}
		return errors.Join(err, fmt.Errorf("no addresses in the log:\n%s", text))
	})

	return n
}

// call sends a REST request with a JSON body, and decodes the response into result.
func (n *node) call(method, path string, body, result any) error {
	text, err := json.Marshal(body)
	if err != nil {
		return err
	}

	req, err := http.NewRequest(method, "http://"+n.HTTP+path, bytes.NewReader(text))
	if err != nil {
		return err
	}

	req.Header.Set("Content-Type", "application/json")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if text, err = io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		return errors.Join(err, fmt.Errorf("%s: %s", resp.Status, text))
	}
	return json.Unmarshal(text, result)
}

// startBalancer starts a TCP load balancer and returns its address. It forwards each connection to the first reachable backend.
func startBalancer(t *testing.T, backends ...string) string {
	l, err := net.Listen("tcp", anyPort)
	if err != nil {
		t.Fatal(err)
	}

	var work sync.WaitGroup
	pipe := func(to, from net.Conn) {
		defer context.AfterFunc(t.Context(), func() { _ = from.Close() })()
		_, _ = io.Copy(to, from)
		_ = to.Close()
	}

	connect := func(client net.Conn) {
		for _, addr := range backends {
			if server, err := net.Dial("tcp", addr); err == nil {
				work.Go(func() { pipe(server, client) })
				work.Go(func() { pipe(client, server) })
				return
			}
		}

		_ = client.Close()
	}

	work.Go(func() {
		for client, err := l.Accept(); err == nil; client, err = l.Accept() {
			connect(client)
		}
	})

	t.Cleanup(func() {
		_ = l.Close()
		work.Wait()
	})
	return l.Addr().String()
}

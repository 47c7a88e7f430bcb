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
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const anyPort = testproc.AnyPort

var eventually = testproc.Eventually

// node is a server that the tests call. Process is nil if the value only holds addresses, such as those of a load balancer.
type node testproc.Node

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

func build(t *testing.T) string {
	program, err := testproc.Build(t.Context(), programDir, "-ldflags=-s")
	must(t, err)
	return program
}

func freeAddrs(t *testing.T, count int) []string {
	addrs, err := testproc.FreeAddrs(t.Context(), count)
	must(t, err)
	return addrs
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

// restart stops a node gracefully, and starts it again.
func (n *node) restart(t *testing.T, flags ...string) {
	must(t, n.Stop(testproc.Timeout))
	n.startAgain(t, flags...)
}

// startAgain starts a node that has exited, with extra flags and the same HTTP and gossip addresses.
func (n *node) startAgain(t *testing.T, flags ...string) {
	args := slices.Concat(n.Cmd.Args[1:], []string{"--http", n.HTTP, "--gossip", n.Gossip}, flags)
	n.Process = testproc.MustStart(t, exec.CommandContext(t.Context(), n.Cmd.Path, args...))
}

func startNode(t *testing.T, program, name string, flags ...string) *node {
	return (*node)(testproc.StartNode(t, program, name, flags...))
}

// call sends a REST request with a JSON body, and decodes the response into result.
func (n *node) call(method, path string, body, result any) (err error) {
	_ = testproc.Poll(context.Background(), testproc.Timeout, func() error { // err has the outcome
		err = n.callOnce(method, path, body, result)
		if err != nil && strings.HasPrefix(err.Error(), "503 ") { // the node asks for a retry, for example during an election
			return err
		}
		return nil
	})
	return err
}

func (n *node) callOnce(method, path string, body, result any) error {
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

// useEnvOf puts the directory of a program first in PATH, to use the Python and Node.js that were installed with it.
func useEnvOf(t *testing.T, program string) {
	testenv.RequireBinary(t, program)
	path, err := exec.LookPath(program)
	must(t, err)
	t.Setenv("PATH", filepath.Dir(path)+string(os.PathListSeparator)+os.Getenv("PATH"))
}

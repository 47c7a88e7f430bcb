package testproc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// AnyPort is a loopback address for which the kernel chooses the port.
const AnyPort = "127.0.0.1:0"

// Build builds the holdfast binary in dir, which must be absolute, and returns its path. flags are passed to go build.
func Build(ctx context.Context, dir string, flags ...string) (string, error) {
	// Build in the main module, because a nested module may select other versions of the dependencies.
	root, err := exec.CommandContext(ctx, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/holdfastdb/holdfast").Output()
	if err != nil {
		return "", fmt.Errorf("find the main module: %w", err)
	}

	path := filepath.Join(dir, "holdfast")
	cmd := exec.CommandContext(ctx, "go", slices.Concat([]string{"build", "-o", path}, flags, []string{"./cmd/holdfast"})...)
	cmd.Dir = strings.TrimSpace(string(root))
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build holdfast: %w\n%s", err, out)
	}
	return path, nil
}

// FreeAddrs returns n distinct loopback addresses that are free now. Another process may take them, so prefer AnyPort for a server that
// reports its address.
func FreeAddrs(ctx context.Context, n int) ([]string, error) {
	// The kernel does not assign ports in this range by itself, so listeners on AnyPort and outgoing connections never take them.
	const firstPort, ports = 10000, 10000

	var addrs []string
	for len(addrs) < n {
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", fmt.Sprint("127.0.0.1:", firstPort+rand.IntN(ports)))
		if errors.Is(err, syscall.EADDRINUSE) {
			continue
		}
		if err != nil {
			return nil, err
		}
		defer l.Close() // stays bound until all are chosen
		addrs = append(addrs, l.Addr().String())
	}
	return addrs, nil
}

// Addr waits until holdfast start or holdfast dev is ready, and returns the address of a listener such as "http", "grpc" or "sqs".
func (p *Process) Addr(t testing.TB, listener string) string {
	t.Helper()
	return p.AwaitLog(t, `holdfast: ready.* `+listener+`=(\S+)\s`)[1]
}

// Node is a process that runs holdfast start, with the addresses on which it listens.
type Node struct {
	*Process
	HTTP, GRPC, Gossip string
}

// StartNode runs holdfast start until the test ends, with a new data directory and free ports. It returns once the node listens, which
// may be before it is ready. flags must make it bootstrap or join a cluster.
func StartNode(t testing.TB, binary, name string, flags ...string) *Node {
	t.Helper()
	args := append([]string{
		"start", "--name", name, "--data", filepath.Join(t.TempDir(), "data"), "--log-format", "json",
		"--grpc", AnyPort, "--http", AnyPort, "--peer", AnyPort, "--gossip", AnyPort,
	}, flags...)
	n := &Node{Process: MustStart(t, exec.CommandContext(t.Context(), binary, args...))}

	// The ready line lacks the gossip address, so read the addresses from the log.
	started := n.AwaitLog(t, `.*"msg":"started".*"gossip":.*\n`)[0]
	if err := json.Unmarshal([]byte(started), n); err != nil {
		t.Fatalf("decode %s: %v", started, err)
	}
	return n
}

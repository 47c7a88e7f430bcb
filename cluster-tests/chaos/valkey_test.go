package chaos

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv/resp"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	valkeyPort   = "6379"
	sentinelPort = "26379"
)

// The configuration files. docs/results/redis-failover.md repeats them. Sentinel's timeouts are far below its defaults, which favors
// Valkey: the sooner it fails over, the fewer writes a deposed primary accepts.
const (
	valkeyConfig = `port ` + valkeyPort + `
protected-mode no
appendonly yes
appendfsync %s
repl-diskless-sync-delay 0
`
	sentinelConfig = `port ` + sentinelPort + `
sentinel monitor main %s ` + valkeyPort + ` 2
sentinel down-after-milliseconds main 2000
sentinel failover-timeout main 5000
`
)

// valkeyCluster is three machines, each with a Valkey server and a Sentinel. Its clients behave like Sentinel-aware libraries: they
// connect to the primary that the Sentinels name, and drop their connections when it changes.
type valkeyCluster struct {
	net     *namespaces
	servers []*Node

	mu      sync.Mutex
	primary int
	conns   []net.Conn // to the primary
}

// startValkey starts a primary with two replicas. fsync is their appendfsync.
func startValkey(t *testing.T, fsync string) (*failoverCluster, error) {
	const machines = 3
	dir := t.TempDir()
	network, err := newNamespaces(machines, dir)
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { _ = network.close() })

	v := &valkeyCluster{net: network}
	for i := range machines {
		server := &Node{data: filepath.Join(dir, fmt.Sprint(i)), log: filepath.Join(dir, fmt.Sprint(i, ".log"))}
		v.servers = append(v.servers, server)
		t.Cleanup(server.Kill)

		config := fmt.Sprintf(valkeyConfig, fsync)
		if i > 0 {
			config += fmt.Sprintln("replicaof", network.addr(0), valkeyPort)
		}

		err := errors.Join(
			os.Mkdir(server.data, 0o700),
			os.WriteFile(filepath.Join(server.data, "valkey.conf"), []byte(config), 0o600),
			os.WriteFile(filepath.Join(server.data, "sentinel.conf"), fmt.Appendf(nil, sentinelConfig, network.addr(0)), 0o600),
			v.startServer(i),
		)
		if err != nil {
			return nil, err
		}
	}

	// A Sentinel asks the primary for its replicas at once, and then only every ten seconds.
	if err := testproc.Poll(t.Context(), recoveryTimeout, v.checkReplication); err != nil {
		return nil, err
	}
	for i := range machines {
		testproc.MustStart(t, v.command(i, "sentinel.conf", "--sentinel"))
	}

	var following sync.WaitGroup
	following.Go(func() { v.followSentinels(t.Context()) })
	t.Cleanup(following.Wait)

	c := &failoverCluster{net: network, nodes: v.servers, restart: v.startServer, dial: v.dial}
	c.leads = func(node int) bool { return v.currentPrimary() == node }
	c.awaitHealthy = func() error {
		return testproc.Poll(t.Context(), recoveryTimeout, func() error { return errors.Join(v.checkReplication(), v.checkSentinels()) })
	}
	return c, c.awaitHealthy()
}

// command returns the command line of a server or a Sentinel on a machine.
func (v *valkeyCluster) command(machine int, args ...string) *exec.Cmd {
	args = slices.Concat(v.net.environment(machine).commandPrefix, []string{"valkey-server"}, args)
	cmd := exec.CommandContext(context.Background(), args[0], args[1:]...)
	cmd.Dir = v.servers[machine].data
	return cmd
}

func (v *valkeyCluster) startServer(machine int) error {
	return v.servers[machine].start(v.command(machine, "valkey.conf"))
}

// ask sends a command on a new connection. It returns "" if there is no reply.
func (v *valkeyCluster) ask(machine int, port string, command ...string) string {
	conn, err := net.DialTimeout("tcp", net.JoinHostPort(v.net.addr(machine), port), time.Second)
	if err != nil {
		return ""
	}
	defer conn.Close()

	replies, err := resp.NewConn(conn).Do(time.Second, command)
	if err != nil {
		return ""
	}
	return string(replies[0])
}

// checkReplication returns an error unless both other servers replicate the primary.
func (v *valkeyCluster) checkReplication() error {
	info := v.ask(v.currentPrimary(), valkeyPort, "INFO", "replication")
	if strings.Count(info, "state=online") != len(v.servers)-1 {
		return fmt.Errorf("the primary lacks replicas: %q", info)
	}
	return nil
}

// checkSentinels returns an error unless each Sentinel knows all servers and all other Sentinels.
func (v *valkeyCluster) checkSentinels() error {
	for i := range v.servers {
		if info := v.ask(i, sentinelPort, "INFO", "sentinel"); !strings.Contains(info, "slaves=2,sentinels=3") {
			return fmt.Errorf("a Sentinel is not ready: %q", info)
		}
	}
	return nil
}

// followSentinels switches to a new primary as soon as a majority of the Sentinels names it, until ctx is done.
func (v *valkeyCluster) followSentinels(ctx context.Context) {
	for sleep.For(ctx, 100*time.Millisecond) == nil {
		votes := make(map[resp.Reply]int)
		for i := range v.servers {
			votes[resp.Reply(v.ask(i, sentinelPort, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"))]++
		}

		for i := range v.servers {
			if votes[resp.Array(resp.Bulk(v.net.addr(i)), resp.Bulk(valkeyPort))] > len(v.servers)/2 {
				v.setPrimary(i)
			}
		}
	}
}

func (v *valkeyCluster) setPrimary(machine int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if machine == v.primary {
		return
	}

	for _, conn := range v.conns {
		_ = conn.Close() // its client may have closed it already
	}
	v.conns = nil
	v.primary = machine
}

func (v *valkeyCluster) currentPrimary() int {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.primary
}

// dial connects to the primary, whichever node the client asks for. It holds the lock, so that no connection outlives a switch.
func (v *valkeyCluster) dial(ctx context.Context, _ int) (net.Conn, error) {
	v.mu.Lock()
	defer v.mu.Unlock()

	conn, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(v.net.addr(v.primary), valkeyPort))
	if err != nil {
		return nil, err
	}
	v.conns = append(v.conns, conn)
	return conn, nil
}

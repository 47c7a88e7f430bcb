package chaos

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

// clientsIndex is the pseudo node index of this process, in which the clients run. Most faults leave the clients' links intact, to test
// that a partitioned node returns no wrong results to clients that can still reach it.
const clientsIndex = -1

// network connects the nodes of a cluster and simulates faults. Nodes are numbered from 0.
type network interface {
	// environment returns the addresses and command-line additions of a node.
	environment(node int) environment
	// ownAddr returns the IP address at which nodes reach this process.
	ownAddr() string
	// cut drops everything that one node sends to another, on existing connections too.
	cut(from, to int) error
	// impair makes the link from one node to another slow or lossy.
	impair(from, to int) error
	// heal undoes all cuts and impairments.
	heal() error
	close() error
	// String describes the network and what impair does.
	String() string
}

// environment holds the addresses and command-line additions that place a node in a network.
type environment struct {
	commandPrefix                    []string // prefix of the node's command line
	flags                            []string // additional flags of the node
	grpc, http, peer, gossip         string   // addresses on which the node listens
	grpcAdvertised, gossipAdvertised string   // advertised addresses; HTTP has no separate one
	redis, redisAdvertised           string   // where the node listens for Redis clients, and where they connect
}

// newNetwork returns the most realistic network that this machine allows: a namespace for each node, or else loopback with
// proxies. pid returns a node's process ID, which the proxies use to identify the source of a connection.
func newNetwork(opts Options, pid func(node int) int, logf func(string, ...any)) (network, error) {
	missing := checkNamespaceSupport()
	switch {
	case missing == nil:
		return newNamespaces(opts.Nodes, opts.Dir)
	case opts.Direct:
		return newLoopback(opts.Nodes)
	}

	logf("no network namespaces (%v): nodes are on loopback, behind proxies that cut and delay their connections; gossip is never cut", missing)
	return newProxies(opts.Nodes, pid)
}

// checkNamespaceSupport returns an error if this machine cannot give each node its own network namespace.
func checkNamespaceSupport() error {
	if os.Getenv("CHAOS_NETWORK") == "loopback" {
		return errors.New("CHAOS_NETWORK=loopback")
	}
	if os.Geteuid() != 0 {
		return errors.New("they need root")
	}

	for _, program := range []string{"ip", "iptables"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("they need the command %s: install iproute2 and iptables", program)
		}
	}

	// Probe the kernel, which may lack namespaces, the raw table or the statistic match.
	name := fmt.Sprintf("hfp%d", os.Getpid())
	if err := shell("ip", "netns", "add", name); err != nil {
		return err
	}

	err := shell("ip", "netns", "exec", name, "iptables", "-w", "-t", "raw", "-A", "PREROUTING", "-m", "statistic", "--mode", "random", "--probability", "0.5", "-j", "DROP")
	return errors.Join(err, shell("ip", "netns", "del", name))
}

// shell runs a command. If the command fails, the error includes its output.
func shell(name string, args ...string) error { return shellWithInput("", name, args...) }

// shellWithInput is like shell, but passes input to the command's standard input.
func shellWithInput(input, name string, args ...string) error {
	cmd := exec.Command(name, args...)
	cmd.Stdin = strings.NewReader(input)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, strings.TrimSpace(string(out)))
	}
	return nil
}

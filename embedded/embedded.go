// Package embedded runs a Holdfast node inside a Go program.
//
//	node, err := embedded.Start(ctx, embedded.Config{Dir: "/var/lib/shop/holdfast"})
//	if err != nil { … }
//	defer node.Close()
//
//	c, err := node.Client(ctx)
//
// The node is the one that holdfast start runs, with the same data directory, APIs and guarantees. It can form a cluster with other
// embedded nodes and with the binary. By default it is a cluster of its own, and listens on free ports of the loopback interface.
//
// # The host process
//
// A node installs no signal handlers, sets no memory limit, and does not use slog.Default, the default Prometheus registry or
// http.DefaultServeMux. Where the binary would exit, for example after a disk error, the node stops serving and closes [Node.Done]. A
// program should watch that channel.
//
// For tests, use [github.com/holdfastdb/holdfast/client/holdfasttest].
package embedded

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// ErrRemoved means that the node was removed from its cluster. Its data directory cannot be used again.
var ErrRemoved = node.ErrRemoved

// errClosed is the cause of a shutdown that was requested with Close.
var errClosed = errors.New("the node was closed")

// closeTimeout is how long a shutdown waits for leadership transfers and for requests in flight.
const closeTimeout = 10 * time.Second

// Node is a running node. Its methods are safe for concurrent use.
type Node struct {
	process *process.Process
	client  client.Config

	// stopping ends when the node should shut down gracefully, and failed when it cannot. Their causes say why.
	stopping, failed context.Context
	stop, fail       context.CancelCauseFunc

	done chan struct{}
	err  error // valid once done is closed
}

// Start starts a node, and returns once it serves requests. ctx limits only the startup. The caller must call Close.
//
// If the data directory belongs to a cluster, the node resumes its place in it. Start then waits for a majority of the cluster, so nodes
// that restart in one process must be started concurrently. Otherwise the node joins the cluster at Config.Join, or creates a new one.
func Start(ctx context.Context, cfg Config) (*Node, error) {
	cfg.setDefaults()
	if err := cfg.check(); err != nil {
		return nil, fmt.Errorf("invalid configuration of the embedded node: %w", err)
	}

	var err error
	if cfg.Dir, err = realPath(cfg.Dir); err != nil {
		return nil, fmt.Errorf("find the data directory of the embedded node: %w", err)
	}

	n := &Node{done: make(chan struct{})}
	n.stopping, n.stop = context.WithCancelCause(context.Background())
	n.failed, n.fail = context.WithCancelCause(context.Background())
	if err := n.open(ctx, cfg.process()); err != nil {
		return nil, fmt.Errorf("start the embedded node: %w", err)
	}

	n.client = cfg.client(n.GRPCAddr())
	go n.supervise() // Close waits for it

	if err := n.waitServing(ctx, cfg.AdminKey != ""); err != nil {
		return nil, fmt.Errorf("start the embedded node: %w", errors.Join(err, n.Close()))
	}
	return n, nil
}

// realPath returns the absolute path of dir without symbolic links, even if dir does not exist yet.
//
// Within one process, Pebble recognizes a locked directory only by its path. Under another path, a second node would open the database and
// delete the write-ahead log of the first. An absolute path also stays valid if the program changes its working directory.
func realPath(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}

	resolved, err := filepath.EvalSymlinks(dir)
	parent := filepath.Dir(dir)
	if !errors.Is(err, fs.ErrNotExist) || parent == dir {
		return resolved, err
	}

	if parent, err = realPath(parent); err != nil {
		return "", err
	}
	return filepath.Join(parent, filepath.Base(dir)), nil
}

// open starts the node and its servers.
func (n *Node) open(ctx context.Context, cfg process.Config) error {
	var listeners []net.Listener
	cfg.Node.OnFatal = n.onFatal
	cfg.Listen = func(ctx context.Context, addr string) (net.Listener, error) {
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", addr)
		if err == nil {
			listeners = append(listeners, l)
		}
		return l, err
	}

	// A fatal error blocks the goroutine that meets it, so the startup needs its own. If a different goroutine meets it, the startup
	// is canceled, or aborted once it is complete.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	opened := make(chan error)
	go func() {
		p, err := process.Start(ctx, cfg)
		n.process = p
		select {
		case opened <- err:
		case <-n.failed.Done():
			if p != nil {
				p.Abort()
			}
		}
	}()

	select {
	case err := <-opened:
		return err
	case <-n.failed.Done():
		for _, l := range listeners { // complete, because the servers listen before the node opens
			_ = l.Close() // the fatal error is the one that matters
		}
		return context.Cause(n.failed)
	}
}

// onFatal takes the place of the binary's exit.
func (n *Node) onFatal(err error) {
	if errors.Is(err, ErrRemoved) {
		n.stop(err)
		return
	}

	// The caller must never continue. After a failed write, for example, Pebble would panic or acknowledge data that is not on disk.
	n.fail(err)
	select {}
}

// supervise stops the node when it is closed, is removed or fails, and then closes done.
func (n *Node) supervise() {
	defer close(n.done)

	closed := make(chan error, 1)
	cancelClose := context.AfterFunc(n.stopping, func() { // on its own goroutine, because closing can meet a fatal error too
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		defer cancel()
		closed <- n.process.Close(ctx)
	})

	select {
	case n.err = <-closed:
		if cause := context.Cause(n.stopping); !errors.Is(cause, errClosed) {
			n.err = errors.Join(cause, n.err)
		}
	case <-n.failed.Done():
		cancelClose()
		n.process.Abort()
		n.err = context.Cause(n.failed)
	}
}

// waitServing waits until a client can use the node.
func (n *Node) waitServing(ctx context.Context, hasAdminKey bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(n.stopping, cancel)()
	defer context.AfterFunc(n.failed, cancel)()

	if err := n.process.WaitReady(ctx); err != nil {
		return err
	}

	// Clients find nodes through the catalog. After a restart on other ports, it has the old ones until the node has replaced them.
	err := sleep.Until(ctx, time.Millisecond, func() bool {
		self, ok := n.process.Node.Topology().Node(n.process.Node.ID())
		return ok && self.GRPC == n.GRPCAddr()
	})
	if err != nil {
		return fmt.Errorf("publish the node's addresses: %w", err)
	}

	if hasAdminKey {
		_, err = n.process.FirstAdminKey(ctx) // only waits until Config.AdminKey is stored, since the cluster then has an admin key
	}
	return err
}

// Client connects a new client to the node's cluster, with Config.AdminKey and Config.TLS. The caller must close it. For other
// settings, such as a key with fewer grants, pass GRPCAddr to client.Dial.
func (n *Node) Client(ctx context.Context) (*client.Client, error) { return client.Dial(ctx, n.client) }

// GRPCAddr returns the host and port at which SDKs and the command line reach the node.
func (n *Node) GRPCAddr() string {
	grpc, _ := n.process.Node.ClientAddrs()
	return grpc
}

// HTTPAddr returns the host and port of the REST API, the console, the health checks and the metrics.
func (n *Node) HTTPAddr() string {
	_, http := n.process.Node.ClientAddrs()
	return http
}

// GossipAddr returns the host and port for the Config.Join of other nodes.
func (n *Node) GossipAddr() string { return n.process.Node.GossipAddr() }

// Done returns a channel that is closed when the node has stopped: after Close, after its removal from the cluster, or after a fatal
// error.
func (n *Node) Done() <-chan struct{} { return n.done }

// Err returns why the node has stopped. It returns nil while the node runs, and after a successful Close.
//
// After ErrRemoved, the node has released all its resources. After a fatal error, such as a failed disk write, it is disconnected from
// clients and other nodes, but keeps its memory, and its data directory stays open and locked. Restart the program to start it again.
func (n *Node) Err() error {
	select {
	case <-n.done:
		return n.err
	default:
		return nil
	}
}

// Close shuts the node down: it transfers leadership to other nodes, gives requests in flight two seconds to finish, and closes the data
// directory. The node remains a member of its cluster. Close returns the same error as Err, and is safe to repeat.
func (n *Node) Close() error {
	n.stop(errClosed)
	<-n.done
	return n.err
}

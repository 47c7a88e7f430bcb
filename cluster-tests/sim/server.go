package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/disk"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/types/kv/redis"
	"github.com/holdfastdb/holdfast/rpc/types/queues/sqs"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/storagetest"
)

// The ports of every server.
const (
	grpcPort   = 7400
	httpPort   = 7401
	peerPort   = 7402
	gossipPort = 7403
	sqsPort    = 9324
	redisPort  = 6379
)

// replicas is the replication factor. A cluster with fewer servers has fewer replicas per shard.
const replicas = 3

// joinSecret is the cluster's join secret. The nodes need it because they run on different machines.
var joinSecret = strings.Repeat("5ec7e7", 11)[:64]

// logBytes is the size of a write-ahead log file. It is small so that the files are constantly rotated and recycled.
const logBytes = 256 << 10

// largeValueBytes is the size from which Pebble stores a value in a blob file. It is small so that many rows are stored that way.
const largeValueBytes = 64

// server is a simulated machine with a disk. It runs one node process, except while that process is stopped or has crashed.
type server struct {
	c    *Cluster
	name string // of the machine
	node string // the node's --name, usually the same
	ip   string
	zone string
	join []string // gossip addresses to join; nil for the addresses of all other servers
	log  *slog.Logger
	skew atomic.Int64 // clock offset in nanoseconds; positive is ahead
	// expectedFatal is set by tests that expect the node to hit a fatal error. The channel receives that error.
	expectedFatal atomic.Pointer[chan error]

	mu      sync.Mutex
	disk    *disk.Disk
	current *processRun // nil while no process runs
	retired bool        // the server is gone permanently, so start does nothing
}

// processRun is one incarnation of a server's process, from start to exit.
type processRun struct {
	s       *server
	host    *network.Host
	disk    *disk.Disk
	cancel  context.CancelFunc
	started chan struct{} // closed when Start has returned
	process *process.Process
	killed  atomic.Bool
}

// start starts the process. It returns before the node is ready.
func (s *server) start() {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.current != nil || s.retired {
		return
	}

	p := &processRun{s: s, host: s.c.net.Host(s.ip), started: make(chan struct{})}
	s.disk = s.disk.Reopen(p.onDiskError)
	p.disk = s.disk
	ctx, end := context.WithCancel(context.Background())
	p.cancel = end
	s.current = p
	s.c.work.Go(func() { p.run(ctx) })
}

func (p *processRun) run(ctx context.Context) {
	defer close(p.started)
	s := p.s
	packets, err := p.host.ListenGossip(gossipPort)
	if err != nil {
		return // already killed
	}

	cfg := process.Config{
		GRPC: p.host.Addr(grpcPort), HTTP: p.host.Addr(httpPort), Peer: p.host.Addr(peerPort),
		Anonymous: access.Unrestricted(access.AnonymousName).Grants,
		Listen: func(_ context.Context, addr string) (net.Listener, error) {
			_, port, err := net.SplitHostPort(addr)
			if err != nil {
				return nil, err
			}

			number, err := strconv.Atoi(port)
			if err != nil {
				return nil, err
			}
			return p.host.Listen(number)
		},
		Dial: func(ctx context.Context, _, addr string) (net.Conn, error) { return p.host.Dial(ctx, addr) },
		Node: node.Config{
			Name: s.node, Zone: s.zone, Dir: "data", FS: p.disk, Gossip: p.host.Addr(gossipPort), GossipTransport: packets, Dial: p.host.Dial,
			Shards: s.c.opts.Shards, Replicas: replicas, Timing: shard.Timing{Heartbeat: time.Second, Checksum: s.c.opts.Checksum},
			Logger: s.log, Bootstrap: s.name == "n1", JoinSecret: joinSecret,
			Clock:   func() time.Time { return time.Now().Add(time.Duration(s.skew.Load())) },
			OnFatal: p.onFatal, WrapLog: p.disk.WrapLog, BeforeSync: p.disk.WaitForSync, InjectFaults: s.c.tamper, TrailingEntries: s.c.opts.TrailingEntries, LogBytes: logBytes,
			LargeValueBytes: largeValueBytes,
			OnCommit: func(group uint32, entries []*raft.Log) {
				p.disk.CheckDurable(group, entries[len(entries)-1].Index)

				// Ignore a killed process, which may still commit entries if it is the only voter. A process that is stopping
				// gracefully still serves clients, so its entries must be recorded now rather than when a follower applies them.
				if !p.killed.Load() {
					s.c.appliedLog.committed(p, group, entries)
				}
			},
		},
	}

	cfg.Node.Join = s.join
	cfg.Node.Memory = s.c.opts.Memory
	if s.c.opts.SQS {
		cfg.Listeners = (&sqs.Flags{Addr: p.host.Addr(sqsPort)}).Listeners()
	}
	if s.c.opts.Redis {
		cfg.Listeners = append(cfg.Listeners, (&redis.Flags{Addr: p.host.Addr(redisPort)}).Listeners()...)
	}
	if s.c.opts.Encrypted {
		cfg.Node.Encryption = datadir.Encryption{Ring: rotatingRing, Reload: 5 * time.Second}
	}

	for _, other := range s.c.list() {
		if other != s && s.join == nil {
			cfg.Node.Join = append(cfg.Node.Join, net.JoinHostPort(other.ip, strconv.Itoa(gossipPort)))
		}
	}

	proc, err := process.Start(ctx, cfg)
	if err != nil {
		switch {
		case ctx.Err() != nil: // killed
		case p.isInjectedFailure(err):
			s.c.work.Go(func() { p.die() })
		default:
			s.c.fail(fmt.Errorf("start %s: %w", s.name, err))
		}
		return
	}

	p.process = proc
	if !s.c.opts.NoPolling {
		s.c.work.Go(func() { p.follow(ctx) })
	}
}

// onDiskError is called by the disk on a write error that is fatal to the process.
func (p *processRun) onDiskError(err error) {
	p.s.log.Info("the process ends because of its disk", "error", err)
	p.s.c.work.Go(p.die)
}

// onFatal is called instead of exiting when a node hits a fatal error. It records a violation unless the error is expected.
func (p *processRun) onFatal(err error) {
	if !p.alive() {
		return // a killed process's goroutines keep running for a while and fail because their network is gone
	}

	if expected := p.s.expectedFatal.Load(); expected != nil {
		select {
		case *expected <- err:
		default:
		}
	} else if !p.isInjectedFailure(err) && !isRemoved(err) {
		p.s.c.fail(fmt.Errorf("%s cannot continue: %w", p.s.name, err))
	}

	p.s.c.work.Go(p.die)
}

// isInjectedFailure reports whether an error is a consequence of injected write failures. This includes ErrDiskStalled, because
// Pebble blocks all writes while it cannot flush its sstables.
func (p *processRun) isInjectedFailure(err error) bool {
	return p.disk.Failures() > 0 && (errors.Is(err, disk.EIO) || errors.Is(err, disk.ENOSPC) || errors.Is(err, node.ErrDiskStalled))
}

func (p *processRun) alive() bool {
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	return p.s.current == p
}

// die kills the process unless it has already exited.
func (p *processRun) die() {
	if p.alive() {
		p.s.kill()
	}
}

// running returns the server's process, or nil if the process is down or still starting.
func (s *server) running() *process.Process {
	s.mu.Lock()
	p := s.current
	s.mu.Unlock()

	if p == nil {
		return nil
	}

	select {
	case <-p.started:
		return p.process
	default:
		return nil
	}
}

// topology returns the process's view of the cluster, or nil if no process is running or it has no copy of the catalog yet.
func (s *server) topology() *catalog.Topology {
	if p := s.running(); p != nil {
		return p.Node.Topology()
	}
	return nil
}

// up reports whether a process exists, even one that is still starting.
func (s *server) up() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current != nil
}

// kill simulates kill -9: all written data survives, synced or not. It reports whether a process was running.
func (s *server) kill() bool { return s.crash(100, false) }

// powerCut simulates a power failure: only keepPercent of the unsynced data survives, and peers get no connection resets. It
// reports whether a process was running.
func (s *server) powerCut(keepPercent int) bool { return s.crash(keepPercent, true) }

func (s *server) crash(keepPercent int, silent bool) bool {
	s.mu.Lock()
	p := s.current
	if p == nil {
		s.mu.Unlock()
		return false
	}

	s.current = nil
	p.killed.Store(true)
	p.host.Down(silent)
	s.disk = p.disk.Crash(keepPercent, s.c.random())
	s.mu.Unlock()
	s.c.work.Go(p.cleanUp)
	return true
}

// cleanUp stops the goroutines of a killed process. They cannot reach any other node, and their writes are never read.
func (p *processRun) cleanUp() {
	p.cancel()
	p.disk.Release()
	<-p.started
	if p.process == nil {
		return
	}

	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()

	if err := p.process.Close(ctx); err != nil && !errors.Is(err, context.DeadlineExceeded) {
		p.s.log.Warn("cannot close a killed process", "error", err)
	}
}

// stop shuts the process down gracefully.
func (s *server) stop() error {
	s.mu.Lock()
	p := s.current
	s.current = nil
	s.mu.Unlock()

	if p == nil {
		return nil
	}

	<-p.started
	p.cancel()
	if p.process == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	err := p.process.Close(ctx)
	p.host.Down(false)

	s.mu.Lock()
	s.disk = p.disk
	s.mu.Unlock()

	if err != nil {
		return fmt.Errorf("stop %s: %w", s.name, err)
	}
	return nil
}

// rotatingRing returns a key ring whose primary key alternates between two keys every 20 seconds.
func rotatingRing(context.Context) (crypt.Ring, error) {
	phase := uint32(time.Now().Unix() / 20 % 2)
	return storagetest.Ring{1 + phase, 2 - phase}, nil
}

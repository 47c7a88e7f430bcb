// Package beanstalk serves task queues over the protocol of beanstalkd. A tube is a queue, a job is a task, and a
// reservation is a lease that the node holds for a connection.
package beanstalk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// The default and the highest value of Options.MaxJobSize.
const (
	DefaultJobSize = 65_535
	MaxJobSize     = 200_000
)

const (
	maxConnections = 10_000
	// maxTubeScans is how many connections may list all tubes at a time.
	maxTubeScans = 4
	// The maximum numbers of watched tubes and of reserved jobs per connection.
	maxWatched, maxReserved = 100, 1000
	// bufferSize is the size of a connection's input buffer. Job bodies larger than this are charged to a budget of transferMemory bytes
	// that all connections share.
	bufferSize     = 4096
	transferMemory = 64 << 20
	// transferTimeout is how long a client may take to send a body or to accept a reply. While the server is stopping, the shorter
	// stopTimeout applies to replies instead, so that there is time left to release jobs.
	transferTimeout, stopTimeout = 30 * time.Second, 500 * time.Millisecond
	// retryInterval is the delay after a transient failure.
	retryInterval = 100 * time.Millisecond
)

// Options configures a Server.
type Options struct {
	// MaxJobSize limits the body of put, in bytes. 0 means DefaultJobSize.
	MaxJobSize int
	// Connections limits open connections. 0 means the highest value, 10,000.
	Connections int
	// Principal returns the principal of all connections, because the protocol has no credentials. It is called for each command.
	Principal func(context.Context) (*access.Principal, error)
}

// Server serves the connections of one listener.
type Server struct {
	options   Options
	listener  net.Listener
	node      serve.Node
	engine    *queues.Engine
	log       *slog.Logger
	id        string
	started   time.Time
	memory    *semaphore.Weighted
	tubeScans *semaphore.Weighted
	usage     usage

	servingCtx context.Context    // is done when connections must stop waiting for commands and jobs
	stop       context.CancelFunc // cancels servingCtx
	abort      context.CancelFunc // also cancels commands in progress
	work       sync.WaitGroup
}

// Start serves the connections of l until Close is called. local gives access to the node's services, which must include task queues.
func Start(l net.Listener, n serve.Node, local serve.Local, log *slog.Logger, o Options) *Server {
	o.MaxJobSize = min(cmp.Or(o.MaxJobSize, DefaultJobSize), MaxJobSize)
	o.Connections = min(cmp.Or(o.Connections, maxConnections), maxConnections)

	s := &Server{
		options: o, listener: l, node: n, engine: queues.EngineOf(local), log: log,
		id: fmt.Sprintf("%016x", rand.Uint64()), started: time.Now(), memory: semaphore.NewWeighted(transferMemory),
		tubeScans: semaphore.NewWeighted(maxTubeScans),
		usage:     usage{commands: make(map[string]uint64), tubes: make(map[string]tubeConnCounts)},
	}

	ctx, abort := context.WithCancel(context.Background())
	s.abort = abort
	s.servingCtx, s.stop = context.WithCancel(ctx)
	s.work.Go(func() { s.accept(ctx) })
	return s
}

func (s *Server) accept(ctx context.Context) {
	var warned time.Time
	warn := func(reason any) {
		if time.Since(warned) > time.Minute {
			warned = time.Now()
			s.log.Warn("cannot accept a beanstalk connection", "reason", reason, "limit", s.options.Connections)
		}
	}

	for s.servingCtx.Err() == nil {
		socket, err := s.listener.Accept()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			warn(err)
			_ = sleep.For(s.servingCtx, retryInterval)
		case s.usage.connections.Load() >= int64(s.options.Connections):
			// Reject the new connection. The node's other ports evict an idle one instead, but here an idle connection may belong to a
			// worker that is running a job.
			warn("too many connections")
			_ = socket.Close()
		default:
			c := s.open(socket)
			s.work.Go(func() { c.serve(ctx) })
		}
	}
}

// Close finishes the commands in progress, releases all reserved jobs and closes the connections. If ctx is done first, the remaining jobs
// stay reserved until their time to run is over.
func (s *Server) Close(ctx context.Context) {
	defer s.abort()
	defer context.AfterFunc(ctx, s.abort)()
	s.stop()
	_ = s.listener.Close()
	s.work.Wait()
}

// reserveMemory reserves memory for a body from the budget that all connections share.
func (s *Server) reserveMemory(size int) (free func(), ok bool) {
	if size <= bufferSize {
		return func() {}, true
	}
	return func() { s.memory.Release(int64(size)) }, s.memory.TryAcquire(int64(size))
}

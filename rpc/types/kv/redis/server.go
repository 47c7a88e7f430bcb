// Package redis serves key-value entries over the Redis protocol, in RESP2 and RESP3. docs/design/kv.md has the reasons for its design.
//
// One goroutine serves a connection. It parses commands (parse.go) and turns each into a plan: the actions for the state machine, and a
// function that writes the reply from their outcomes (commands.go). When the input runs dry, it executes all pending plans
// together (execute.go), and writes their replies in order.
package redis

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/kv"
)

// Type registers the Redis listener. It requires kv.Type.
var Type = serve.Type{Options: func() serve.Options { return &Flags{} }}

// Flags holds the command-line flags of the Redis listener.
type Flags struct {
	// Addr is the listen address. If it is empty, the listener is disabled.
	Addr string
}

// AddFlags implements serve.Options.
func (o *Flags) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Addr, "redis", "", "address for Redis clients, such as 127.0.0.1:6379")
}

// Check implements serve.Options.
func (o *Flags) Check() error { return nil }

// Listeners implements serve.Options.
func (o *Flags) Listeners() []serve.Listener {
	port := &serve.PasswordPort{Area: kv.Area, UseTLS: "-ERR this port uses TLS: connect with rediss://\r\n", Serve: start}
	return []serve.Listener{{Name: "redis", Addr: o.Addr, Password: port}}
}

const (
	// servingCheckInterval is how often the server checks whether its clients would be better off with another node.
	servingCheckInterval = time.Second
	acceptRetryInterval  = 100 * time.Millisecond
)

// server serves the connections of one listener.
type server struct {
	serve.PasswordEnv
	engine  *kv.Engine
	reads   *readBatcher
	started time.Time
	lastID  atomic.Int64
	work    sync.WaitGroup

	mu    sync.Mutex
	conns map[*conn]struct{}
}

// start serves the listener until stop is called. stop lets the commands in progress finish, unless its context is done first.
func start(env serve.PasswordEnv) (stop func(context.Context)) {
	s := &server{PasswordEnv: env, started: time.Now(), conns: make(map[*conn]struct{})}
	s.engine, _ = serve.EngineOf[*kv.Engine](env.Local.Table)

	commands, abort := context.WithCancel(context.Background())
	accepting, stopAccepting := context.WithCancel(commands)
	s.reads = newReadBatcher(commands, env.Node, &s.work)

	var background sync.WaitGroup
	background.Go(func() { s.accept(accepting, commands) })
	background.Go(func() { s.watchNode(accepting) })

	return func(ctx context.Context) {
		defer abort()
		defer context.AfterFunc(ctx, func() {
			abort()
			s.each(func(c *conn) { _ = c.socket.Close() }) // the client may not be reading its replies
		})()

		stopAccepting()
		_ = s.Listener.Close()
		background.Wait()

		s.each((*conn).interrupt)
		s.work.Wait()
	}
}

func (s *server) accept(accepting, commands context.Context) {
	var warned time.Time
	for accepting.Err() == nil {
		socket, err := s.Listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			if time.Since(warned) > time.Minute {
				warned = time.Now()
				s.Log.Warn("cannot accept a Redis connection", "error", err)
			}
			_ = sleep.For(accepting, acceptRetryInterval) // the loop checks the context
			continue
		}

		c := newConn(commands, s, socket)
		s.mu.Lock()
		s.conns[c] = struct{}{}
		s.mu.Unlock()

		s.work.Go(func() {
			c.serve()

			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.conns, c)
		})
	}
}

// watchNode closes the connections while the node fails its readiness check. A Redis client keeps its connection for days, so it would
// not notice that the load balancer has stopped using this node.
func (s *server) watchNode(ctx context.Context) {
	for sleep.For(ctx, servingCheckInterval) == nil {
		if s.Serving() != nil {
			s.each((*conn).interrupt)
		}
	}
}

func (s *server) each(f func(*conn)) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for c := range s.conns {
		f(c)
	}
}

func (s *server) connections() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.conns)
}

package conn

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Subscribe keeps a subscription to a shard's leader alive. It calls listen with a connection to the leader or to a relay, and
// whenever listen returns true, Subscribe backs off, refreshes the routes and calls listen again. Subscribe returns when listen
// returns false, ctx ends or c is closed.
func (c *Conn) Subscribe(ctx context.Context, shard uint32, listen func(ctx context.Context, leader grpc.ClientConnInterface) (again bool)) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(c.ctx, stop)()

	backoff := sleep.Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	for {
		start := time.Now()
		to := c.pathTo(shard)
		if !listen(ctx, leaderConn{c: c, to: to}) {
			return
		}

		// A subscription that lasted for a while resets the backoff.
		if time.Since(start) > backoff.Max {
			backoff.Reset()
		}
		if backoff.Sleep(ctx) != nil {
			return
		}

		// A relay may be cut off from the cluster, or too old to relay.
		if to.relayed {
			c.unresponsive.add(to.addr)
			c.checkInBackground(to.addr)
		}

		_ = c.refresh(ctx) // on an error, try the previous leader again
		if to.addr != "" && c.pathTo(shard) == to {
			c.awaitProbe(ctx, to.addr)
		}
	}
}

// leaderConn is a grpc.ClientConnInterface that sends calls along a path to a shard's leader.
type leaderConn struct {
	c  *Conn
	to path
}

func (l leaderConn) node() (*grpc.ClientConn, error) {
	if l.to.addr == "" {
		return nil, errNoLeader
	}
	return l.c.node(l.to.addr)
}

// Invoke implements grpc.ClientConnInterface.
func (l leaderConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	conn, err := l.node()
	if err != nil {
		return err
	}
	return conn.Invoke(ctx, method, req, resp, opts...)
}

// NewStream implements grpc.ClientConnInterface. It fails if there is no connection within connectTimeout.
func (l leaderConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	conn, err := l.node()
	if err != nil {
		return nil, err
	}

	if l.to.relayed {
		ctx = WithHeader(ctx, pb.HeaderRelay, "yes")
	}

	ctx, cancel := context.WithCancelCause(ctx)
	connectTimer := time.AfterFunc(connectTimeout, func() { cancel(context.DeadlineExceeded) })
	done := l.c.trackStream(conn)
	st, err := conn.NewStream(ctx, desc, method, append(slices.Clip(opts), grpc.OnFinish(func(error) { done() }))...)
	if !connectTimer.Stop() && err == nil {
		err = context.DeadlineExceeded
	}
	if err != nil {
		done()
		cancel(err)
		return nil, err
	}
	return st, nil
}

var errNoLeader = errors.New("the shard has no leader")

package conn

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// watchDelay is the time before the first watch of the nodes. It spares short commands the stream.
	watchDelay = time.Second
	// minWatchBackoff is the shortest time between two watches.
	minWatchBackoff = 200 * time.Millisecond
)

// watchNodes keeps a stream to one node, until ctx ends. The client must learn of new addresses before those that it knows go away.
func (c *Conn) watchNodes(ctx context.Context) {
	for pause := watchDelay; sleep.For(ctx, pause) == nil; {
		begun := time.Now()
		hasStopped := errors.Is(c.watchAnyNode(ctx), io.EOF)
		if hasStopped || time.Since(begun) > maxMapAge {
			pause = minWatchBackoff
		} else {
			pause = min(2*pause, maxMapAge) // nodes may refuse the stream, or close idle connections to make room
		}
	}
}

// watchAnyNode tries random nodes until one answers. It returns why the last stream has ended.
func (c *Conn) watchAnyNode(ctx context.Context) (err error) {
	addrs := c.routes.Load().addrs
	order := rand.Perm(len(addrs))
	for _, i := range order[:min(len(order), maxFanout)] {
		var hasAnswered bool
		if hasAnswered, err = c.watchAt(ctx, addrs[i]); hasAnswered {
			break // addrs may be outdated by now
		}
	}
	return err
}

// watchAt makes refreshLoop fetch the cluster map whenever a node announces other addresses. It returns why the stream has ended.
func (c *Conn) watchAt(ctx context.Context, addr string) (hasAnswered bool, _ error) {
	node, err := c.node(addr)
	if err != nil {
		return false, err
	}

	st, err := pb.NewDataClient(node).WatchNodes(ctx, &pb.WatchNodesRequest{})
	if err != nil {
		return false, err
	}

	for {
		announced, err := st.Recv()
		if err != nil {
			return hasAnswered, err
		}

		hasAnswered = true
		known := slices.Sorted(slices.Values(c.routes.Load().addrs))
		if !slices.Equal(announced.GrpcAddrs, known) {
			c.refreshSoon()
		}
	}
}

// retireFormerNodes ends the connections to nodes that have left or moved. gRPC would go on dialling them.
func (c *Conn) retireFormerNodes() {
	wanted := c.candidates(c.routes.Load().addrs)
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return
	}

	for addr, conn := range c.conns {
		// A node that is connected may be newer than the map.
		if !slices.Contains(wanted, addr) && conn.GetState() != connectivity.Ready {
			c.retireLocked(addr)
		}
	}
}

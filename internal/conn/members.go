package conn

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// watchDelay postpones the first watch, so that short-lived clients such as CLI commands never open the stream.
	watchDelay = time.Second
	// minWatchBackoff is the minimum time between two watches.
	minWatchBackoff = 200 * time.Millisecond
)

// watchNodes watches the cluster's membership through a stream to one node, until ctx ends. When nodes are replaced, the client must
// learn the new addresses while at least one known address still works.
func (c *Conn) watchNodes(ctx context.Context) {
	// The backoff is for nodes that reject the stream or evict idle connections.
	backoff := sleep.Backoff{Min: watchDelay, Max: maxMapAge}
	for backoff.Sleep(ctx) == nil {
		start := time.Now()
		closedCleanly := errors.Is(c.watchAnyNode(ctx), io.EOF)
		if closedCleanly || time.Since(start) > maxMapAge {
			backoff = sleep.Backoff{Min: minWatchBackoff, Max: maxMapAge}
		}
	}
}

// watchAnyNode tries random nodes until one responds, and returns the error that ended the last stream.
func (c *Conn) watchAnyNode(ctx context.Context) (err error) {
	addrs := c.shuffledAddrs()
	for _, addr := range addrs[:min(len(addrs), maxFanout)] {
		var responded bool
		if responded, err = c.watchAt(ctx, addr); responded {
			break // addrs may be stale by now
		}
	}
	return err
}

// watchAt watches the node at addr and requests a refresh whenever the node announces addresses that differ from the known ones.
// It returns whether the node sent anything, and the error that ended the stream.
func (c *Conn) watchAt(ctx context.Context, addr string) (responded bool, _ error) {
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
			return responded, err
		}

		responded = true
		known := slices.Sorted(slices.Values(c.routes.Load().addrs))
		if !slices.Equal(announced.GrpcAddrs, known) {
			c.refreshSoon()
		}
	}
}

// retireFormerNodes closes the connections to nodes that have left or changed address. gRPC would otherwise redial them forever.
func (c *Conn) retireFormerNodes() {
	wanted := c.candidates(c.routes.Load().addrs)
	c.reachability.retain(wanted)

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return
	}

	for addr, conn := range c.conns {
		// Keep working connections: the node may have joined after the map was fetched.
		if !slices.Contains(wanted, addr) && conn.GetState() != connectivity.Ready {
			c.retireLocked(addr)
		}
	}
}

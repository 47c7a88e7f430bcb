package conn

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// watchPause is the time before each round of watchNodes. It also spares short commands the stream.
const watchPause = time.Second

// watchNodes keeps a stream to one node, until ctx ends. The client must learn of new addresses before those that it knows go away.
func (c *Conn) watchNodes(ctx context.Context) {
	for pause := watchPause; sleep.For(ctx, pause) == nil; {
		pause = watchPause
		addrs := c.routes.Load().addrs
		for _, i := range rand.Perm(len(addrs))[:min(len(addrs), mostAsked)] {
			err := c.watchAt(ctx, addrs[i])
			if code := status.Code(err); Denial(err) != nil || code == codes.Unimplemented || code == codes.ResourceExhausted {
				pause = mapAge // a refusal is likely to last
				break
			}
		}
	}
}

// watchAt makes keepMap fetch the cluster map whenever a node announces other addresses. It returns why the stream has ended.
func (c *Conn) watchAt(ctx context.Context, addr string) error {
	node, err := c.node(addr)
	if err != nil {
		return err
	}
	st, err := pb.NewDataClient(node).WatchNodes(ctx, &pb.WatchNodesRequest{})
	if err != nil {
		return err
	}
	for {
		announced, err := st.Recv()
		if err != nil {
			return err
		}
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

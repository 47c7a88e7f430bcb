package console

import (
	"context"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// A page that is still loading after probeDelay probes all nodes, and waits up to probeTimeout for them.
const (
	probeDelay   = 150 * time.Millisecond
	probeTimeout = 300 * time.Millisecond
)

// watchUnresponsive records unresponsive nodes in r until stop is called, so that the page can list them. Gossip takes seconds to
// detect a failure, so if the page loads slowly, the nodes are also probed directly.
func (h *handler) watchUnresponsive(r *page.Request) (stop func()) {
	if r.Principal == nil {
		return func() {}
	}

	gossip, ok := h.env.Node.(interface{ Alive(nodeID string) bool })
	if t := h.env.Node.Topology(); ok && t != nil {
		for i := range t.Nodes {
			if n := &t.Nodes[i]; n.State != catalog.Removed && !gossip.Alive(n.ID) {
				r.AddUnresponsiveNodes(n.Name)
			}
		}
	}

	loadCtx, cancel := context.WithCancel(r.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		if sleep.For(loadCtx, probeDelay) != nil {
			return
		}

		ctx, cancel := context.WithTimeout(loadCtx, probeTimeout)
		defer cancel()

		if resp, _ := pb.NewMonitorClient(h.env.API).QueryMetrics(ctx, &pb.QueryMetricsRequest{}); loadCtx.Err() == nil {
			r.AddUnresponsiveNodes(resp.GetSilent()...)
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}

package console

import (
	"context"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// A page that is still loading after probeAfter asks all nodes for a sign of life, and waits probeFor.
const (
	probeAfter = 150 * time.Millisecond
	probeFor   = 300 * time.Millisecond
)

// findSilent makes a page name the nodes that do not answer, until the page calls stop. Gossip needs seconds to notice
// them, so a slow page also asks.
func (h *handler) findSilent(r *page.Request) (stop func()) {
	if r.Principal == nil {
		return func() {}
	}

	gossip, ok := h.env.Node.(interface{ Alive(nodeID string) bool })
	if t := h.env.Node.Topology(); ok && t != nil {
		for i := range t.Nodes {
			if n := &t.Nodes[i]; n.State != catalog.Removed && !gossip.Alive(n.ID) {
				r.Silent(n.Name)
			}
		}
	}

	loading, cancel := context.WithCancel(r.Context())
	var work sync.WaitGroup
	work.Go(func() {
		select {
		case <-loading.Done():
			return
		case <-time.After(probeAfter):
		}

		ctx, cancel := context.WithTimeout(loading, probeFor)
		defer cancel()

		if answer, _ := pb.NewMonitorClient(h.env.API).QueryMetrics(ctx, &pb.QueryMetricsRequest{}); loading.Err() == nil {
			r.Silent(answer.GetSilent()...)
		}
	})

	return func() {
		cancel()
		work.Wait()
	}
}

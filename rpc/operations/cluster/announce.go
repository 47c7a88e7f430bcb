package cluster

import (
	"slices"
	"sync"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// announcer streams the nodes' addresses to SDKs. Catalog changes that do not affect the addresses do not wake the streams.
type announcer struct {
	topology func() *catalog.Topology
	closing  <-chan struct{} // closed when streams must end

	mu      sync.Mutex
	addrs   []string      // sorted; replaced as a whole
	changed chan struct{} // closed when addrs is replaced
}

func newAnnouncer(topology func() *catalog.Topology, closing <-chan struct{}) *announcer {
	return &announcer{topology: topology, closing: closing, changed: make(chan struct{})}
}

// update reads the addresses, and wakes the streams if they have changed.
func (a *announcer) update() {
	a.mu.Lock()
	defer a.mu.Unlock()

	t := a.topology()
	if t == nil {
		return
	}

	var addrs []string
	for _, n := range t.Members() {
		addrs = append(addrs, n.GRPC)
	}

	slices.Sort(addrs)
	if !slices.Equal(addrs, a.addrs) {
		a.addrs = addrs
		close(a.changed)
		a.changed = make(chan struct{})
	}
}

// WatchNodes streams the gRPC addresses of all members: once at the start, and again whenever they change.
func (a *announcer) WatchNodes(st grpc.BidiStreamingServer[pb.WatchNodesRequest, pb.WatchNodesResponse]) error {
	if _, err := st.Recv(); err != nil {
		return err
	}

	a.update() // the catalog may not have changed since the node started
	for {
		a.mu.Lock()
		addrs := a.addrs
		changed := a.changed
		a.mu.Unlock()

		if len(addrs) == 0 {
			return serve.ErrNoTopology
		}
		if err := st.Send(&pb.WatchNodesResponse{GrpcAddrs: addrs}); err != nil {
			return err
		}

		select {
		case <-changed:
		case <-a.closing:
			return nil
		case <-st.Context().Done():
			return nil
		}
	}
}

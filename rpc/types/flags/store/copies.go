package store

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// topicCopy asks a node for the NodeCopy of a set.
	topicCopy   = "flags/copy"
	copyTimeout = 400 * time.Millisecond

	// The maximum numbers of open and of closed watches that a node lists for a set.
	listedOpen, listedEnded = 20, 10
	// A node remembers recently closed watches, because an SDK that cannot reconnect keeps evaluating its last rules.
	keptEnded = 1024
	endedAge  = 24 * time.Hour
)

// watches tracks the open and recently closed streams of all sets on a node.
type watches struct {
	mu    sync.Mutex // guards the fields below and watch.done
	open  map[*watch]bool
	ended []*watch // oldest first
}

type watch struct {
	id                        ID
	client, address, protocol string
	started, ended            *timestamppb.Timestamp
	revision                  atomic.Uint32
}

// Track registers a stream so that ListCopies reports it. The caller must call sent with each revision that it has sent, and
// end when the stream closes.
func (s *Store) Track(ctx context.Context, id ID, protocol string) (sent func(revision uint32), end func()) {
	w := &watch{id: id, protocol: protocol, started: timestamppb.Now()}
	all := &s.watches
	if p := access.From(ctx); p != nil {
		w.client = p.Name
	}

	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		w.address = p.Addr.String()
	}

	all.mu.Lock()
	defer all.mu.Unlock()

	all.open[w] = true
	return w.revision.Store, func() {
		all.mu.Lock()
		defer all.mu.Unlock()
		delete(all.open, w)
		w.ended = timestamppb.Now()
		all.ended = append(all.ended[max(len(all.ended)+1-keptEnded, 0):], w)
	}
}

func (w *watch) describe() *pb.Watcher {
	return &pb.Watcher{Client: w.client, Address: w.address, Protocol: w.protocol, Revision: w.revision.Load(), StartedAt: w.started, EndedAt: w.ended}
}

func (all *watches) of(id ID) (open, ended []*pb.Watcher) {
	all.mu.Lock()
	defer all.mu.Unlock()

	for w := range all.open {
		if w.id == id {
			open = append(open, w.describe())
		}
	}

	for _, w := range slices.Backward(all.ended) {
		if w.id == id && len(ended) < listedEnded && time.Since(w.ended.AsTime()) < endedAge {
			ended = append(ended, w.describe())
		}
	}
	return open, ended
}

// describeCopy handles topicCopy. It lists the watchers with the oldest revisions first.
func (s *Store) describeCopy(set []byte) ([]byte, error) {
	id := idOf(string(set))
	open, ended := s.watches.of(id)
	slices.SortFunc(open, func(a, b *pb.Watcher) int {
		return cmp.Or(cmp.Compare(a.Revision, b.Revision), b.StartedAt.AsTime().Compare(a.StartedAt.AsTime()), cmp.Compare(a.Address, b.Address))
	})

	_, led := s.node.CatalogStatus()
	c := &pb.NodeCopy{Revision: s.replica(id).set.Revision(), Isolated: !led, Watching: uint32(len(open))}
	c.Watchers = slices.Concat(open[:min(len(open), listedOpen)], ended)
	return proto.Marshal(c)
}

// ListCopies asks all nodes for their revision of a set and for its watchers. It needs no leader.
func (s *Store) ListCopies(ctx context.Context, req *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	id, err := ParseID(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	t := s.node.Topology()
	if t == nil {
		return nil, serve.ErrNoTopology
	}

	ctx, cancel := context.WithTimeout(ctx, copyTimeout)
	defer cancel()

	responses := s.node.Gather(ctx, topicCopy, []byte(id.String()))
	resp := &pb.ListCopiesResponse{}
	for i := range t.Nodes {
		n := &t.Nodes[i]
		c := &pb.NodeCopy{}
		if body, ok := responses[n.ID]; ok && proto.Unmarshal(body, c) == nil {
			c.Node = n.Name
			resp.Nodes = append(resp.Nodes, c)
			resp.Revision = max(resp.Revision, c.Revision)
		} else if n.State != catalog.Removed {
			resp.Silent = append(resp.Silent, n.Name)
		}

		// Read-only keys are often shipped in apps, so only clients with write access see who is watching.
		if !tenant.From(ctx, access.Write, access.Flags).Has(id.String()) {
			for _, w := range c.Watchers {
				w.Client = ""
				w.Address = ""
			}
		}
	}

	slices.SortFunc(resp.Nodes, func(a, b *pb.NodeCopy) int { return cmp.Compare(a.Node, b.Node) })
	slices.Sort(resp.Silent)
	return resp, nil
}

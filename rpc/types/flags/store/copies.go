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
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// topicCopy is the node-to-node topic that asks a node which revision of a flag set it has, and which clients watch the set.
	// The response is a pb.NodeCopy.
	topicCopy   = "flags/copy"
	copyTimeout = 400 * time.Millisecond

	// The maximum numbers of open and of closed watches that a node lists for a set.
	maxListedOpen, maxListedClosed = 20, 10
	// A node remembers up to maxClosedWatches closed watches for closedWatchTTL, because an SDK that cannot reconnect keeps
	// evaluating the last revision that it received, which operators need to see.
	maxClosedWatches = 1024
	closedWatchTTL   = 24 * time.Hour
)

// watches tracks the open and recently closed streams of all sets on a node.
type watches struct {
	mu    sync.Mutex // guards the fields below and watch.ended
	open  map[*watch]bool
	ended []*watch // oldest first
}

// watch describes one stream to an SDK or provider, for ListCopies.
type watch struct {
	id                        ID
	client, address, protocol string
	started, ended            *timestamppb.Timestamp
	revision                  atomic.Uint32 // the last revision sent
}

// Track registers a stream so that ListCopies reports it. The caller must call markSent with each revision that it has sent,
// and untrack when the stream closes.
func (s *Store) Track(ctx context.Context, id ID, protocol string) (markSent func(revision uint32), untrack func()) {
	w := &watch{id: id, protocol: protocol, started: timestamppb.Now()}
	registry := &s.watches
	if p := access.From(ctx); p != nil {
		w.client = p.Name
	}

	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		w.address = p.Addr.String()
	}

	registry.mu.Lock()
	defer registry.mu.Unlock()

	registry.open[w] = true
	return w.revision.Store, func() {
		registry.mu.Lock()
		defer registry.mu.Unlock()
		delete(registry.open, w)
		w.ended = timestamppb.Now()
		registry.ended = append(registry.ended[max(len(registry.ended)+1-maxClosedWatches, 0):], w)
	}
}

func (w *watch) describe() *pb.Watcher {
	return &pb.Watcher{Client: w.client, Address: w.address, Protocol: w.protocol, Revision: w.revision.Load(), StartedAt: w.started, EndedAt: w.ended}
}

// list returns the open and the recently closed watches of a set.
func (registry *watches) list(id ID) (open, ended []*pb.Watcher) {
	registry.mu.Lock()
	defer registry.mu.Unlock()

	for w := range registry.open {
		if w.id == id {
			open = append(open, w.describe())
		}
	}

	for _, w := range slices.Backward(registry.ended) {
		if w.id == id && len(ended) < maxListedClosed && time.Since(w.ended.AsTime()) < closedWatchTTL {
			ended = append(ended, w.describe())
		}
	}
	return open, ended
}

// describeCopy handles topicCopy. It lists the watchers with the oldest revisions first.
func (s *Store) describeCopy(set []byte) ([]byte, error) {
	id := idOf(string(set))
	open, ended := s.watches.list(id)
	slices.SortFunc(open, func(a, b *pb.Watcher) int {
		return cmp.Or(cmp.Compare(a.Revision, b.Revision), b.StartedAt.AsTime().Compare(a.StartedAt.AsTime()), cmp.Compare(a.Address, b.Address))
	})

	_, hasLeader := s.node.CatalogStatus()
	c := &pb.NodeCopy{Revision: s.published(id).set.Revision(), Isolated: !hasLeader, Watching: uint32(len(open))}
	c.Watchers = slices.Concat(open[:min(len(open), maxListedOpen)], ended)
	return proto.Marshal(c)
}

// ListCopies asks all nodes for their revision of a set and for its watchers. It needs no leader.
func (s *Store) ListCopies(ctx context.Context, req *pb.ListCopiesRequest) (*pb.ListCopiesResponse, error) {
	id, err := ParseID(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, copyTimeout)
	defer cancel()

	resp := &pb.ListCopiesResponse{}
	resp.Silent = serve.GatherEach(ctx, s.node, topicCopy, []byte(id.String()), func(node string, body []byte) error {
		c := &pb.NodeCopy{}
		if err := proto.Unmarshal(body, c); err != nil {
			return err
		}

		// Read-only keys are often shipped in apps, so only clients with write access see who is watching.
		if !tenant.From(ctx, access.Write, access.Flags).Has(id.String()) {
			for _, w := range c.Watchers {
				w.Client = ""
				w.Address = ""
			}
		}

		c.Node = node
		resp.Nodes = append(resp.Nodes, c)
		resp.Revision = max(resp.Revision, c.Revision)
		return nil
	})

	slices.SortFunc(resp.Nodes, func(a, b *pb.NodeCopy) int { return cmp.Compare(a.Node, b.Node) })
	return resp, nil
}

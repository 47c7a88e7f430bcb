package conn

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// routes is the routing table: the cluster's nodes, shards and leaders. It is immutable, so readers need no lock. updateRoutes
// and setLeader replace it as a whole.
type routes struct {
	cluster   string            // cluster id
	shards    []*pb.ShardInfo   // sorted by first slot
	addrs     []string          // addresses of all nodes, live ones first
	live      int               // number of live nodes
	shared    map[string]bool   // set of addresses that several live nodes advertise, such as that of a load balancer
	httpAddrs []string          // HTTP addresses of the live nodes
	byNode    map[string]string // addresses by node id
	leaders   map[uint32]string // leaders' addresses by shard
}

// shardAt returns the shard that owns a hash slot.
func (r *routes) shardAt(slot uint16) uint32 {
	i, found := slices.BinarySearchFunc(r.shards, slot, func(s *pb.ShardInfo, slot uint16) int { return int(s.FirstSlot) - int(slot) })
	if !found {
		i--
	}
	return r.shards[i].Shard
}

// ClusterID returns the id of the cluster.
func (c *Conn) ClusterID() string { return c.routes.Load().cluster }

// Shards returns the shards of the cluster in the order of their slots.
func (c *Conn) Shards() []uint32 {
	var list []uint32
	for _, s := range c.routes.Load().shards {
		list = append(list, s.Shard)
	}
	return list
}

// ShardOf returns the shard of a routing key.
func (c *Conn) ShardOf(routingKey string) uint32 {
	return c.ShardAt(routing.Slot(routingKey))
}

// ShardAt returns the shard that owns a hash slot.
func (c *Conn) ShardAt(slot uint16) uint32 { return c.routes.Load().shardAt(slot) }

// usableAddrs returns the addresses for calls that any node can serve, in the order in which to try them. The list may be empty.
func (c *Conn) usableAddrs() []string { return c.usable(c.routes.Load().addrs) }

// shuffledAddrs is like usableAddrs, but has the live nodes in random order, which spreads streams over them.
func (c *Conn) shuffledAddrs() []string {
	r := c.routes.Load()
	members := slices.Clone(r.addrs)
	rand.Shuffle(r.live, func(i, j int) { members[i], members[j] = members[j], members[i] })
	return c.usable(members)
}

// usable returns the candidates with the unreachable ones last. It omits nodes that a recovery has excluded, because they would
// serve stale data.
func (c *Conn) usable(members []string) []string {
	addrs := slices.DeleteFunc(c.candidates(members), func(addr string) bool {
		_, excluded := c.excluded.Load(addr)
		return excluded && len(members) > 0 && !slices.Contains(members, addr)
	})

	// Until an advertised address has responded, they may all be on a network that the client cannot reach.
	if !slices.ContainsFunc(members, c.reachability.responds) {
		responding, others := partition(addrs, c.reachability.responds)
		addrs = c.unresponsive.moveToEnd(append(responding, others...))
	}

	unreachable, others := partition(addrs, c.reachability.isUnreachable)
	return append(others, unreachable...)
}

// errNoUsableAddr is the error of a call while usableAddrs is empty.
var errNoUsableAddr = status.Error(codes.Unavailable, "the configured addresses lead to nodes that the cluster was recovered without")

// candidates returns the addresses that the client may dial, in the order in which to try them: the members, then the configured
// addresses. Recently unresponsive nodes are moved to the end.
func (c *Conn) candidates(members []string) []string {
	addrs, _ := partition(members, c.mayDial)
	for _, a := range c.cfg.Addrs {
		if !slices.Contains(addrs, a) {
			addrs = append(addrs, a)
		}
	}
	return c.unresponsive.moveToEnd(addrs)
}

// Nodes yields a connection to each node that the client may dial. Live nodes come first, in random order.
func (c *Conn) Nodes() iter.Seq[grpc.ClientConnInterface] {
	return func(yield func(grpc.ClientConnInterface) bool) {
		for _, addr := range c.shuffledAddrs() {
			if node, err := c.node(addr); err == nil && !yield(node) {
				return
			}
		}

		c.refreshSoon() // the caller has tried every node, so the nodes or the whole cluster may have been replaced
	}
}

// updateRoutes builds a new routing table from several nodes' maps. The node list comes from the map with the highest epoch, with
// ties going to the one with the most live nodes. Each shard's leader comes from the map with the highest Raft term for that
// shard. Splits that the client already knows of are kept, even if none of the maps shows them.
func (c *Conn) updateRoutes(maps []*pb.ClusterMapResponse) {
	m := slices.MaxFunc(maps, func(a, b *pb.ClusterMapResponse) int {
		return cmp.Or(cmp.Compare(a.Epoch, b.Epoch), cmp.Compare(nodesUp(a), nodesUp(b)))
	})

	r := &routes{
		cluster: m.ClusterId,
		shared:  make(map[string]bool),
		byNode:  make(map[string]string),
		leaders: make(map[uint32]string),
	}

	var down []string
	for _, n := range m.Nodes {
		r.byNode[n.NodeId] = n.GrpcAddr
		if n.State == stateUp {
			if slices.Contains(r.addrs, n.GrpcAddr) {
				r.shared[n.GrpcAddr] = true
			}
			r.addrs = append(r.addrs, n.GrpcAddr)
			r.httpAddrs = append(r.httpAddrs, n.HttpAddr)
		} else {
			down = append(down, n.GrpcAddr)
		}
	}

	r.live = len(r.addrs)
	r.addrs = append(r.addrs, down...)

	old := c.routes.Load()
	r.setShards(maps, old)
	c.routes.Store(r)

	if clusterid.Replaces(r.cluster, old.cluster) {
		for _, addr := range old.addrs {
			c.excluded.Store(addr, true) // usableAddrs still returns the survivors, because they are in the map
		}
	}

	c.mu.Lock()
	if c.refreshedAt.IsZero() {
		close(c.online)
	}
	c.refreshedAt = time.Now()
	c.mu.Unlock()
}

// setShards fills in r.shards and r.leaders from the maps of r's cluster and from the previous routes.
func (r *routes) setShards(maps []*pb.ClusterMapResponse, old *routes) {
	var reported []*pb.ShardInfo
	for _, m := range maps {
		if m.ClusterId == r.cluster {
			reported = append(reported, m.Shards...)
		}
	}

	terms := make(map[uint32]uint64)
	listed := make(map[uint32]bool)
	for _, s := range reported {
		listed[s.Shard] = true
		if addr := r.byNode[s.Leader]; addr != "" && s.Term >= terms[s.Shard] {
			r.leaders[s.Shard] = addr
			terms[s.Shard] = s.Term
		}
	}

	if old.cluster != r.cluster {
		r.shards = mergeShards(reported)
		return
	}

	r.shards = mergeShards(slices.Concat(old.shards, reported))
	for _, s := range r.shards {
		// If no map reports a leader for the shard, guess one. A shard created by a split usually elects its parent's leader, and a shard
		// that these nodes have not heard of keeps the leader that it had.
		before := old.shardAt(uint16(s.FirstSlot))
		isNew := before != s.Shard
		if r.leaders[s.Shard] == "" && (isNew || !listed[s.Shard]) {
			r.leaders[s.Shard] = old.leaders[before]
		}
	}
}

const stateUp = "up"

func nodesUp(m *pb.ClusterMapResponse) (n int) {
	for _, node := range m.Nodes {
		if node.State == stateUp {
			n++
		}
	}
	return n
}

// setLeader applies a leader hint from a node to the routing table.
func (c *Conn) setLeader(shard uint32, addr string) {
	for {
		old := c.routes.Load()
		if old.leaders[shard] == addr {
			return
		}

		r := *old
		r.leaders = make(map[uint32]string, len(old.leaders))
		maps.Copy(r.leaders, old.leaders)

		r.leaders[shard] = addr
		if c.routes.CompareAndSwap(old, &r) {
			return
		}
	}
}

// Invoke implements grpc.ClientConnInterface for calls that do not use frames. It sends the call to the first reachable node. A
// call that was sent is never resent here: if the connection is then lost, the error is an ErrOutcomeUnknown.
func (c *Conn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	err := errNoUsableAddr
	for _, addr := range c.usableAddrs() {
		var conn *grpc.ClientConn
		if conn, err = c.node(addr); err != nil {
			return err
		}

		if to, ok := ctx.Value(destinationKey{}).(*destination); ok {
			to.set(endpoint{addr: addr, conn: conn})
		}

		var sentTo peer.Peer // set if there was a connection
		start := time.Now()
		err = conn.Invoke(ctx, method, req, resp, append(slices.Clip(opts), grpc.Peer(&sentTo))...)
		s := status.Convert(err)

		// gRPC reports a request that it cannot encode, such as text that is not UTF-8, as an internal error.
		if m, ok := req.(proto.Message); ok && s.Code() == codes.Internal {
			if _, encodeErr := codec.Marshal(m); encodeErr != nil {
				return status.Errorf(codes.InvalidArgument, "malformed request: %v", encodeErr)
			}
		}

		// Missing a short deadline does not show that the node is unresponsive, so it only triggers a health check.
		timedOut := s.Code() == codes.DeadlineExceeded && time.Since(start) >= hedgeDelay
		if s.Code() == codes.Unavailable || timedOut {
			c.avoid(addr)
		} else if s.Code() == codes.DeadlineExceeded {
			c.checkInBackground(addr)
		}

		switch {
		case s.Code() != codes.Unavailable || len(s.Details()) > 0: // only errors from a node have details
			return err
		case sentTo.Addr != nil:
			return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
		}
	}

	return err
}

// NewStream implements grpc.ClientConnInterface. The stream goes to the first node that can be reached.
func (c *Conn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	err := errNoUsableAddr
	for _, addr := range c.usableAddrs() {
		var conn *grpc.ClientConn
		if conn, err = c.node(addr); err != nil {
			return nil, err
		}

		var stream grpc.ClientStream
		done := c.trackStream(conn)
		stream, err = conn.NewStream(ctx, desc, method, append(slices.Clip(opts), grpc.OnFinish(func(error) { done() }))...)
		if err != nil {
			done()
		}

		if status.Code(err) != codes.Unavailable {
			return stream, err
		}
		c.unresponsive.add(addr)
	}
	return nil, err
}

package raftnet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/node/lineage"
)

// maxNodeID is the maximum length of a node id in bytes. Ids are logged, and unauthenticated clients can send any text.
const maxNodeID = 64

// gRPC metadata keys with which a node identifies itself on every call and stream.
const (
	headerNode    = "holdfast-node"
	headerCluster = "holdfast-cluster"
	headerRun     = "holdfast-run" // see run.go
	headerAddr    = "holdfast-address"
	headerHistory = "holdfast-history" // history of the sender's data directory; see package lineage
	headerSeen    = "holdfast-seen"    // the receiver's latest lineage.Mark that the sender has seen
)

// withIdentity returns a context with this node's identity headers, for a request to the given node.
func (n *Net) withIdentity(ctx context.Context, to string) context.Context {
	return metadata.AppendToOutgoingContext(ctx,
		headerNode, n.cfg.NodeID,
		headerCluster, n.cfg.ClusterID(),
		headerRun, n.runID,
		headerAddr, n.cfg.Addr,
		headerHistory, n.cfg.Lineage.History().String(),
		headerSeen, lineage.History{n.cfg.Lineage.LastSeen(to)}.String(),
	)
}

// PeerInfo identifies the node that sent a request.
type PeerInfo struct {
	NodeID string // as claimed by the node; verified only for members
	Key    string // public key, verified by the TLS handshake
	Addr   net.Addr

	conn *acceptedConn
}

// Statuses for rejected requests. The sender tells them apart by code; see checkExpelled. statusRejected omits the
// reason, which is only logged, so that unauthenticated clients learn nothing about the cluster.
var (
	statusRejected     = status.Error(codes.PermissionDenied, "rejected: see the log of the called node for the reason")
	statusRemoved      = status.Error(codes.FailedPrecondition, ErrRemoved.Error())
	statusStaleDataDir = status.Error(codes.DataLoss, ErrStaleDataDir.Error())
)

// authenticate identifies the sender of an incoming call or stream, and reports whether it is a member of this node's
// cluster. A node that has not joined any cluster is accepted with member set to false, and may call only the methods
// registered with HandleNonMember. All other non-members get a gRPC status error.
func (n *Net) authenticate(ctx context.Context) (from PeerInfo, member bool, err error) {
	md, _ := metadata.FromIncomingContext(ctx)
	header := func(key string) string {
		if v := md.Get(key); len(v) > 0 {
			return v[0]
		}
		return ""
	}

	from.NodeID = header(headerNode)
	if p, ok := grpcpeer.FromContext(ctx); ok {
		from.Addr = p.Addr
		if s, ok := p.AuthInfo.(peerIdentity); ok {
			from.Key = s.key
			from.conn = s.conn
		}
	}

	if from.Key == "" || from.NodeID == "" || len(from.NodeID) > maxNodeID {
		return from, false, n.reject(from.NodeID, errors.New("the peer's key or node id is missing or invalid"))
	}

	key, member := n.cfg.KeyOf(from.NodeID)
	ownCluster := n.cfg.ClusterID()
	peerCluster := header(headerCluster)
	switch {
	case ownCluster == "": // this node has not joined yet, which is expected and not worth logging
		return from, false, statusRejected
	case key == from.Key && !member:
		n.logRejection(from.NodeID, ErrRemoved)
		return from, false, statusRemoved
	case peerCluster == "":
		return from, false, nil
	case peerCluster != ownCluster:
		return from, false, n.reject(from.NodeID, fmt.Errorf("the peer belongs to cluster %.50q", peerCluster))
	case key == "":
		return from, false, n.reject(from.NodeID, errUnknownPeer)
	case key != from.Key:
		return from, false, n.reject(from.NodeID, errors.New("the peer's key does not match its node id"))
	}

	// The peer holds a member's key. It could still be running on a copy of that member's data directory.
	from.conn.admit()
	if err := n.checkRun(ctx, from.NodeID, header(headerRun), header(headerAddr)); err != nil {
		return from, true, err
	}
	return from, true, n.checkLineage(from.NodeID, lineage.Parse(header(headerHistory)), lineage.Parse(header(headerSeen)).Last())
}

// checkLineage returns an error if the peer or this node runs on an outdated copy of its data directory. Both are checked
// before any request is handled, because a single vote from such a node can lose committed writes.
func (n *Net) checkLineage(nodeID string, peerHistory lineage.History, seen lineage.Mark) error {
	if !n.cfg.Lineage.Accept(nodeID, peerHistory) {
		n.logRejection(nodeID, ErrStaleDataDir)
		return statusStaleDataDir
	}

	if n.cfg.Lineage != nil && !n.cfg.Lineage.History().Includes(seen) {
		n.checkExpelled(statusStaleDataDir)
		return statusRejected
	}
	return nil
}

// reauthInterval is how often the sender on a long-lived stream is authenticated again, in case it has been removed from
// the cluster. It is a variable so that tests can change it.
var reauthInterval = 5 * time.Second

// authenticateMember is like authenticate, but rejects all non-members.
func (n *Net) authenticateMember(ctx context.Context) (nodeID string, err error) {
	from, member, err := n.authenticate(ctx)
	if err == nil && !member {
		err = n.reject(from.NodeID, errors.New("the peer has not joined a cluster"))
	}
	return from.NodeID, err
}

// reject logs the reason for rejecting a request, and returns the status to send to the peer.
func (n *Net) reject(nodeID string, reason error) error {
	n.logRejection(nodeID, reason)
	return statusRejected
}

// errUnknownPeer is expected right after startup, before this node has learned the membership. The peer retries.
var errUnknownPeer = errors.New("the peer is not a known member")

// rejectionLogInterval is the minimum time between log messages about rejections, because rejected nodes keep retrying.
const rejectionLogInterval = 10 * time.Second

// logRejection counts a rejected request, and logs it unless another was logged within rejectionLogInterval.
func (n *Net) logRejection(nodeID string, err error) {
	n.mu.Lock()
	n.rejections.count++
	count := n.rejections.count
	now := time.Now()
	shouldLog := now.Sub(n.rejections.logged) >= rejectionLogInterval
	if shouldLog {
		n.rejections.logged = now
		n.rejections.count = 0
	}
	n.mu.Unlock()

	if !shouldLog {
		return
	}

	level := slog.LevelWarn
	if errors.Is(err, errUnknownPeer) {
		level = slog.LevelInfo
	}
	n.log.Log(context.Background(), level, "rejected a peer request", "peer", nodeID, "error", err, "refused", count)
}

// checkExpelled calls Config.OnExpelled if err is a gRPC status meaning that this node was removed, has a stale data directory
// or is running twice. A peer's status can be trusted because the peer's key was verified in the TLS handshake.
func (n *Net) checkExpelled(err error) {
	var reason error
	switch s := status.Convert(err); s.Code() {
	case codes.FailedPrecondition:
		reason = ErrRemoved
	case codes.DataLoss:
		reason = ErrStaleDataDir
	case codes.AlreadyExists:
		reason = &DuplicateNodeError{s.Message()}
	}

	if reason != nil && n.cfg.OnExpelled != nil {
		n.expelOnce.Do(func() { n.cfg.OnExpelled(reason) })
	}
}

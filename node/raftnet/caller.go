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

// maxNodeID is the maximum length of a node id. Node ids are logged, and strangers can send any text.
const maxNodeID = 64

// Headers with which a node identifies itself in each request.
const (
	headerNode    = "holdfast-node"
	headerCluster = "holdfast-cluster"
	headerRun     = "holdfast-run" // see run.go
	headerAddr    = "holdfast-address"
	headerHistory = "holdfast-history" // of the sender's data directory; see package lineage
	headerSeen    = "holdfast-seen"    // the last mark of the receiver's data directory that the sender knows
)

func (n *Net) outgoing(ctx context.Context, to string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, headerNode, n.cfg.NodeID, headerCluster, n.cfg.ClusterID(), headerRun, n.run, headerAddr, n.cfg.Addr,
		headerHistory, n.cfg.Lineage.Own().String(), headerSeen, lineage.History{n.cfg.Lineage.Seen(to)}.String())
}

// Caller identifies the node that sent a request.
type Caller struct {
	NodeID string // not verified if the caller is not a member
	Key    string // public key; the caller has proved that it owns it
	Addr   net.Addr

	conn *acceptedConn
}

// Errors for refused requests. gRPC itself does not use their codes. They do not contain the reason, which is only
// logged, so that strangers learn nothing about the cluster.
var (
	refusal   = status.Error(codes.PermissionDenied, "refused: see the log of the called node for the reason")
	farewell  = status.Error(codes.FailedPrecondition, ErrRemoved.Error())
	olderCopy = status.Error(codes.DataLoss, ErrOlderCopy.Error())
)

// caller returns the node that sent a request, and whether it is a member of this node's cluster. A node that is not in
// any cluster is accepted as a stranger, which can only call methods of HandleOpen. Other nodes get an error.
func (n *Net) caller(ctx context.Context) (from Caller, member bool, err error) {
	md, _ := metadata.FromIncomingContext(ctx)
	first := func(key string) string {
		if v := md.Get(key); len(v) > 0 {
			return v[0]
		}
		return ""
	}

	from.NodeID = first(headerNode)
	if p, ok := grpcpeer.FromContext(ctx); ok {
		from.Addr = p.Addr
		if s, ok := p.AuthInfo.(peerIdentity); ok {
			from.Key = s.key
			from.conn = s.conn
		}
	}

	if from.Key == "" || from.NodeID == "" || len(from.NodeID) > maxNodeID {
		return from, false, n.refuse(from.NodeID, errors.New("it does not identify itself"))
	}

	key, member := n.cfg.KeyOf(from.NodeID)
	mine := n.cfg.ClusterID()
	theirs := first(headerCluster)
	switch {
	case mine == "": // this node has not joined yet; this is normal, so it is not logged
		return from, false, refusal
	case key == from.Key && !member:
		n.refused(from.NodeID, ErrRemoved)
		return from, false, farewell
	case theirs == "":
		return from, false, nil
	case theirs != mine:
		return from, false, n.refuse(from.NodeID, fmt.Errorf("it belongs to cluster %.50q", theirs))
	case key == "":
		return from, false, n.refuse(from.NodeID, errUnknown)
	case key != from.Key:
		return from, false, n.refuse(from.NodeID, errors.New("its key does not belong to that node"))
	}

	from.conn.admit()
	if err := n.checkRun(ctx, from.NodeID, first(headerRun), first(headerAddr)); err != nil {
		return from, true, err
	}
	return from, true, n.checkLineage(from.NodeID, lineage.Parse(first(headerHistory)), lineage.Parse(first(headerSeen)).Last())
}

// checkLineage returns an error if the data directory of the caller or of this node is an older copy. Both are checked
// before the first request, because a single vote of such a node can lose writes.
func (n *Net) checkLineage(nodeID string, theirs lineage.History, seen lineage.Mark) error {
	if !n.cfg.Lineage.Accept(nodeID, theirs) {
		n.refused(nodeID, ErrOlderCopy)
		return olderCopy
	}

	if n.cfg.Lineage != nil && !n.cfg.Lineage.Own().Includes(seen) {
		n.heed(olderCopy)
		return refusal
	}
	return nil
}

// checkAgain is how often the sender of a stream is checked again, because it may have been removed. Tests change it.
var checkAgain = 5 * time.Second

// sender returns the node that sent a request. It returns an error if the node is not a member.
func (n *Net) sender(ctx context.Context) (nodeID string, err error) {
	from, member, err := n.caller(ctx)
	if err == nil && !member {
		err = n.refuse(from.NodeID, errors.New("it is not in any cluster"))
	}
	return from.NodeID, err
}

// refuse logs why a request is refused, and returns the error for its sender.
func (n *Net) refuse(node string, reason error) error {
	n.refused(node, reason)
	return refusal
}

// errUnknown is harmless right after a start: the node does not know the members yet, and they try again.
var errUnknown = errors.New("this node does not know it, or not yet")

// refusalPause is the minimum time between two logged refusals, because refused nodes try again and again. The others
// are only counted.
const refusalPause = 10 * time.Second

// refused logs that a request was refused.
func (n *Net) refused(node string, err error) {
	n.mu.Lock()
	n.refusals.count++
	count, now := n.refusals.count, time.Now()

	tell := now.Sub(n.refusals.logged) >= refusalPause
	if tell {
		n.refusals.logged = now
		n.refusals.count = 0
	}

	n.mu.Unlock()

	if tell {
		level := slog.LevelWarn
		if errors.Is(err, errUnknown) {
			level = slog.LevelInfo
		}
		n.log.Log(context.Background(), level, "refused a request between nodes", "peer", node, "error", err, "refused", count)
	}
}

// heed calls OnExpelled if an error says that this process must stop. The error can be trusted, because the other node
// has proved its identity when the connection was opened.
func (n *Net) heed(err error) {
	var reason error
	switch s := status.Convert(err); s.Code() {
	case codes.FailedPrecondition:
		reason = ErrRemoved
	case codes.DataLoss:
		reason = ErrOlderCopy
	case codes.AlreadyExists:
		reason = &TwinError{s.Message()}
	}

	if reason != nil && n.cfg.OnExpelled != nil {
		n.expel.Do(func() { n.cfg.OnExpelled(reason) })
	}
}

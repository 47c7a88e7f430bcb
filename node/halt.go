package node

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/shard"
)

// skipRequest is the body of callSkip.
type skipRequest struct {
	Group uint32
	Index uint64
	Gone  []string // node IDs
}

// Skip resumes a group whose replicas have all halted at the entry with the given index, without executing that entry's command. leader
// is the node that Raft has elected, and gone lists the nodes whose response is not required. Skip depends on no other group, so it
// also works for the catalog.
func (n *Node) Skip(ctx context.Context, leader string, group uint32, index uint64, gone []string) error {
	request, err := json.Marshal(skipRequest{group, index, gone})
	if err != nil {
		return fmt.Errorf("skip: %w", err)
	}

	rejection, err := n.net.Call(ctx, leader, callSkip, request)
	if err != nil {
		return fmt.Errorf("skip: %w: %v", fsm.ErrOutcomeUnknown, err) //nolint:errorlint // callers must not match the network error
	}
	if len(rejection) > 0 {
		return fsm.Errorf(fsm.Conflict, "%s: see holdfast cluster health", rejection)
	}
	return nil
}

// ResetTime sets a group's shard time to the clock of its leader, which is given as a node ID.
func (n *Node) ResetTime(ctx context.Context, leader string, group uint32) error {
	_, err := n.net.Call(ctx, leader, callResetTime, binary.AppendUvarint(nil, uint64(group)))
	return err
}

// repairHandler serves the leader's side of Node.Skip and Node.ResetTime.
type repairHandler struct {
	log        *slog.Logger
	group      groupFunc
	topology   topologyFunc
	clockWrong func() bool
}

// serveSkip handles callSkip. The response is empty on success, and otherwise the reason for the rejection.
func (h *repairHandler) serveSkip(ctx context.Context, request []byte) ([]byte, error) {
	var req skipRequest
	if err := json.Unmarshal(request, &req); err != nil {
		return nil, fmt.Errorf("skip: %w", err)
	}

	err := errNoLeader
	if g, ok := h.group(req.Group); ok {
		err = g.Skip(ctx, req.Index, func(replicaID string) bool {
			node := catalog.NodeOf(replicaID)
			return isRemoved(h.topology(), node) || slices.Contains(req.Gone, node)
		})
	}

	if err == nil || errors.Is(err, fsm.ErrOutcomeUnknown) {
		return nil, err
	}
	return []byte(err.Error()), nil
}

// serveResetTime handles callResetTime.
func (h *repairHandler) serveResetTime(ctx context.Context, request []byte) ([]byte, error) {
	group, used := binary.Uvarint(request)
	if used <= 0 {
		return nil, errors.New("malformed request to reset shard time")
	}

	g, ok := h.group(uint32(group))
	switch {
	case !ok:
		return nil, errNoLeader
	case h.clockWrong():
		return nil, errors.New("the leader's clock is wrong")
	}

	h.log.Warn("an operator sets shard time to this node's clock", "group", group, "ahead", g.Status().Ahead)
	return nil, g.ResetTime(ctx)
}

// serveFetchState writes a copy of a local replica's state to w, for a peer that called messenger.fetchState.
func (r *replicaSet) serveFetchState(request []byte, w io.Writer) error {
	var req shard.StateRequest
	if err := json.Unmarshal(request, &req); err != nil {
		return fmt.Errorf("lend a state: %w", err)
	}

	g, ok := r.group(req.Group)
	if !ok {
		return fmt.Errorf("this node has no replica of shard %d", req.Group)
	}
	return g.SendState(req, w)
}

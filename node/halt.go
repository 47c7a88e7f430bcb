package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/shard"
)

// callSkip asks the leader of a halted group to skip an entry.
const callSkip = "skip"

type skipRequest struct {
	Group uint32
	Index uint64
	Gone  []string // ids of nodes
}

// Skip makes a group go on without the command at which all its replicas have halted. leader is the node that Raft has
// elected. It needs no other group, so it also works for the catalog. gone has the ids of nodes that need not answer.
func (n *Node) Skip(ctx context.Context, leader string, group uint32, index uint64, gone []string) error {
	request, err := json.Marshal(skipRequest{group, index, gone})
	if err != nil {
		return fmt.Errorf("skip: %w", err)
	}

	answer, err := n.net.Call(ctx, leader, callSkip, request)
	if err != nil {
		return fmt.Errorf("skip: %w: %v", fsm.ErrOutcomeUnknown, err) //nolint:errorlint // callers must not match the network error
	}
	if len(answer) > 0 {
		return fsm.Errorf(fsm.Conflict, "%s: see holdfast cluster health", answer)
	}
	return nil
}

// serveSkip answers with the reason for a refusal, or with nothing.
func (n *Node) serveSkip(ctx context.Context, _ string, request []byte) ([]byte, error) {
	var q skipRequest
	if err := json.Unmarshal(request, &q); err != nil {
		return nil, fmt.Errorf("skip: %w", err)
	}

	err := errNoLeader
	if g, ok := n.Group(q.Group); ok {
		err = g.Skip(ctx, q.Index, func(replicaID string) bool {
			return n.isRemoved(replicaID) || slices.Contains(q.Gone, nodeOf(replicaID))
		})
	}

	if err == nil || errors.Is(err, fsm.ErrOutcomeUnknown) {
		return nil, err
	}
	return []byte(err.Error()), nil
}

// isRemoved reports whether the node of a replica was removed from the cluster.
func (n *Node) isRemoved(replicaID string) bool {
	t := n.topology.Load()
	if t == nil {
		return false
	}
	node, ok := t.Node(nodeOf(replicaID))
	return ok && node.State == catalog.Removed
}

// fetchState implements shard.Config.Fetch.
func (n *Node) fetchState(ctx context.Context, replicaID string, q shard.StateRequest, w io.Writer) error {
	request, err := json.Marshal(q)
	if err != nil {
		return fmt.Errorf("fetch a state: %w", err)
	}
	return n.net.Fetch(ctx, nodeOf(replicaID), request, w)
}

// lendState answers fetchState.
func (n *Node) lendState(request []byte, w io.Writer) error {
	var q shard.StateRequest
	if err := json.Unmarshal(request, &q); err != nil {
		return fmt.Errorf("lend a state: %w", err)
	}

	g, ok := n.Group(q.Group)
	if !ok {
		return fmt.Errorf("this node has no replica of shard %d", q.Group)
	}
	return g.LendState(q, w)
}

// haltOf returns where this node's replica of a group has halted, and what to do. It returns "" if it has not halted.
func (n *Node) haltOf(group uint32) string {
	g, ok := n.Group(group)
	if !ok {
		return ""
	}

	if fault := g.Halted(); fault != nil {
		return fmt.Sprintf("has halted at entry %d: see holdfast cluster health", fault.Index)
	}
	return ""
}

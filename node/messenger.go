package node

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/shard"
)

const (
	// callGather prefixes the method names of topics, to keep them apart from the node's own methods.
	callGather = "gather/"
	// gatherTimeout is how long a call to all members waits for the slowest one.
	gatherTimeout = 2 * time.Second
)

// HandleGather sets the handler for a topic of Gather, CallNode, CallAny and Broadcast.
func (n *Node) HandleGather(topic string, handler func(request []byte) ([]byte, error)) {
	n.net.Handle(callGather+topic, func(_ context.Context, _ string, request []byte) ([]byte, error) { return handler(request) })
}

// Gather sends a request to all members, including this node, and returns their responses by node ID. Members that fail or do not
// respond within gatherTimeout are missing from the result.
func (n *Node) Gather(ctx context.Context, topic string, request []byte) map[string][]byte {
	return n.messenger.callAll(ctx, callGather+topic, request)
}

// CallNode sends a request for a topic to one member.
func (n *Node) CallNode(ctx context.Context, nodeID, topic string, request []byte) ([]byte, error) {
	return n.net.Call(ctx, nodeID, callGather+topic, request)
}

// Broadcast is like Gather, but skips members that are known to be down. It reports whether all the others responded.
func (n *Node) Broadcast(ctx context.Context, topic string, request []byte) bool {
	return n.messenger.broadcast(ctx, callGather+topic, request)
}

// CallAny tries the other live members one at a time and returns the first response. It works without a copy of the catalog.
func (n *Node) CallAny(ctx context.Context, topic string, request []byte) (resp []byte, ok bool) {
	for _, m := range n.gossip.Members() {
		if !m.Alive || m.NodeID == n.ID() || m.Meta.ClusterID != n.ClusterID() {
			continue
		}

		attempt, cancel := context.WithTimeout(ctx, gatherTimeout)
		resp, err := n.net.Call(attempt, m.NodeID, callGather+topic, request)
		cancel()
		if err == nil {
			return resp, true
		}
	}
	return nil, false
}

// messenger makes the calls to peers that are not routed to a group's leader. It has no mutable state.
type messenger struct {
	call     callFunc
	fetch    func(ctx context.Context, nodeID string, request []byte, w io.Writer) error // raftnet.Net.Fetch
	topology topologyFunc
	alive    func(nodeID string) bool
}

// callAll calls all members concurrently and returns the successful responses by node ID.
func (m *messenger) callAll(ctx context.Context, method string, request []byte) map[string][]byte {
	return m.callEach(ctx, replicaNodes(m.topology(), catalogGroup), method, request)
}

// broadcast calls all live members and reports whether all of them responded.
func (m *messenger) broadcast(ctx context.Context, method string, request []byte) bool {
	live := slices.DeleteFunc(replicaNodes(m.topology(), catalogGroup), func(id string) bool { return !m.alive(id) })
	responses := m.callEach(ctx, live, method, request)
	return len(live) > 0 && len(responses) == len(live)
}

// callEach is like callAll, but calls only the given nodes.
func (m *messenger) callEach(ctx context.Context, nodeIDs []string, method string, request []byte) map[string][]byte {
	ctx, cancel := context.WithTimeout(ctx, gatherTimeout)
	defer cancel()

	return fanOut(nodeIDs, func(id string) ([]byte, bool) {
		resp, err := m.call(ctx, id, method, request)
		return resp, err == nil
	})
}

// fanOut calls f concurrently for each key and waits for all calls. It returns the values for which f returned true.
func fanOut[K comparable, V any](keys []K, f func(K) (V, bool)) map[K]V {
	var mu sync.Mutex
	var calls sync.WaitGroup
	values := make(map[K]V)
	for _, key := range keys {
		calls.Go(func() {
			if value, ok := f(key); ok {
				mu.Lock()
				values[key] = value
				mu.Unlock()
			}
		})
	}

	calls.Wait()
	return values
}

// nodeStatus fetches a node's status, including its replica of one group.
func (m *messenger) nodeStatus(ctx context.Context, nodeID string, group uint32) (Status, error) {
	resp, err := m.call(ctx, nodeID, callStatus, binary.AppendUvarint(nil, uint64(group)))
	if err != nil {
		return Status{}, err
	}

	var s Status
	if err := json.Unmarshal(resp, &s); err != nil {
		return Status{}, fmt.Errorf("status of node %s: %w", nodeID, err)
	}
	return s, nil
}

// replicaStatuses returns the status of each given replica that responds. It implements shard.Config.FetchStatus.
func (m *messenger) replicaStatuses(ctx context.Context, group uint32, replicaIDs []string) map[string]shard.Status {
	return fanOut(replicaIDs, func(id string) (shard.Status, bool) {
		status, _ := m.nodeStatus(ctx, catalog.NodeOf(id), group) // after an error, the status lists no replicas
		for _, s := range status.Groups {
			if s.Group == group && s.ReplicaID == id {
				return s, true
			}
		}
		return shard.Status{}, false
	})
}

// caughtUp reports whether a replica is at most promoteLag entries behind this node's replica.
func (m *messenger) caughtUp(ctx context.Context, g *shard.Group, replicaID string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	s, ok := m.replicaStatuses(ctx, g.ID(), []string{replicaID})[replicaID]
	return ok && s.Halted == nil && s.Applied > 0 && s.Applied+promoteLag >= g.Applied().Index
}

// fetchState downloads a copy of another replica's state to w. It implements shard.Config.FetchState.
func (m *messenger) fetchState(ctx context.Context, replicaID string, req shard.StateRequest, w io.Writer) error {
	request, err := json.Marshal(req)
	if err != nil {
		return fmt.Errorf("fetch a state: %w", err)
	}
	return m.fetch(ctx, catalog.NodeOf(replicaID), request, w)
}

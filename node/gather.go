package node

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

const (
	// callGather is the prefix of the calls for topics. It separates them from the node's own calls.
	callGather = "gather/"
	// gatherTimeout is how long a call to all members waits for the slowest one.
	gatherTimeout = 2 * time.Second
)

// HandleGather sets the function that answers Gather for a topic.
func (n *Node) HandleGather(topic string, answer func(request []byte) ([]byte, error)) {
	n.net.Handle(callGather+topic, func(_ context.Context, _ string, request []byte) ([]byte, error) { return answer(request) })
}

// Gather sends a request to all members, including this node, and returns their answers by node id. Members that do not
// answer are missing from the result.
func (n *Node) Gather(ctx context.Context, topic string, request []byte) map[string][]byte {
	return n.callAll(ctx, callGather+topic, request)
}

// Ask is like Gather, for one member.
func (n *Node) Ask(ctx context.Context, nodeID, topic string, request []byte) ([]byte, error) {
	return n.net.Call(ctx, nodeID, callGather+topic, request)
}

// Broadcast is like Gather, but leaves out members that are known to be dead. It reports whether all others answered.
func (n *Node) Broadcast(ctx context.Context, topic string, request []byte) bool {
	live := 0
	answers := n.callSome(ctx, callGather+topic, request, func(id string) bool {
		alive := n.alive(id)
		if alive {
			live++
		}
		return alive
	})
	return live > 0 && len(answers) == live
}

// AskAny sends a request for a topic to one other live member after another, and returns the first answer. It works
// without a copy of the catalog.
func (n *Node) AskAny(ctx context.Context, topic string, request []byte) (answer []byte, ok bool) {
	for _, m := range n.gossip.Members() {
		if !m.Alive || m.NodeID == n.ID() || m.Meta.ClusterID != n.ClusterID() {
			continue
		}

		attempt, cancel := context.WithTimeout(ctx, gatherTimeout)
		answer, err := n.net.Call(attempt, m.NodeID, callGather+topic, request)
		cancel()
		if err == nil {
			return answer, true
		}
	}
	return nil, false
}

func (n *Node) callAll(ctx context.Context, method string, request []byte) map[string][]byte {
	return n.callSome(ctx, method, request, func(string) bool { return true })
}

func (n *Node) callSome(ctx context.Context, method string, request []byte, include func(id string) bool) map[string][]byte {
	t := n.topology.Load()
	if t == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, gatherTimeout)
	defer cancel()

	var mu sync.Mutex
	var asked sync.WaitGroup
	all := make(map[string][]byte)
	for _, node := range t.Nodes {
		if node.State == catalog.Removed || !include(node.ID) {
			continue
		}

		asked.Go(func() {
			if answer, err := n.net.Call(ctx, node.ID, method, request); err == nil {
				mu.Lock()
				all[node.ID] = answer
				mu.Unlock()
			}
		})
	}
	asked.Wait()
	return all
}

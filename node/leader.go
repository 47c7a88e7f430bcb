package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// callLeader prefixes the method names of CallLeader's topics.
const callLeader = "leader/"

// HandleLeader sets the handler for a topic of CallLeader. The handler is called only while this node leads the group.
func (n *Node) HandleLeader(topic string, handler func(ctx context.Context, group uint32, request []byte) ([]byte, error)) {
	n.net.Handle(callLeader+topic, func(ctx context.Context, _ string, request []byte) ([]byte, error) {
		_, f, err := n.router.decodeForLeader(request)
		if err == nil && len(f.Calls) != 1 {
			err = errMalformed
		}
		if err != nil {
			return encodeResponse(nil, err), nil
		}

		group, _ := binary.Uvarint(request)
		body, err := handler(ctx, uint32(group), f.Calls[0].Body)
		return encodeResponse(&fsm.FrameOutcome{Results: []fsm.Result{{Body: body}}}, err), nil
	})
}

// CallLeader sends a request for a topic to the node that leads a group. It retries while there is no leader or the leader changes,
// until ctx ends, so the request must be idempotent. Set longPoll if the handler may block for a long time.
func (n *Node) CallLeader(ctx context.Context, group uint32, topic string, request []byte, longPoll bool) ([]byte, error) {
	f := fsm.Frame{Calls: []fsm.Call{{Body: request}}}
	request = f.Append(binary.AppendUvarint(nil, uint64(group)))

	// A slow response is normal for a long poll, so a long poll is hedged through another node only after other signs of a network
	// partition.
	relay := !longPoll || n.router.relays(n.router.presumedLeader(group))
	for backoff := retryBackoff(); ; {
		out, err := n.router.callLeaderOnce(ctx, group, callLeader+topic, request, relay)
		switch {
		case err == nil && len(out.Results) == 1:
			return out.Results[0].Body, nil
		case err == nil:
			return nil, errMalformed
		case !errors.Is(err, fsm.ErrNotLeader):
			return nil, fmt.Errorf("shard %d: %w", group, err)
		}

		relay = !longPoll || errors.Is(err, errNoResponse)
		if stop := backoff.Sleep(ctx); stop != nil {
			return nil, n.members.withCause(group, fmt.Errorf("shard %d: %w", group, errors.Join(err, stop)))
		}
	}
}

// callLeaderOnce makes one attempt of CallLeader. Even a local leader is called through the transport, because the handlers are registered
// there.
func (r *router) callLeaderOnce(ctx context.Context, group uint32, method string, request []byte, relay bool) (fsm.FrameOutcome, error) {
	if g, here := r.local(group); !here || !g.IsLeader() {
		return r.askLeader(ctx, group, method, request, relay, errNoResponse)
	}

	resp, err := r.call(ctx, r.nodeID, method, request)
	if err != nil {
		return fsm.FrameOutcome{}, errors.Join(errNoResponse, err)
	}

	if resp, err = decodeResponse(resp); err != nil {
		return fsm.FrameOutcome{}, err
	}

	out, _, err := fsm.DecodeFrameOutcome(resp)
	return out, err
}

// detour records the node to try next after the presumed leader of a group failed to serve a request. Without it, a node that has no
// replica of the group would wait for gossip, which can take seconds to report a new leader.
type detour struct {
	presumed string // the presumed leader when the detour was set; the detour applies only while it is unchanged
	next     string
}

// redirectError is returned by a node that does not lead a group but knows which node does.
type redirectError struct{ leader string }

func (e *redirectError) Error() string {
	return fmt.Sprintf("%v: node %s does", fsm.ErrNotLeader, e.leader)
}

func (e *redirectError) Unwrap() error { return fsm.ErrNotLeader }

// nextTarget returns the node to ask for a group. It is never this node, whose replicas are called directly.
func (r *router) nextTarget(group uint32) (string, bool) {
	node := r.presumedLeader(group)
	r.mu.Lock()
	if d, ok := r.detours[group]; ok && d.presumed == node {
		node = d.next
	}
	r.mu.Unlock()
	return node, node != "" && node != r.nodeID
}

// setDetour chooses the node to try next after failedNode could not serve a request. That is leaderHint if failedNode redirected to
// one, and otherwise a random other node with a replica of the group.
func (r *router) setDetour(group uint32, failedNode, leaderHint string) {
	if leaderHint == "" || leaderHint == failedNode || leaderHint == r.nodeID {
		others := slices.DeleteFunc(r.replicaHosts(group), func(node string) bool { return node == failedNode || node == r.nodeID })
		if len(others) == 0 {
			return
		}
		leaderHint = others[rand.IntN(len(others))]
	}

	d := detour{presumed: r.presumedLeader(group), next: leaderHint}
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.detours == nil {
		r.detours = make(map[uint32]detour)
	}

	r.detours[group] = d
}

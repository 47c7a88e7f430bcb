package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// callLeader is the prefix of the calls for the topics of AskLeader.
const callLeader = "leader/"

// HandleLeader sets the function that answers AskLeader for a topic.
func (n *Node) HandleLeader(topic string, answer func(ctx context.Context, group uint32, request []byte) ([]byte, error)) {
	n.net.Handle(callLeader+topic, func(ctx context.Context, _ string, request []byte) ([]byte, error) {
		_, f, err := n.router.target(request)
		if err == nil && len(f.Calls) != 1 {
			err = errMalformed
		}
		if err != nil {
			return writeAnswer(nil, err), nil
		}

		group, _ := binary.Uvarint(request)
		body, err := answer(ctx, uint32(group), f.Calls[0].Body)
		return writeAnswer(&fsm.FrameOutcome{Results: []fsm.Result{{Body: body}}}, err), nil
	})
}

// AskLeader sends a request for a topic to the node that leads a group. It repeats the request while there is no leader
// and when the leader changes, until ctx ends.
func (n *Node) AskLeader(ctx context.Context, group uint32, topic string, request []byte, longPoll bool) ([]byte, error) {
	f := fsm.Frame{Calls: []fsm.Call{{Body: request}}}
	request = f.Append(binary.AppendUvarint(nil, uint64(group)))

	// Silence is normal for a long poll, so it goes through another node only if there are other signs of a cut.
	relay := !longPoll || n.router.relays(n.router.leads(group))
	for pause := retryMin; ; pause = min(2*pause, retryMax) {
		out, err := n.router.askTopic(ctx, group, callLeader+topic, request, relay)
		switch {
		case err == nil && len(out.Results) == 1:
			return out.Results[0].Body, nil
		case err == nil:
			return nil, errMalformed
		case !errors.Is(err, fsm.ErrNotLeader):
			return nil, fmt.Errorf("shard %d: %w", group, err)
		}

		relay = !longPoll || errors.Is(err, errNoAnswer)
		if stop := sleep.Jittered(ctx, pause); stop != nil {
			return nil, n.withCause(group, fmt.Errorf("shard %d: %w", group, errors.Join(err, stop)))
		}
	}
}

func (r *router) askTopic(ctx context.Context, group uint32, method string, request []byte, relay bool) (fsm.FrameOutcome, error) {
	if g, here := r.local(group); !here || !g.IsLeader() {
		return r.askLeader(ctx, group, method, request, relay, errNoAnswer)
	}

	answer, err := r.call(ctx, r.nodeID, method, request)
	if err != nil {
		return fsm.FrameOutcome{}, errors.Join(errNoAnswer, err)
	}

	if answer, err = readAnswer(answer); err != nil {
		return fsm.FrameOutcome{}, err
	}

	out, _, err := fsm.DecodeFrameOutcome(answer)
	return out, err
}

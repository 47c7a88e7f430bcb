package node

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

const (
	// callRelay asks a node to pass on a call. The request is the id of the receiver, 0, the method, 0, and its request.
	callRelay = "relay"
	// relayAfter is how long a leader may be silent before a request is also sent through another node.
	relayAfter = time.Second
	// relayFor is how long requests to a leader are relayed at once after a relayed one was answered first.
	// A direct answer ends that time.
	relayFor = 5 * time.Second
)

// errOneOfTwo accompanies a refusal that does not promise that the request has no effect.
var errOneOfTwo = errors.New("one copy of the request was refused, and the other has no answer")

// callOrRelay calls the leader of a group. If that fails or takes long, it also calls through another node of the group:
// two nodes may be cut off from each other while both reach the rest. The leader may get the request twice.
func (r *router) callOrRelay(ctx context.Context, group uint32, leader, method string, request []byte) ([]byte, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var (
		relayed []byte
		sent    bool
	)

	done := make(chan struct{})
	relay := func() {
		defer close(done)
		others := slices.DeleteFunc(slices.Clone(r.holders(group)), func(id string) bool { return id == leader || id == r.nodeID })
		if len(others) == 0 || ctx.Err() != nil {
			return
		}

		sent = true
		answer, err := r.call(ctx, others[rand.IntN(len(others))], callRelay, append([]byte(leader+"\x00"+method+"\x00"), request...))
		if err == nil {
			relayed = answer
			if !bytes.HasPrefix(answer, []byte{answerOverloaded}) { // a busy leader may still be working on the direct copy
				cancel()
			}
		}
	}

	delay := relayAfter
	if r.relays(leader) {
		delay = 0
	}

	start := time.AfterFunc(delay, relay)
	answer, err := r.call(ctx, leader, method, request)
	if err == nil {
		cancel()
		if delay == 0 {
			r.relaying.Delete(leader)
		}
	} else {
		defer time.AfterFunc(relayAfter, cancel).Stop() // the other node may be silent too
	}

	if start.Stop() {
		relay()
	}

	<-done
	if err != nil && relayed != nil {
		r.relaying.Store(leader, time.Now().Add(relayFor))
		answer = relayed
		err = nil
	}

	if err == nil && sent {
		if _, refusal := readAnswer(answer); refusal != nil {
			return nil, fmt.Errorf("%w: %w", errOneOfTwo, refusal)
		}
	}
	return answer, err
}

// relays reports whether requests to a node are relayed at once.
func (r *router) relays(nodeID string) bool {
	until, ok := r.relaying.Load(nodeID)
	return ok && time.Now().Before(until.(time.Time))
}

// serveRelay passes on a request to a leader, unless another node has become the leader. A caller without a replica may have
// missed the gossip about that, and would go on waiting for a silent node.
func (r *router) serveRelay(ctx context.Context, request []byte) ([]byte, error) {
	parts := bytes.SplitN(request, []byte{0}, 3)
	if len(parts) != 3 || (string(parts[1]) != callPropose && string(parts[1]) != callQuery && !bytes.HasPrefix(parts[1], []byte(callLeader))) {
		return nil, errMalformed
	}

	leader := string(parts[0])
	method := string(parts[1])
	request = parts[2]

	group, n := binary.Uvarint(request)
	if n <= 0 || group > math.MaxUint32 {
		return nil, errMalformed
	}

	successor := func() string {
		if node := r.follows(uint32(group)); node != leader {
			return node
		}
		return ""
	}
	if node := successor(); node != "" {
		return writeAnswer(nil, &elsewhereError{leader: node}), nil
	}

	ctx, cancel := waitWhile(ctx, func() bool { return successor() == "" })
	defer cancel()

	answer, err := r.call(r.tracer.Send(r.tracer.Receive(ctx)), leader, method, request)
	if err != nil && successor() != "" { // only an answer makes the caller try again
		return writeAnswer(nil, fmt.Errorf("%w: the leader has changed", fsm.ErrOutcomeUnknown)), nil
	}
	return answer, err
}

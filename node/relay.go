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
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

const (
	// callRelay asks a node to forward a call. The request is the target's node ID, the method and the inner request, separated
	// by zero bytes.
	callRelay = "relay"
	// relayAfter is how long a leader may be silent before a request is also sent through another node.
	relayAfter = time.Second
	// relayFor is how long requests to a leader are relayed immediately, once a relayed copy has succeeded where the direct call did not.
	// A direct response ends that period.
	relayFor = 5 * time.Second
)

// errHedgeRejected marks the rejection of a hedged request. The other copy may still take effect, so the outcome is unknown.
var errHedgeRejected = errors.New("one copy of the request was rejected, and the other got no response")

// callOrRelay calls the leader of a group. If the call fails or is slow, it hedges the request through another node of the group,
// because two nodes can be partitioned from each other while both reach the rest. The leader may receive the request twice.
func (r *router) callOrRelay(ctx context.Context, group uint32, leader, method string, request []byte) ([]byte, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var (
		relayed []byte
		sent    bool
	)

	// relay sets relayed and sent, which may be read once done is closed.
	done := make(chan struct{})
	relay := func() {
		defer close(done)
		others := slices.DeleteFunc(slices.Clone(r.replicaHosts(group)), func(id string) bool { return id == leader || id == r.nodeID })
		if len(others) == 0 || ctx.Err() != nil {
			return
		}

		sent = true
		resp, err := r.call(ctx, others[rand.IntN(len(others))], callRelay, append([]byte(leader+"\x00"+method+"\x00"), request...))
		if err == nil {
			relayed = resp
			if !bytes.HasPrefix(resp, []byte{statusOverloaded}) { // a busy leader may still be working on the direct copy
				cancel()
			}
		}
	}

	delay := relayAfter
	if r.relays(leader) {
		delay = 0
	}

	hedge := time.AfterFunc(delay, relay)
	resp, err := r.call(ctx, leader, method, request)
	if err == nil {
		cancel()
		if delay == 0 {
			r.relaying.Delete(leader)
		}
	} else {
		defer time.AfterFunc(relayAfter, cancel).Stop() // the other node may be silent too
	}

	if hedge.Stop() {
		relay()
	}

	<-done
	if err != nil && relayed != nil {
		r.relaying.Store(leader, time.Now().Add(relayFor))
		resp = relayed
		err = nil
	}

	if err == nil && sent {
		if _, rejection := decodeResponse(resp); rejection != nil {
			return nil, fmt.Errorf("%w: %w", errHedgeRejected, rejection)
		}
	}
	return resp, err
}

// relays reports whether requests to a node are currently relayed without delay.
func (r *router) relays(nodeID string) bool {
	until, ok := r.relaying.Load(nodeID)
	return ok && time.Now().Before(until.(time.Time))
}

// serveRelay handles callRelay. It forwards the request, or responds with a redirect if another node has become the leader. A sender
// without a replica may have missed the leader change in gossip, and would otherwise keep waiting for an unresponsive node.
func (r *router) serveRelay(ctx context.Context, request []byte) ([]byte, error) {
	parts := bytes.SplitN(request, []byte{0}, 3)
	if len(parts) != 3 || !relayable(string(parts[1])) {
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
		if node := r.replicaLeader(uint32(group)); node != leader {
			return node
		}
		return ""
	}
	if node := successor(); node != "" {
		return encodeResponse(nil, &redirectError{leader: node}), nil
	}

	ctx, cancel := waitWhile(ctx, func() bool { return successor() == "" })
	defer cancel()

	resp, err := r.call(r.tracer.Inject(r.tracer.Extract(ctx)), leader, method, request)
	if err != nil && successor() != "" { // send a response, since an error would not make the sender retry
		return encodeResponse(nil, fmt.Errorf("%w: the leader has changed", fsm.ErrOutcomeUnknown)), nil
	}
	return resp, err
}

// relayable reports whether a method is addressed to a group's leader.
func relayable(method string) bool {
	return method == callPropose || method == callQuery || strings.HasPrefix(method, callLeader)
}

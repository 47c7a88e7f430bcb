package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

// replica is what the router needs from a Raft group on this node.
type replica interface {
	// Propose executes the frame. fsm.IsSafeToRetry reports whether an error means that it had no effect.
	Propose(ctx context.Context, f *fsm.Frame) (fsm.FrameOutcome, error)
	// Query executes read-only calls linearizably from the group's current state.
	Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	// Leader returns the replica that leads, or "" if it is unknown.
	Leader() (replicaID string, term uint64)
	IsLeader() bool
	// Overloaded reports whether a new frame would queue for too long.
	Overloaded() bool
}

// router sends each request to the node that leads the request's group, and retries while the leader is unknown or changing.
type router struct {
	nodeID string
	local  func(group uint32) (replica, bool)
	// hint returns the leader of a group according to gossip.
	hint func(group uint32) (nodeID string, ok bool)
	// replicaHosts returns the nodes that have a replica of a group.
	replicaHosts func(group uint32) []string
	// noSpace reports whether so many of a group's disks are full that a change of leader would not help. It may be nil.
	noSpace func(group uint32) bool
	// call sends a request to another node, which handles it with servePropose or serveQuery.
	call   func(ctx context.Context, nodeID, method string, request []byte) ([]byte, error)
	tracer *tracing.Tracer

	relaying sync.Map // node ID -> time until which requests to that node are relayed without delay

	mu    sync.Mutex             // guards times and detours
	times map[uint32]fsm.Applied // latest position of each group seen in a peer's response
	// detours holds the node to try next for groups whose presumed leader failed to serve a request.
	detours map[uint32]detour
}

// After these errors the request had no effect; see fsm.IsSafeToRetry.
var (
	errNoLeader = fmt.Errorf("%w: no leader is known at the moment", fsm.ErrNotLeader)
	// errNoResponse is only for requests that are safe to repeat: queries and leadership transfers.
	errNoResponse = fmt.Errorf("%w: the leader does not respond", fsm.ErrNotLeader)
	errMalformed  = fmt.Errorf("%w: malformed request between nodes", fsm.ErrNotLeader)
)

const (
	// retryMin and retryMax bound the exponential backoff. A leadership transfer takes about retryMax, and requests should not
	// wait longer than that.
	retryMin = 10 * time.Millisecond
	retryMax = 100 * time.Millisecond
	// handOverTime is how long a leader with a full disk may take to hand over to a node with free space.
	handOverTime = 2 * time.Second
	// leaderCheckInterval is how often a waiting call checks whether the leader has changed.
	leaderCheckInterval = 500 * time.Millisecond
	// detourTimeout is how long a call waits for a fallback node (see detour). It is long enough for a relayed attempt.
	detourTimeout = relayAfter + leaderCheckInterval
)

func retryBackoff() sleep.Backoff { return sleep.Backoff{Min: retryMin, Max: retryMax, Jitter: 0.5} }

// propose executes the frame on the group's leader, retrying until ctx ends. After an unknown outcome it retries only if the frame has
// a client ID, which lets the state machine deduplicate it.
func (r *router) propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	if token := fence.From(ctx); token != (fence.Token{}) {
		fenced := *f
		fenced.Fence = fsm.Fence(token)
		f = &fenced
	}

	request := f.Append(binary.AppendUvarint(nil, uint64(group)))
	unknown := false
	begun := time.Now()
	for backoff := retryBackoff(); ; {
		out, err := r.proposeOnce(ctx, group, f, request)
		if err == nil {
			return out, nil
		}

		switch {
		case fsm.IsSafeToRetry(err):
		case f.Client == [16]byte{}:
			return fsm.FrameOutcome{}, err
		default:
			unknown = true
		}

		// Backpressure must reach the client at once, or queues would grow on every node. A full disk is worth a retry only while
		// the leader may still hand over to a node with space.
		full := errors.Is(err, fsm.ErrDiskFull) && (time.Since(begun) > handOverTime || (r.noSpace != nil && r.noSpace(group)))
		final := full || errors.Is(err, fsm.ErrOverloaded) || errors.Is(err, fsm.ErrTooNew)

		var stop error
		if !final {
			if stop = backoff.Sleep(ctx); stop == nil {
				continue
			}
		}

		if unknown { // an earlier attempt may have had an effect, whatever the last error says
			return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w: %v", group, fsm.ErrOutcomeUnknown, errors.Join(err, stop)) //nolint:errorlint // callers must not match the last error
		}
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", group, errors.Join(err, stop))
	}
}

func (r *router) proposeOnce(ctx context.Context, group uint32, f *fsm.Frame, request []byte) (fsm.FrameOutcome, error) {
	g, here := r.local(group)
	if here && g.IsLeader() {
		return proposeLocal(ctx, g, f)
	}

	out, err := r.askLeader(ctx, group, callPropose, request, f.Client != [16]byte{}, fsm.ErrOutcomeUnknown)
	if err == nil {
		r.notePosition(group, fsm.Applied{Index: out.Index, Time: out.Time})
	}
	return out, err
}

// proposeLocal proposes a frame at this node's replica. An SDK's frame that another node has relayed is shed like one that arrives
// directly. Otherwise relayed frames could keep the queue so long that all direct ones are rejected.
func proposeLocal(ctx context.Context, g replica, f *fsm.Frame) (fsm.FrameOutcome, error) {
	if f.FromSDK() && g.Overloaded() {
		return fsm.FrameOutcome{}, fsm.ErrOverloaded
	}
	return g.Propose(ctx, f)
}

// notePosition records a group's applied index and shard time from a peer's response, for timeOf.
func (r *router) notePosition(group uint32, at fsm.Applied) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.times == nil {
		r.times = make(map[uint32]fsm.Applied)
	}
	if at.Index >= r.times[group].Index { // compare indexes, because an operator may have set shard time back
		r.times[group] = at
	}
}

// timeOf returns the latest shard time of a group seen in a peer's response, or 0.
func (r *router) timeOf(group uint32) fsm.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.times[group].Time
}

// query executes read-only calls on the group's leader, retrying until ctx ends.
func (r *router) query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	for backoff := retryBackoff(); ; {
		results, applied, err := r.queryOnce(ctx, group, calls)
		if err == nil {
			return results, applied, nil
		}
		if stop := backoff.Sleep(ctx); stop != nil {
			return nil, fsm.Applied{}, fmt.Errorf("shard %d: %w", group, errors.Join(err, stop))
		}
	}
}

func (r *router) queryOnce(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	g, here := r.local(group)
	if here && g.IsLeader() {
		return g.Query(ctx, calls)
	}

	f := fsm.Frame{Calls: calls}
	out, err := r.askLeader(ctx, group, callQuery, f.Append(binary.AppendUvarint(nil, uint64(group))), true, errNoResponse)
	return out.Results, fsm.Applied{Index: out.Index, Time: out.Time}, err
}

// askLeader sends a request to the presumed leader of the group. If that fails, it picks another node for the next attempt. noResponse
// is the error to wrap if no response arrives. A repeatable request may be hedged, and so may arrive twice.
func (r *router) askLeader(
	ctx context.Context, group uint32, method string, request []byte, repeatable bool, noResponse error,
) (_ fsm.FrameOutcome, err error) {
	leader, ok := r.nextTarget(group)
	if !ok {
		r.setDetour(group, leader, "")
		return fsm.FrameOutcome{}, errNoLeader
	}

	step := r.tracer.StartStep(ctx, "forward", group)
	defer func() { step.End(err) }()

	resp, err := r.ask(r.tracer.Inject(step.Context(ctx)), group, leader, method, request, repeatable)

	var body []byte
	if err == nil {
		body, err = decodeResponse(resp)
	} else if !errors.Is(err, errHedgeRejected) {
		if ctx.Err() == nil || !strings.HasPrefix(method, callLeader) { // a cancelled long poll says nothing about the leader
			r.setDetour(group, leader, "")
		}
		return fsm.FrameOutcome{}, fmt.Errorf("%w: node %s: %v", noResponse, leader, err) //nolint:errorlint // callers must not match the network error
	}

	if other := (*redirectError)(nil); errors.As(err, &other) {
		r.setDetour(group, leader, other.leader)
	} else if errors.Is(err, fsm.ErrNotLeader) {
		r.setDetour(group, leader, "")
	}

	if errors.Is(err, errHedgeRejected) {
		err = fmt.Errorf("%w: node %s: %w", noResponse, leader, err)
	}
	if err != nil {
		return fsm.FrameOutcome{}, err
	}

	out, _, err := fsm.DecodeFrameOutcome(body)
	return out, err
}

// ask calls the leader, and gives up once another node leads, because a frozen leader keeps its connections open but never responds. A
// fallback node (see detour) may be frozen too. That triggers no election, so ask waits for it for at most detourTimeout.
func (r *router) ask(ctx context.Context, group uint32, leader, method string, request []byte, repeatable bool) ([]byte, error) {
	presumed := r.presumedLeader(group)
	begun := time.Now()
	ctx, cancel := waitWhile(ctx, func() bool {
		switch r.presumedLeader(group) {
		case leader, "":
			return true
		case presumed:
			return time.Since(begun) < detourTimeout
		}
		return false
	})
	defer cancel()

	if repeatable {
		return r.callOrRelay(ctx, group, leader, method, request)
	}
	return r.call(ctx, leader, method, request)
}

// waitWhile returns a context that is cancelled when worthWaiting returns false. It polls that function every leaderCheckInterval.
func waitWhile(ctx context.Context, worthWaiting func() bool) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		_ = sleep.Until(ctx, leaderCheckInterval, func() bool { return !worthWaiting() }) // fails only if ctx has already ended
	}()

	return ctx, cancel
}

// presumedLeader returns the node that leads a group as far as this node knows, or "".
func (r *router) presumedLeader(group uint32) string {
	if node := r.replicaLeader(group); node != "" {
		return node
	}
	node, _ := r.hint(group)
	return node
}

// replicaLeader returns the node that leads a group according to this node's replica, or "". Unlike gossip, a replica forgets a
// leader that has become silent.
func (r *router) replicaLeader(group uint32) string {
	if g, here := r.local(group); here {
		if id, _ := g.Leader(); id != "" {
			return catalog.NodeOf(id)
		}
	}
	return ""
}

// The status code in the first byte of a response to a forwarded request.
const (
	statusOutcome    byte = 0 // a frame outcome follows
	statusRejected   byte = 1 // no effect; the message follows
	statusOverloaded byte = 2 // no effect; the message follows
	statusUnknown    byte = 3 // the message follows; unrecognized codes are treated the same way
	statusDiskFull   byte = 4 // no effect; nothing follows
	statusTooNew     byte = 5 // no effect; nothing follows
	statusRedirect   byte = 6 // no effect; the id of the node that leads follows
)

// decodeResponse returns the body of a response, or the error that its status code stands for.
func decodeResponse(b []byte) ([]byte, error) {
	if len(b) == 0 {
		return nil, fmt.Errorf("%w: empty response", fsm.ErrOutcomeUnknown)
	}

	switch message := string(b[1:]); b[0] {
	case statusOutcome:
		return b[1:], nil
	case statusRejected:
		return nil, fmt.Errorf("%w: %s", fsm.ErrNotLeader, message)
	case statusDiskFull:
		return nil, fsm.ErrDiskFull
	case statusTooNew:
		return nil, fsm.ErrTooNew
	case statusRedirect:
		return nil, &redirectError{leader: message}
	case statusOverloaded:
		return nil, fmt.Errorf("%w: %s", fsm.ErrOverloaded, message)
	default:
		return nil, fmt.Errorf("%w: %s", fsm.ErrOutcomeUnknown, message)
	}
}

// encodeResponse encodes an outcome or an error as a response.
func encodeResponse(out *fsm.FrameOutcome, err error) []byte {
	var other *redirectError
	switch {
	case err == nil:
		return fsm.AppendFrameOutcome([]byte{statusOutcome}, out)
	case fsm.IsSafeToRetry(err) && errors.Is(err, fsm.ErrOverloaded):
		return append([]byte{statusOverloaded}, err.Error()...)
	case fsm.IsSafeToRetry(err) && errors.Is(err, fsm.ErrDiskFull):
		return []byte{statusDiskFull}
	case fsm.IsSafeToRetry(err) && errors.Is(err, fsm.ErrTooNew):
		return []byte{statusTooNew}
	case fsm.IsSafeToRetry(err) && errors.As(err, &other):
		return append([]byte{statusRedirect}, other.leader...)
	case fsm.IsSafeToRetry(err):
		return append([]byte{statusRejected}, err.Error()...)
	default:
		return append([]byte{statusUnknown}, err.Error()...)
	}
}

// servePropose handles callPropose. It never forwards the request again, because finding the leader is the sender's job.
func (r *router) servePropose(ctx context.Context, request []byte) ([]byte, error) {
	g, f, err := r.decodeForLeader(request)
	if err != nil {
		return encodeResponse(nil, err), nil
	}
	out, err := proposeLocal(r.tracer.Extract(ctx), g, f)
	return encodeResponse(&out, err), nil
}

// serveQuery handles callQuery.
func (r *router) serveQuery(ctx context.Context, request []byte) ([]byte, error) {
	g, f, err := r.decodeForLeader(request)
	if err != nil {
		return encodeResponse(nil, err), nil
	}
	results, applied, err := g.Query(r.tracer.Extract(ctx), f.Calls)
	return encodeResponse(&fsm.FrameOutcome{Index: applied.Index, Time: applied.Time, Results: results}, err), nil
}

// decodeForLeader decodes a forwarded request and returns the local replica of its group, if that replica is the leader.
func (r *router) decodeForLeader(request []byte) (replica, *fsm.Frame, error) {
	group, n := binary.Uvarint(request)
	if n <= 0 || group > math.MaxUint32 {
		return nil, nil, errMalformed
	}

	f, rest, err := fsm.DecodeFrame(request[n:])
	if err != nil || len(rest) != 0 {
		return nil, nil, errMalformed
	}

	g, ok := r.local(uint32(group))
	if ok && g.IsLeader() {
		return g, &f, nil
	}

	if leader := r.presumedLeader(uint32(group)); leader != "" && leader != r.nodeID {
		return nil, nil, &redirectError{leader: leader}
	}
	return nil, nil, errNoLeader
}

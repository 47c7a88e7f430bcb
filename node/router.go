package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

// replica is what the router needs from a Raft group on this node.
type replica interface {
	// Propose executes the frame. fsm.Safe reports whether an error means that it had no effect.
	Propose(ctx context.Context, f *fsm.Frame) (fsm.FrameOutcome, error)
	// Query answers calls linearizably from the group's current state.
	Query(ctx context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	// Leader returns the replica that leads, or "" if it is unknown.
	Leader() (replicaID string, term uint64)
	IsLeader() bool
}

// router sends requests to the node that leads their group.
type router struct {
	nodeID string
	local  func(group uint32) (replica, bool)
	// hint returns the leader of a group according to gossip.
	hint func(group uint32) (nodeID string, ok bool)
	// holders returns the nodes that have a replica of a group.
	holders func(group uint32) []string
	// noSpace reports whether any other leader of a group would also refuse new data. It may be nil.
	noSpace func(group uint32) bool
	// call sends a request to another node, which answers it with servePropose or serveQuery.
	call   func(ctx context.Context, nodeID, method string, request []byte) ([]byte, error)
	log    *slog.Logger
	tracer *tracing.Tracer

	relaying sync.Map // by node id: the time until which requests to it are relayed at once

	mu    sync.Mutex
	times map[uint32]fsm.Applied // latest position of each group in an answer of another node
	// detours are for groups that are not led by the node that was believed to lead them.
	detours map[uint32]detour
}

// Names of the calls between nodes.
const (
	callPropose = "propose"
	callQuery   = "query"
)

// After these errors the request had no effect; see fsm.Safe.
var (
	errNoLeader  = fmt.Errorf("%w: no leader is known at the moment", fsm.ErrNotLeader)
	errNoAnswer  = fmt.Errorf("%w: the leader does not answer", fsm.ErrNotLeader) // only for requests that may be repeated: queries and transfers of leadership
	errMalformed = fmt.Errorf("%w: malformed request between nodes", fsm.ErrNotLeader)
)

const (
	retryMin = 10 * time.Millisecond
	retryMax = 100 * time.Millisecond // a transfer of leadership takes about as long, and its callers should not wait longer
	// handOverTime is how long a leader with a full disk may take to hand over to a node with free space.
	handOverTime = 2 * time.Second
	// leaderCheck is how often a waiting call checks whether the leader has changed.
	leaderCheck = 500 * time.Millisecond
	// detourPatience is how long a call waits for the node of a detour. It leaves time for a relay.
	detourPatience = relayAfter + leaderCheck
)

// propose executes the frame on the group's leader. It retries until ctx ends: after a refusal always, and after an
// unknown outcome only if the frame has a client id, which prevents a second execution.
func (r *router) propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	request := f.Append(binary.AppendUvarint(nil, uint64(group)))
	unknown := false
	begun := time.Now()
	for pause := retryMin; ; pause = min(2*pause, retryMax) {
		out, err := r.proposeOnce(ctx, group, f, request)
		if err == nil {
			return out, nil
		}

		switch {
		case fsm.Safe(err):
		case f.Client == [16]byte{}:
			return fsm.FrameOutcome{}, err
		default:
			unknown = true
		}

		var stop error
		full := errors.Is(err, fsm.ErrDiskFull) && (time.Since(begun) > handOverTime || (r.noSpace != nil && r.noSpace(group)))
		if !full && !errors.Is(err, fsm.ErrOverloaded) && !errors.Is(err, fsm.ErrTooNew) { // report these at once, or queues would grow everywhere
			if stop = sleep.Jittered(ctx, pause); stop == nil {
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
		return g.Propose(ctx, f)
	}

	out, err := r.askLeader(ctx, group, callPropose, request, f.Client != [16]byte{}, fsm.ErrOutcomeUnknown)
	if err == nil {
		r.heard(group, fsm.Applied{Index: out.Index, Time: out.Time})
	}
	return out, err
}

func (r *router) heard(group uint32, at fsm.Applied) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.times == nil {
		r.times = make(map[uint32]fsm.Applied)
	}
	if at.Index >= r.times[group].Index { // a later entry has an earlier time if an operator has set it back
		r.times[group] = at
	}
}

// timeOf returns the latest time of a group in an answer of another node, or 0.
func (r *router) timeOf(group uint32) fsm.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.times[group].Time
}

// query answers read-only calls on the group's leader. It retries until ctx ends.
func (r *router) query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	for pause := retryMin; ; pause = min(2*pause, retryMax) {
		results, applied, err := r.queryOnce(ctx, group, calls)
		if err == nil {
			return results, applied, nil
		}
		if stop := sleep.Jittered(ctx, pause); stop != nil {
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
	out, err := r.askLeader(ctx, group, callQuery, f.Append(binary.AppendUvarint(nil, uint64(group))), true, errNoAnswer)
	return out.Results, fsm.Applied{Index: out.Index, Time: out.Time}, err
}

// askLeader sends a request to the node that is believed to lead the group. If that fails, the next attempt asks
// another node. noAnswer is the error to wrap if no answer came. A repeatable request may arrive twice.
func (r *router) askLeader(ctx context.Context, group uint32, method string, request []byte, repeatable bool, noAnswer error) (_ fsm.FrameOutcome, err error) {
	leader, ok := r.leader(group)
	if !ok {
		r.search(group, leader, "")
		return fsm.FrameOutcome{}, errNoLeader
	}

	step := r.tracer.Step(ctx, "forward", group)
	defer func() { step.End(err) }()

	answer, err := r.ask(r.tracer.Send(step.Context(ctx)), group, leader, method, request, repeatable)
	var body []byte

	if err == nil {
		body, err = readAnswer(answer)
	} else if !errors.Is(err, errOneOfTwo) {
		if ctx.Err() == nil || !strings.HasPrefix(method, callLeader) { // the callers of long polls often leave first
			r.search(group, leader, "")
		}
		return fsm.FrameOutcome{}, fmt.Errorf("%w: node %s: %v", noAnswer, leader, err) //nolint:errorlint // callers must not match the network error
	}

	if other := (*elsewhereError)(nil); errors.As(err, &other) {
		r.search(group, leader, other.leader)
	} else if errors.Is(err, fsm.ErrNotLeader) {
		r.search(group, leader, "")
	}

	if errors.Is(err, errOneOfTwo) {
		err = fmt.Errorf("%w: node %s: %w", noAnswer, leader, err)
	}
	if err != nil {
		return fsm.FrameOutcome{}, err
	}

	out, _, err := fsm.DecodeFrameOutcome(body)
	return out, err
}

// ask calls the leader, and gives up when another node leads: a frozen leader keeps its connections but never answers.
// The node of a detour may be frozen too, which causes no election. So ask only waits for it for detourPatience.
func (r *router) ask(ctx context.Context, group uint32, leader, method string, request []byte, repeatable bool) ([]byte, error) {
	believed := r.leads(group)
	begun := time.Now()
	ctx, cancel := waitWhile(ctx, func() bool {
		switch r.leads(group) {
		case leader, "":
			return true
		case believed:
			return time.Since(begun) < detourPatience
		}
		return false
	})

	defer cancel()
	if repeatable {
		return r.callOrRelay(ctx, group, leader, method, request)
	}
	return r.call(ctx, leader, method, request)
}

// waitWhile returns a context that ends when worthWaiting returns false. It calls that function every leaderCheck.
func waitWhile(ctx context.Context, worthWaiting func() bool) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		tick := time.NewTicker(leaderCheck)
		defer tick.Stop()

		for worthWaiting() {
			select {
			case <-tick.C:
			case <-ctx.Done():
				return
			}
		}

		cancel()
	}()

	return ctx, cancel
}

// leads returns the node that leads a group as far as this node knows, or "".
func (r *router) leads(group uint32) string {
	if node := r.follows(group); node != "" {
		return node
	}
	node, _ := r.hint(group)
	return node
}

// follows returns the node that leads a group according to this node's replica, or "". Unlike gossip, a replica forgets a
// leader that has become silent.
func (r *router) follows(group uint32) string {
	if g, here := r.local(group); here {
		if id, _ := g.Leader(); id != "" {
			return nodeOf(id)
		}
	}
	return ""
}

// The first byte of an answer to a call between nodes.
const (
	answerOutcome    byte = 0 // a frame outcome follows
	answerRefused    byte = 1 // no effect; the message follows
	answerOverloaded byte = 2 // no effect; the message follows
	answerUnknown    byte = 3 // the message follows; unknown codes have this meaning, too
	answerDiskFull   byte = 4 // no effect; nothing follows
	answerTooNew     byte = 5 // no effect; nothing follows
	answerElsewhere  byte = 6 // no effect; the id of the node that leads follows
)

func readAnswer(b []byte) ([]byte, error) {
	if len(b) == 0 {
		return nil, fmt.Errorf("%w: empty answer", fsm.ErrOutcomeUnknown)
	}

	switch message := string(b[1:]); b[0] {
	case answerOutcome:
		return b[1:], nil
	case answerRefused:
		return nil, fmt.Errorf("%w: %s", fsm.ErrNotLeader, message)
	case answerDiskFull:
		return nil, fsm.ErrDiskFull
	case answerTooNew:
		return nil, fsm.ErrTooNew
	case answerElsewhere:
		return nil, &elsewhereError{leader: message}
	case answerOverloaded:
		return nil, fmt.Errorf("%w: %s", fsm.ErrOverloaded, message)
	default:
		return nil, fmt.Errorf("%w: %s", fsm.ErrOutcomeUnknown, message)
	}
}

func writeAnswer(out *fsm.FrameOutcome, err error) []byte {
	var other *elsewhereError
	switch {
	case err == nil:
		return fsm.AppendFrameOutcome([]byte{answerOutcome}, out)
	case fsm.Safe(err) && errors.Is(err, fsm.ErrOverloaded):
		return append([]byte{answerOverloaded}, err.Error()...)
	case fsm.Safe(err) && errors.Is(err, fsm.ErrDiskFull):
		return []byte{answerDiskFull}
	case fsm.Safe(err) && errors.Is(err, fsm.ErrTooNew):
		return []byte{answerTooNew}
	case fsm.Safe(err) && errors.As(err, &other):
		return append([]byte{answerElsewhere}, other.leader...)
	case fsm.Safe(err):
		return append([]byte{answerRefused}, err.Error()...)
	default:
		return append([]byte{answerUnknown}, err.Error()...)
	}
}

// servePropose answers another node's propose. It does not forward the request, because the other node searches for the
// leader.
func (r *router) servePropose(ctx context.Context, request []byte) ([]byte, error) {
	g, f, err := r.target(request)
	if err != nil {
		return writeAnswer(nil, err), nil
	}
	out, err := g.Propose(r.tracer.Receive(ctx), f)
	return writeAnswer(&out, err), nil
}

func (r *router) serveQuery(ctx context.Context, request []byte) ([]byte, error) {
	g, f, err := r.target(request)
	if err != nil {
		return writeAnswer(nil, err), nil
	}
	results, applied, err := g.Query(r.tracer.Receive(ctx), f.Calls)
	return writeAnswer(&fsm.FrameOutcome{Index: applied.Index, Time: applied.Time, Results: results}, err), nil
}

func (r *router) target(request []byte) (replica, *fsm.Frame, error) {
	group, n := binary.Uvarint(request)
	if n <= 0 || group > 1<<32-1 {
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

	if leader := r.leads(uint32(group)); leader != "" && leader != r.nodeID {
		return nil, nil, &elsewhereError{leader: leader}
	}
	return nil, nil, errNoLeader
}

package redis

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// A batch is executed in rounds, and a round ends before the next one starts. The calls of a round for one shard are executed in order:
// first its leading reads, without the log, and then all others in one frame. If a call must be resent, so must all later ones for its
// shard. Together, these rules keep the order of a connection's commands for each key.

const (
	// callsAfterResend is the size of a round after a shard has found the results too large. It limits the values that wait in memory for
	// an earlier reply.
	callsAfterResend = 8
	// maxResends is how often one call may find its frame full.
	maxResends = 1000
	// callOverhead bounds the encoded size of a call without its body, in bytes.
	callOverhead = 8
	// maxShardLag is how far the shard time of a read can be behind, in milliseconds; see maxLag in package node/shard.
	maxShardLag = 250
	// writeTimeout outlasts the node's attempts to send a frame, because only the node knows whether they may have had an effect.
	writeTimeout = serve.RequestTimeout + time.Second
)

var (
	errHalted       = errors.New("the outcome of an earlier command is unknown: connect again")
	errPartly       = replyError("ERR outcome unknown: the command was executed for only some of its keys")
	errReplyDropped = replyError("ERR the command was executed, but its reply does not fit into this client's share of the node's memory")
)

// released replaces the result of a call whose reply has been written.
var released = &pb.Outcomes{}

// pending is a command that has no reply yet.
type pending struct {
	plan
	calls  []*call
	memory int // bytes reserved for the request
}

// call is a transaction for one shard. It is finished once it has a result or an error.
type call struct {
	fsm.Call
	actions []*pb.Action
	shard   uint32
	resends int

	result *pb.Outcomes
	err    error
	memory int // bytes reserved for the result
}

func (c *call) isFinished() bool { return c.result != nil || c.err != nil }

func isUnfinished(c *call) bool { return !c.isFinished() }

func isDropped(c *call) bool { return errors.Is(c.err, errReplyDropped) }

// canReply reports whether the command's reply is known. An MGET that has lost a value fails, so its other keys need not be read.
func (p *pending) canReply() bool {
	next := slices.IndexFunc(p.calls, isUnfinished)
	return next < 0 || slices.ContainsFunc(p.calls[:next], isDropped)
}

// enqueue adds a command to the batch. Each action is a call of its own, unless the plan is atomic.
func (c *conn) enqueue(p plan, memory int) {
	size := 1
	if p.isAtomic {
		size = max(len(p.actions), 1)
	}

	first := len(c.calls)
	for actions := range slices.Chunk(p.actions, size) {
		c.calls = append(c.calls, &call{Call: c.server.engine.Call(&pb.Transaction{Actions: actions, Resendable: true}), actions: actions})
	}

	c.pending = append(c.pending, pending{plan: p, calls: c.calls[first:], memory: memory})
	c.batchMemory += memory
}

// flush executes the batch and sends its replies.
func (c *conn) flush() {
	commands, calls := c.pending, c.calls
	size := fsm.MaxOps
	for len(commands) > 0 {
		round := nextRound(calls, size)
		c.execute(round)

		size = min(2*size, fsm.MaxOps)
		if slices.ContainsFunc(round, isUnfinished) {
			size = callsAfterResend
		}

		for len(commands) > 0 && commands[0].canReply() {
			c.reply(&commands[0])
			commands = commands[1:]
		}
		for len(calls) > 0 && calls[0].isFinished() {
			calls = calls[1:]
		}

		if c.writer.out.Flush() != nil {
			c.quitting = true
			break
		}
	}

	c.pending = recycle(c.pending)
	c.calls = recycle(c.calls)
	c.batchMemory = 0
}

// recycle returns an empty slice. It keeps only a small array, because the connection may now be idle for a long time.
func recycle[T any](s []T) []T {
	if cap(s) > 64 {
		return nil
	}
	clear(s)
	return s[:0]
}

// nextRound returns the first unfinished calls, at most size of them, that fit into one frame.
func nextRound(calls []*call, size int) (round []*call) {
	bytes := 0
	for _, next := range calls {
		if next.isFinished() {
			continue
		}

		bytes += len(next.Body) + callOverhead
		if len(round) == size || (len(round) > 0 && bytes > fsm.MaxBatchBytes) {
			break
		}
		round = append(round, next)
	}
	return round
}

// execute runs one round, which may be empty. Calls that it leaves unfinished must be resent.
func (c *conn) execute(round []*call) {
	if err := c.client.Begin(len(round)); err != nil {
		fail(round, err)
		c.quitting = c.quitting || c.principal == nil // an unauthenticated client is over the rate limit of its address
		return
	}
	defer c.client.End()

	if len(round) == 0 {
		return
	}
	if err := c.route(round); err != nil {
		fail(round, err)
		return
	}

	// The last shard, which is usually the only one, needs no goroutine.
	var others sync.WaitGroup
	for rest := round; len(rest) > 0; {
		end := slices.IndexFunc(rest, func(next *call) bool { return next.shard != rest[0].shard })
		if end < 0 {
			c.executeInShard(rest)
			break
		}

		part := rest[:end]
		others.Go(func() { c.executeInShard(part) })
		rest = rest[end:]
	}
	others.Wait()

	c.halted = c.halted || slices.ContainsFunc(round, func(done *call) bool { return errors.Is(done.err, fsm.ErrOutcomeUnknown) })
	c.chargeValues(round)
}

// route sorts the calls by their shards, and keeps their order within each.
func (c *conn) route(round []*call) error {
	// One topology routes the whole round, so the calls for a key stay together even if its shard is splitting.
	topology := c.server.Node.Topology()
	switch {
	case c.halted:
		return errHalted
	case !serve.AllHaveLevel(c.server.Node, fsm.KeyValueLevel):
		return fsm.ErrTooNew
	}

	for _, next := range round {
		shard, err := serve.ShardIn(topology, state.SlotOf(next.actions[0].Key))
		if err != nil {
			return err
		}
		next.shard = shard.ID
	}

	slices.SortStableFunc(round, func(a, b *call) int { return cmp.Compare(a.shard, b.shard) })
	return nil
}

// chargeValues charges the values that a round has returned to the budget, or drops them. It reserves their sum, because all of
// them would stay in memory, uncounted, while each one waited for its own reservation.
func (c *conn) chargeValues(round []*call) {
	total := 0
	for _, done := range round {
		for _, out := range done.result.GetOutcomes() {
			done.memory += len(out.OldValue)
		}
		total += done.memory
	}

	if c.memory.take(c.ctx, total) == nil {
		return
	}

	for _, done := range round {
		if done.memory > 0 {
			done.memory = 0
			done.result = nil
			done.err = errReplyDropped
		}
	}
}

func fail(calls []*call, err error) {
	for _, failed := range calls {
		failed.err = err
	}
}

func frameOf(calls []*call) []fsm.Call {
	frame := make([]fsm.Call, len(calls))
	for i := range calls {
		frame[i] = calls[i].Call
	}
	return frame
}

// executeInShard may run concurrently for different shards, so it changes nothing but the calls.
func (c *conn) executeInShard(calls []*call) {
	reads := slices.IndexFunc(calls, func(next *call) bool { return next.Op != state.OpRead })
	if reads < 0 {
		reads = len(calls)
	}

	if reads > 0 {
		c.read(calls[:reads])
	}
	if reads < len(calls) && !slices.ContainsFunc(calls[:reads], isUnfinished) {
		c.write(calls[reads:])
	}
}

// read executes calls without the log. It stops at the first one that must be resent.
func (c *conn) read(calls []*call) {
	results, err := c.server.reads.query(queueID{calls[0].shard, c.account}, frameOf(calls))
	if err != nil {
		fail(calls, err)
		return
	}

	now := serve.Now(c.server.Node).UnixMilli()
	for i, next := range calls {
		if c.finish(next, results[i]); next.result == nil {
			if next.err == nil {
				return
			}
			continue
		}

		// Only log entries advance shard time. If an entry has expired meanwhile, a read through the log will find it gone.
		result := next.result
		result.NowMs = min(max(now, result.NowMs), result.NowMs+maxShardLag)
		if slices.ContainsFunc(result.Outcomes, func(o *pb.Outcome) bool { return o.ExpiresAtMs != 0 && o.ExpiresAtMs <= result.NowMs }) {
			next.result = nil
			next.Op = state.OpDelete
			return
		}
	}
}

// write executes calls in one frame. The node resends the frame through leader changes, and the shard executes it once.
func (c *conn) write(calls []*call) {
	frame := frameOf(calls)
	for i := range frame {
		if frame[i].Op == state.OpRead {
			frame[i].Op = state.OpDelete // the command that works on a full disk, like a query
		}
	}

	ctx, cancel := context.WithTimeout(c.ctx, writeTimeout)
	defer cancel()

	out, err := c.server.Node.Do(ctx, calls[0].shard, frame)
	if err == nil {
		err = out.Err()
	}

	switch {
	case err == nil:
		for i, next := range calls {
			c.finish(next, out.Results[i])
		}
	case serve.KindOf(err).Retryable:
		fail(calls, err)
	default:
		fail(calls, fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err))
	}
}

// finish stores the result of a call, unless the call must be resent.
func (c *conn) finish(done *call, result fsm.Result) {
	done.result, done.err = c.server.engine.Outcomes(serve.StepResult{Result: result})
	if done.err != nil && serve.KindOf(done.err) == serve.FrameFull && done.resends < maxResends {
		done.err = nil
		done.resends++
	}
}

// reply writes the reply to a command, finishes its remaining calls, and releases its memory.
func (c *conn) reply(p *pending) {
	var all results
	var err error
	hasChanged := false
	memory := p.memory

	for _, done := range p.calls {
		if err == nil || errors.Is(done.err, fsm.ErrOutcomeUnknown) {
			err = done.err
		}

		all.outcomes = append(all.outcomes, done.result.GetOutcomes()...)
		all.now = done.result.GetNowMs()
		hasChanged = hasChanged || (done.err == nil && done.actions[0].Kind != pb.Action_READ)
		memory += done.memory
		done.result = released // frees the values, and leaves the call finished
	}

	switch {
	case err == nil:
		p.reply(&c.writer, all)
	case p.onError != nil:
		p.onError(&c.writer, err)
	case hasChanged && !isOutOfSpace(err):
		c.writer.fail(errorText(errPartly))
	default:
		c.writer.fail(errorText(err))
	}

	c.memory.release(memory)
}

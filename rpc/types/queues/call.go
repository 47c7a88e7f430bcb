package queues

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// maxCommand is the maximum size of a command in bytes. It must fit into a frame.
const maxCommand = fsm.MaxFrameBytes - 4<<10

// step encodes a state machine command or query as a serve.Step that is routed to the given hash slot.
func step(slot uint16, op uint8, req proto.Message) (serve.Step, error) {
	body, err := codec.Marshal(req)
	if err == nil && len(body) > maxCommand {
		err = serve.Invalidf("the request needs %d bytes, the maximum is %d", len(body), maxCommand)
	}
	return serve.Step{Slot: slot, Call: fsm.Call{Type: queues.TypeID, Op: op, Body: body}}, err
}

// stepTo builds the step for a command or query, and sets its FastPath to decode the result and convert it with toResponse.
func stepTo[R any, P message.Pointer[R]](
	slot uint16, op uint8, req proto.Message, toResponse func(P, serve.StepResult) (proto.Message, error),
) (serve.Step, error) {
	s, err := step(slot, op, req)
	s.FastPath = func(d serve.StepResult) (proto.Message, error) {
		r := P(new(R))
		if err := decode(d, r); err != nil {
			return nil, err
		}
		return toResponse(r, d)
	}
	return s, err
}

// decode decodes a result into resp, which then aliases the result's buffer.
func decode(d serve.StepResult, resp proto.Message) error {
	if err := d.Err(); err != nil {
		return classify(err)
	}
	return codec.Unmarshal(d.Body, resp)
}

// classify maps lost-lease and duplicate errors to their specific error reasons.
func classify(err error) error {
	if serve.CodeOf(err) != fsm.Conflict {
		return err
	}
	if holder, ok := queues.DuplicateOf(err.Error()); ok {
		return serve.DuplicateOf(pb.ID(holder).String(), err.Error())
	}
	if queues.IsLeaseLost(err.Error()) {
		return serve.Errorf(serve.LeaseLost, "%v", err)
	}
	return err
}

// Do executes a command or query of the state machine on the shard that owns slot, and decodes the result into resp.
func (e *Engine) Do(ctx context.Context, slot uint16, op uint8, req, resp proto.Message) error {
	return e.call(ctx, serve.NonIdempotentCaller(e.node), slot, op, req, resp)
}

// call executes a query, or the only command of c.
func (e *Engine) call(ctx context.Context, c serve.Caller, slot uint16, op uint8, req, resp proto.Message) error {
	_, err := e.execute(ctx, c, serve.CallID{Number: 1}, slot, op, req, resp)
	return err
}

// doForClient is like Do, for the shard that owns queue and a client request that has no other command. If the client sent an
// idempotency key, a retry returns the original result.
func (e *Engine) doForClient(ctx context.Context, queue string, op uint8, req, resp proto.Message) error {
	return e.call(ctx, serve.CallerOf(ctx, e.node), routing.Slot(queue), op, req, resp)
}

func (e *Engine) execute(ctx context.Context, c serve.Caller, id serve.CallID, slot uint16, op uint8, req, resp proto.Message) (out fsm.FrameOutcome, err error) {
	s, err := step(slot, op, req)
	if err != nil {
		return out, err
	}

	shard, err := serve.ShardAt(e.node, slot)
	switch {
	case err != nil:
	case op >= serve.FirstQuery:
		out.Results, _, err = e.node.Query(ctx, shard, []fsm.Call{s.Call})
	default:
		out, err = c.Propose(ctx, shard, id, s.Call)
	}

	if err != nil {
		return out, err
	}

	body, err := serve.SingleResult(out)
	if err != nil {
		return out, classify(err)
	}

	proto.Reset(resp)
	return out, codec.Unmarshal(body, resp)
}

// readLocal runs a query on a local replica without contacting other nodes.
func readLocal(replica serve.Replica, op uint8, req, resp proto.Message) error {
	results, _, err := replica.ReadLocal([]fsm.Call{calls.New(queues.TypeID, op, req)})
	if err != nil {
		return err
	}
	return decode(serve.StepResult{Result: results[0]}, resp)
}

// EachPage reads all pages of a query from all shards. request builds the query for the rows after a key. add is called with one
// page at a time, and returns the cursor for that shard's next page, or an empty cursor after the last page.
func EachPage[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, op uint8, request func(after []byte) proto.Message, add func(P) (after []byte)) error {
	query := func(after []byte) fsm.Call { return calls.New(queues.TypeID, op, request(after)) }
	return serve.EachPage(ctx, n, nil, query, func(_ uint32, body []byte) (after []byte, more bool, _ error) {
		page := P(new(R))
		if err := page.UnmarshalVT(body); err != nil {
			return nil, false, err
		}
		after = add(page)
		return after, len(after) > 0, nil
	})
}

// timerResult is a query result that includes when the queue's next timer is due. Timers make delayed tasks ready and expire leases.
type timerResult interface {
	proto.Message
	GetNextDueAt() int64
}

// overdue reports whether the result is stale because a timer of the queue is due but has not fired.
func (e *Engine) overdue(queue string, resp timerResult) bool {
	shard, _ := e.node.ShardOf(queue)
	return resp.GetNextDueAt() != 0 && resp.GetNextDueAt() <= int64(e.node.Now(shard))
}

// fireDueTimers proposes a command that fires a limited batch of a queue's due timers.
func (e *Engine) fireDueTimers(ctx context.Context, queue string) error {
	return e.Do(ctx, routing.Slot(queue), queues.OpAdvance, &state.QueueRef{Queue: queue}, &state.Available{})
}

// maxAdvances limits the advance commands for one read, because a busy queue always has timers that are due.
const maxAdvances = 4

// read runs a query on a queue. If the result shows overdue timers, it fires them and repeats the query, up to maxAdvances times. If the
// timers cannot be fired, read leaves the stale result in resp and returns nil.
func (e *Engine) read(ctx context.Context, queue string, op uint8, req proto.Message, resp timerResult) error {
	for i := 0; ; i++ {
		err := e.Do(ctx, routing.Slot(queue), op, req, resp)
		if err != nil || i == maxAdvances || !e.overdue(queue, resp) || e.fireDueTimers(ctx, queue) != nil {
			return err
		}
	}
}

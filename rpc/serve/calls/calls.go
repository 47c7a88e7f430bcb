// Package calls has typed helpers for calling a state machine: they encode a protobuf request as an fsm.Call, send it to a
// shard, and decode the result.
package calls

import (
	"context"
	"fmt"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// New encodes a request as a call to a state machine operation.
func New(typeID, op uint8, req proto.Message) fsm.Call {
	body, err := codec.Marshal(req)
	if err != nil {
		panic(fmt.Sprintf("encode %T: %v", req, err)) // happens only if the message is modified concurrently
	}
	return fsm.Call{Type: typeID, Op: op, Body: body}
}

// Step returns the serve.Step with which a serve.Planned operation sends call to the shard that owns slot.
// finish converts the state machine's result to the response.
func Step[R any, P message.Pointer[R]](slot uint16, call fsm.Call, finish func(P) proto.Message) serve.Step {
	return serve.Step{Slot: slot, Call: call, FastPath: func(d serve.StepResult) (proto.Message, error) {
		result, err := Decode[R, P](d.Body, d.Err())
		if err != nil {
			return nil, err
		}
		return finish(result), nil
	}}
}

// DoAtSlot executes a call on the shard that owns slot, and decodes the result. The call is not deduplicated across a client's
// retries, so it must be a query or an idempotent command.
func DoAtSlot[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, slot uint16, call fsm.Call) (P, error) {
	shard, err := serve.ShardAt(n, slot)
	if err != nil {
		return nil, err
	}
	return DoInShard[R, P](ctx, n, shard, call)
}

// DoInShard executes a query or an idempotent command on the given shard, and decodes the result.
func DoInShard[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, shard uint32, call fsm.Call) (P, error) {
	return Decode[R, P](serve.Execute(ctx, n, shard, call))
}

// DoOnce executes a command on the shard that owns slot, and decodes the result. If an earlier attempt of the request has sent
// c's call with this number (see serve.CallID), DoOnce returns that result instead. It gives up after serve.RequestTimeout.
func DoOnce[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, c serve.Caller, number uint64, slot uint16, call fsm.Call) (P, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	shard, err := serve.ShardAt(n, slot)
	if err != nil {
		return nil, err
	}

	out, err := c.Propose(ctx, shard, serve.CallID{Number: number}, call)
	if err != nil {
		return nil, err
	}
	return Decode[R, P](serve.SingleResult(out))
}

// Remember overwrites m with the value that it had in the first attempt of the request, so that all attempts act on the same
// input. It is a step of the request (see serve.StepCaller) whose record is in group. Without an idempotency key, it does nothing.
func Remember(ctx context.Context, n serve.Node, group uint32, name string, m proto.Message) error {
	c := serve.StepCaller(ctx, n, name)
	if !c.Idempotent || !serve.AllHaveLevel(n, fsm.IdempotencyLevel) {
		return nil
	}

	value, err := proto.Marshal(m)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	out, err := c.Propose(ctx, group, serve.CallID{Number: 1}, fsm.Echo(value))
	if err != nil {
		return err
	}
	if value, err = serve.SingleResult(out); err != nil {
		return err
	}
	return proto.Unmarshal(value, m)
}

// QueryReplica runs a linearizable query on a local replica, and decodes the result. It fails unless the replica is the leader.
func QueryReplica[R any, P message.Pointer[R]](ctx context.Context, r serve.Replica, call fsm.Call) (P, error) {
	results, _, err := r.Query(ctx, []fsm.Call{call})
	if err != nil {
		return nil, err
	}
	return Decode[R, P](results[0].Body, results[0].Err())
}

// Decode decodes the body of a result. If err is not nil, it returns err instead.
func Decode[R any, P message.Pointer[R]](body []byte, err error) (P, error) {
	if err != nil {
		return nil, err
	}
	result := P(new(R))
	return result, result.UnmarshalVT(body)
}

// Run executes a step outside a frame (see serve.Run), and returns its response, which must be an M. err is the error from planning
// the step; if it is not nil, Run returns it instead.
func Run[M proto.Message](ctx context.Context, n serve.Node, typeID uint8, step serve.Step, err error) (none M, _ error) {
	if err != nil {
		return none, err
	}

	resp, err := serve.Run(ctx, n, step, typeID)
	if err != nil {
		return none, err
	}
	return resp.(M), nil
}

// Map calls f for the items, at most limit at a time, and returns the results in the same order. The first error cancels the context
// of the other calls. Map returns it once they have all returned, together with what each has returned.
func Map[T, R any](ctx context.Context, limit int, items []T, f func(context.Context, T) (R, error)) ([]R, error) {
	results := make([]R, len(items))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(limit)
	for i, item := range items {
		group.Go(func() (err error) {
			results[i], err = f(ctx, item)
			return err
		})
	}
	return results, group.Wait()
}

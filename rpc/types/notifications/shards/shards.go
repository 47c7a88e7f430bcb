// Package shards sends the commands and queries of notifications to the shards of their slots.
package shards

import (
	"context"
	"crypto/sha256"
	"encoding/hex"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// Call returns an operation of the state machine with its request.
func Call(op uint8, q proto.Message) fsm.Call { return calls.New(pb.TypeID, op, q) }

func slotOf(q proto.Message) uint16 {
	slots, _ := machine.SlotsOf(q)
	return slots.First
}

// Step returns the step of a planned operation. finish turns the result into the answer.
func Step[R any, P message.Of[R]](op uint8, q proto.Message, finish func(P) proto.Message) serve.Step {
	return calls.Step(slotOf(q), Call(op, q), finish)
}

// Do executes a query, or a command that is safe to repeat.
func Do[R any, P message.Of[R]](ctx context.Context, n serve.Node, op uint8, q proto.Message) (P, error) {
	return calls.At[R, P](ctx, n, slotOf(q), Call(op, q))
}

// In is like Do, for a given shard.
func In[R any, P message.Of[R]](ctx context.Context, n serve.Node, shard uint32, op uint8, q proto.Message) (P, error) {
	return calls.In[R, P](ctx, n, shard, Call(op, q))
}

// Request executes the commands of one request, each of which takes effect once if the request is repeated.
type Request struct {
	Node   serve.Node
	Caller serve.Caller
	sent   uint64
}

// Begin returns the Request for the message of a caller.
func Begin(ctx context.Context, n serve.Node, q proto.Message) (*Request, error) {
	caller, err := serve.CallerOf(ctx, n, q)
	return &Request{Node: n, Caller: caller}, err
}

// Next executes the next command of a request. A request can have up to fsm.MaxWindow.
func Next[R any, P message.Of[R]](ctx context.Context, r *Request, op uint8, q proto.Message) (P, error) {
	shard, err := serve.ShardAt(r.Node, slotOf(q))
	if err != nil {
		return nil, err
	}

	r.sent++
	out, err := r.Caller.Propose(ctx, shard, serve.CallID{Number: r.sent}, Call(op, q))
	if err != nil {
		return nil, err
	}
	return calls.Decode[R, P](serve.Only(out))
}

// AddressKey returns the name under which the owner of a device's address is stored.
func AddressKey(address string) string {
	hash := sha256.Sum256([]byte(address))
	return hex.EncodeToString(hash[:])
}

// Release deletes the rows that name a user as the owner of removed devices.
func Release(ctx context.Context, n serve.Node, devices []*state.Device) error {
	for _, d := range devices {
		if _, err := Do[state.Owner](ctx, n, machine.OpClaim, &state.Claim{Address: AddressKey(d.Address), Expected: d.Claim}); err != nil {
			return err
		}
	}
	return nil
}

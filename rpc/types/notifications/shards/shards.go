// Package shards routes notification commands and queries to the shards that own their hash slots.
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

// Call encodes an operation and its request as an fsm.Call.
func Call(op uint8, req proto.Message) fsm.Call { return calls.New(pb.TypeID, op, req) }

func slotOf(req proto.Message) uint16 {
	slots, _ := machine.SlotsOf(req)
	return slots.First
}

// Step returns the serve.Step for an API operation that needs a single state machine call (see serve.Planned). finish converts that call's
// result into the API response.
func Step[R any, P message.Pointer[R]](op uint8, req proto.Message, finish func(P) proto.Message) serve.Step {
	return calls.Step(slotOf(req), Call(op, req), finish)
}

// Do executes a query or an idempotent command on the shard that owns the request's slot.
func Do[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, op uint8, req proto.Message) (P, error) {
	return calls.DoAtSlot[R, P](ctx, n, slotOf(req), Call(op, req))
}

// DoInShard executes a query or an idempotent command on the given shard.
func DoInShard[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, shard uint32, op uint8, req proto.Message) (P, error) {
	return calls.DoInShard[R, P](ctx, n, shard, Call(op, req))
}

// Request executes the commands of one client request. Each command takes effect only once, even if the request is retried.
type Request struct {
	Node   serve.Node
	Caller serve.Caller
	sent   uint64 // the number of commands proposed so far
}

// Begin returns the Request for the client's request in ctx.
func Begin(ctx context.Context, n serve.Node) *Request {
	return &Request{Node: n, Caller: serve.CallerOf(ctx, n)}
}

// Next executes the request's next command. A request can have up to fsm.MaxWindow commands.
func Next[R any, P message.Pointer[R]](ctx context.Context, r *Request, op uint8, req proto.Message) (P, error) {
	r.sent++
	return calls.DoOnce[R, P](ctx, r.Node, r.Caller, r.sent, slotOf(req), Call(op, req))
}

// Named executes a command as a step of the request in ctx (see serve.StepCaller). Unlike Next, it suits commands that depend on what
// the request has read, or that are sent concurrently. name must identify the command's target.
func Named[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, name string, op uint8, req proto.Message) (P, error) {
	return calls.DoOnce[R, P](ctx, n, serve.StepCaller(ctx, n, name), 1, slotOf(req), Call(op, req))
}

// AddressKey returns the key of the row that records which user owns a device address.
func AddressKey(address string) string {
	hash := sha256.Sum256([]byte(address))
	return hex.EncodeToString(hash[:])
}

// ReleaseAddresses deletes the address ownership rows of removed devices.
func ReleaseAddresses(ctx context.Context, n serve.Node, devices []*state.Device) error {
	for _, d := range devices {
		if _, err := Do[state.Owner](ctx, n, machine.OpClaim, &state.Claim{Address: AddressKey(d.Address), Expected: d.Claim}); err != nil {
			return err
		}
	}
	return nil
}

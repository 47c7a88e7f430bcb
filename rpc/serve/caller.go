package serve

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// RequestTimeout bounds how long a request's commands may wait to be executed, and how long the node keeps working on a request
// after the client has disconnected.
const RequestTimeout = 10 * time.Second

// Caller proposes the commands of one request under an identity that is the same for all attempts of the request, so
// that each command takes effect once. Obtain it from CallerOf. The package comment explains the mechanism.
type Caller struct {
	// ID identifies the request, for example in the reservations that it makes. It is stable across retries if Caller.Idempotent is
	// true, and random otherwise.
	ID uint64
	// Idempotent reports whether the request has a stable identity, from a frame or an idempotency key. If it does, Propose
	// returns the stored result of a call that an earlier attempt has executed.
	Idempotent bool
	// IsRetry reports whether the idempotency key has been seen before. It can be a false positive if the key's shard
	// split during the first attempt. It is always false for an operation in a frame, and for a Caller that ForItem returned.
	IsRetry bool
	// Propose executes one command in a group. id must be unique among the request's calls to that group, and the same
	// on every attempt. Use SingleResult to extract the result.
	Propose func(ctx context.Context, group uint32, id CallID, call fsm.Call) (fsm.FrameOutcome, error)

	attempt *attempt // nil unless the request has an idempotency key
}

// ForItem returns the Caller for item i of a batch request whose items are executed independently. If the batch is retried
// with the same idempotency key, each item takes effect once. If c has no idempotency key, which includes the Caller of
// an operation in a frame, ForItem returns NonIdempotentCaller(n).
func (c Caller) ForItem(n Node, i int) Caller {
	if c.attempt == nil {
		return NonIdempotentCaller(n)
	}

	hash := xxh3.HashString128(fmt.Sprint(c.attempt.identity, "\x00", i)) // keys contain no NUL
	return Caller{ID: hash.Lo, Idempotent: true, Propose: c.attempt.proposer(hash, 0)}
}

// CallID identifies a call among those that one request sends to one group.
type CallID struct {
	// Number is the call's sequence number, starting at 1. A shard keeps at most fsm.MaxWindow idempotency records per request, so
	// a request cannot use more numbers than that in one group.
	Number uint64
	// Choice distinguishes mutually exclusive alternatives, such as confirming and canceling a reservation. Of the calls
	// with the same Number and different nonzero choices, only the first is executed; the others fail with fsm.Conflict.
	Choice uint64
	// ReplayOnly fetches the stored result of an earlier attempt without executing the call. If there is none, the outcome
	// is fsm.Expired. Only a Caller with a stable identity honors it; one from NonIdempotentCaller executes the call.
	ReplayOnly bool
}

// deadline returns the deadline for the call's frame. For ReplayOnly it is long past: a shard looks for a stored result
// before it checks the deadline, so it either returns that result or rejects the frame.
func (id CallID) deadline(normal fsm.Time) fsm.Time {
	if id.ReplayOnly {
		return 1
	}
	return normal
}

// RequestIdentity holds the identity of a request (its position in a frame, or its idempotency key) and the principal that sent it. The
// identity is the same across retries, so secrets can be derived from it. A request that has neither a Frame nor a Key cannot
// be recognized as a retry.
type RequestIdentity struct {
	Frame *pb.PackedFrame // nil for plain calls
	Index int             // index of the operation in its frame
	Key   string          // IdempotencyKey of a plain call

	Principal *access.Principal
}

// IdentityOf returns the RequestIdentity of a plain call, which is a unary gRPC or REST request.
func IdentityOf(ctx context.Context) RequestIdentity {
	return RequestIdentity{Key: IdempotencyKey(ctx), Principal: access.From(ctx)}
}

type identityKey struct{}

// WithIdentity returns a context that carries the identity of an operation in a frame. CallerOf uses it, so the function of
// a handled operation works the same for frames and plain calls. For a plain call, it returns ctx.
func WithIdentity(ctx context.Context, w RequestIdentity) context.Context {
	if w.Frame == nil {
		return ctx
	}
	return context.WithValue(ctx, identityKey{}, w)
}

// CallerOf returns the Caller for the request in ctx. The identity comes from the request's frame if it arrived in one,
// and otherwise from its idempotency key. With neither, the result is NonIdempotentCaller(n).
func CallerOf(ctx context.Context, n Node) Caller {
	if w, ok := ctx.Value(identityKey{}).(RequestIdentity); ok {
		return FrameCaller(n, w)
	}
	if a := attemptOf(ctx); a != nil {
		return a.caller()
	}
	return NonIdempotentCaller(n)
}

// StepCaller returns a Caller for one step of the request in ctx, with an identity of its own. The identity consists of the
// request's idempotency key, name, and the number of earlier steps of the attempt with that name. A retry therefore gets the
// stored results of a step even if it skips other steps, or takes them in another order.
//
// Steps with the same name must mean the same on every attempt: if a step's target comes from a query, put the target into the
// name. For a request without an idempotency key, which includes an operation in a frame, the result is NonIdempotentCaller(n).
func StepCaller(ctx context.Context, n Node, name string) Caller {
	if a := attemptOf(ctx); a != nil {
		return a.step(name).caller()
	}
	return NonIdempotentCaller(n)
}

// WithStep returns the context for one step of the request in ctx, in which CallerOf returns what StepCaller would. It lets a
// request run several handlers, whose CallIDs would otherwise collide.
func WithStep(ctx context.Context, name string) context.Context {
	if a := attemptOf(ctx); a != nil {
		return context.WithValue(ctx, attemptKey{}, a.step(name))
	}
	return ctx
}

// OwnerOf returns the fsm.Frame.Owner for a principal's frames. A shard charges a frame's idempotency record to the fair share of its
// owner. The result is 0 for a nil principal, for access.LocalName and access.NodeName, and until the cluster has reached
// fsm.FairShareLevel.
func OwnerOf(n Node, p *access.Principal) uint64 {
	if p == nil || p.Name == access.LocalName || p.Name == access.NodeName || !AllHaveLevel(n, fsm.FairShareLevel) {
		return 0
	}

	// All public clients use a single fair share. Otherwise each new ticket could take half of the remaining capacity.
	share := p.AccountName()
	if p.Public {
		share = access.AnonymousName
	}

	// The hash is cryptographic so that a tenant cannot choose a name that collides with another tenant's share.
	hash := sha256.Sum256([]byte(share))
	return max(binary.LittleEndian.Uint64(hash[:]), 1)
}

// NonIdempotentCaller returns a Caller without a stable identity. It ignores CallID, and a retry of the request executes its
// commands again.
func NonIdempotentCaller(n Node) Caller {
	return Caller{ID: rand.Uint64(), Propose: func(ctx context.Context, group uint32, _ CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		return n.Do(ctx, group, []fsm.Call{call})
	}}
}

// FrameCaller returns the Caller for an operation in a frame; w.Frame must not be nil. Its calls may go to any group. Their
// client ID is derived from the frame's identity and the operation's position in it, so a retry of the frame does not
// execute them again.
func FrameCaller(n Node, w RequestIdentity) Caller {
	frame := w.Frame
	hash := operationHash([16]byte(frame.Client), frame.Shard, frame.Seq, w.Index)
	client := fsm.OneShotClientID(hash.Bytes())

	return Caller{ID: hash.Lo, Idempotent: true, Propose: func(ctx context.Context, group uint32, id CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		// A call with a Choice confirms or cancels work that started before the frame's deadline, so it gets extra time.
		deadline := fsm.Time(frame.DeadlineMs)
		if id.Choice != 0 {
			deadline += fsm.Time(RequestTimeout.Milliseconds())
		}

		return n.Propose(ctx, group, &fsm.Frame{
			Client:      client,
			Seq:         id.Number,
			Fingerprint: id.Choice,
			Deadline:    id.deadline(deadline),
			Calls:       []fsm.Call{call},
			Owner:       OwnerOf(n, w.Principal),
		})
	}}
}

// OperationClientID returns the client ID under which operation op of a frame proposes the commands that cannot be part
// of the frame itself. client, shard and seq identify the frame. The commands are numbered from 1 in each group.
func OperationClientID(client [16]byte, shard uint32, seq uint64, op int) [16]byte {
	return fsm.OneShotClientID(operationHash(client, shard, seq, op).Bytes())
}

// ForwardClientID returns the client ID under which commands of a frame are forwarded after a split. Commands that touch
// the same slots are forwarded together, in one frame with sequence number 1. first is the position of the first of
// them in the original frame. The offset of fsm.MaxOps keeps these IDs distinct from those of the frame's operations.
func ForwardClientID(client [16]byte, shard uint32, seq uint64, first int) [16]byte {
	return OperationClientID(client, shard, seq, fsm.MaxOps+first)
}

// operationHash hashes the identity of a frame together with the position of an operation in it.
func operationHash(client [16]byte, shard uint32, seq uint64, op int) xxh3.Uint128 {
	b := append(make([]byte, 0, 32), client[:]...)
	b = binary.BigEndian.AppendUint32(b, shard)
	b = binary.BigEndian.AppendUint64(b, seq)
	return xxh3.Hash128(binary.BigEndian.AppendUint32(b, uint32(op)))
}

// Execute sends one call to a group and returns the body of its result. The call is not deduplicated across a client's retries, so it
// must be a query (see FirstQuery) or an idempotent command.
func Execute(ctx context.Context, n Node, group uint32, call fsm.Call) (_ []byte, err error) {
	var out fsm.FrameOutcome
	if call.Op >= FirstQuery {
		out.Results, _, err = n.Query(ctx, group, []fsm.Call{call})
	} else {
		out, err = n.Do(ctx, group, []fsm.Call{call})
	}

	if err != nil {
		return nil, err
	}
	return SingleResult(out)
}

// SingleResult returns the result body of a frame that has a single call, or the error of the frame or the call.
func SingleResult(out fsm.FrameOutcome) ([]byte, error) {
	if err := out.Err(); err != nil {
		return nil, err
	}
	if len(out.Results) != 1 {
		return nil, fmt.Errorf("got %d results for one call", len(out.Results))
	}
	if err := out.Results[0].Err(); err != nil {
		return nil, err
	}
	return out.Results[0].Body, nil
}

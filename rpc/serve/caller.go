package serve

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// HeaderIdempotency is the header with the idempotency key of a request. Repeating a request with the same key within a
// day returns the first answer and has no further effect.
const HeaderIdempotency = "idempotency-key"

const (
	// keyRetain is how long the results of a request with an idempotency key are kept, in milliseconds.
	keyRetain = fsm.MaxRetain
	// RequestTimeout is how long the commands of a request may wait, and how long work on a request continues after its
	// caller has left.
	RequestTimeout = 10 * time.Second
	maxKeyBytes    = 256
)

// Caller executes the calls of one request, so that each takes effect once even if the request is repeated.
type Caller struct {
	// ID names the reservations of the request. It is the same when the request is repeated.
	ID uint64
	// Named reports whether the request may be repeated. Propose then returns the first result.
	Named bool
	// Repeated reports whether the idempotency key was seen before. It can also be true for a first attempt during
	// which the key's shard split.
	Repeated bool
	// Propose executes one call in a group.
	Propose func(ctx context.Context, group uint32, p CallID, call fsm.Call) (fsm.FrameOutcome, error)

	key   string // idempotency key
	owner uint64
}

// Part returns the Caller for item i of a batch. Items are executed independently. If the batch is repeated with its
// idempotency key, each takes effect once.
func (c Caller) Part(n Node, i int) Caller {
	if c.key == "" {
		return Anonymous(n)
	}
	hash := xxh3.HashString128(fmt.Sprint(c.key, "\x00", i)) // keys contain no NUL
	return Caller{ID: hash.Lo, Named: true, Propose: named(n, c.owner, c.key, hash, 0)}
}

// CallID identifies a call among those that a request sends to one group. Number starts at 1. Choice distinguishes
// alternatives: of calls with the same number and different choices only the first is executed, and the others fail
// with a conflict.
type CallID struct {
	Number, Choice uint64
	// Recall only fetches the result of an earlier execution by a named Caller. If there is none, the outcome is
	// fsm.Expired.
	Recall bool
}

// deadline returns the deadline for the call's frame. Shards look for an earlier result before they check it.
func (id CallID) deadline(usual fsm.Time) fsm.Time {
	if id.Recall {
		return 1
	}
	return usual
}

// Who identifies a request. It is the same for retries, so that secrets can be derived from it. Requests with neither a
// frame nor a key are never repeated.
type Who struct {
	Frame *pb.PackedFrame // nil for plain calls
	Index int             // index of the operation in its frame
	Key   string          // IdempotencyKey of a plain call

	Principal *access.Principal
	rule      *Rule
}

// WhoOf returns the Who of a plain call.
func WhoOf(ctx context.Context) Who {
	rule, _ := ctx.Value(ruleKey{}).(*Rule)
	return Who{Key: IdempotencyKey(ctx), Principal: access.From(ctx), rule: rule}
}

// IdempotencyKey returns the idempotency key of a request, or "". Each principal with a credential has keys of its own.
// Those who may only read have none, or they could fill the records of a shard for a day.
func IdempotencyKey(ctx context.Context) string {
	key := sentKey(ctx)
	p := access.From(ctx)
	switch {
	case key == "" || p.ReadOnly():
		return ""
	case p.HasCredential():
		return fmt.Sprintf("%s%x", privateKey, sha256.Sum256([]byte(p.Name+"\x00"+key)))
	}
	return key
}

// privateKey begins the idempotency keys of principals with a credential. CheckKey lets no caller send it.
const privateKey = "\x01"

// PrivateClient returns the client id for the hash of an idempotency key that belongs to a credential. XXH3 can be
// inverted, so callers can reach any result of fsm.OneShot with a frame or an anonymous key. These ids differ from all of
// them in the last bit.
func PrivateClient(hash [16]byte) [16]byte {
	id := fsm.OneShot(hash)
	id[len(id)-1] = id[len(id)-1]&^1 | 2 // the zero id means no client
	return id
}

func sentKey(ctx context.Context) string {
	if keys := metadata.ValueFromIncomingContext(ctx, HeaderIdempotency); len(keys) > 0 {
		return keys[0]
	}
	return ""
}

// CheckKey returns an error if gRPC metadata cannot carry the idempotency key. The REST gateway would drop such a key,
// and a repeated request would be executed again.
func CheckKey(key string) error {
	if len(key) > maxKeyBytes {
		return Invalidf("the idempotency key has %d bytes, at most %d are allowed", len(key), maxKeyBytes)
	}

	for i := range len(key) {
		if key[i] < ' ' || key[i] > '~' {
			return Invalidf("the idempotency key %q has characters that are not printable ASCII", key)
		}
	}
	return nil
}

// CheckSentKey is CheckKey for the idempotency key of a request.
func CheckSentKey(ctx context.Context) error { return CheckKey(sentKey(ctx)) }

type whoKey struct{}

// WithWho returns a context for executing an operation of a frame in the same way as a plain call.
func WithWho(ctx context.Context, w Who) context.Context { return context.WithValue(ctx, whoKey{}, w) }

// CallerOf returns the Caller for a request. Its calls are identified by the operation's frame, if it came in one, or
// by its idempotency key. Requests with a key first record the key in a shard, which takes an additional step, so that
// a key that was used for a different request is refused before anything is done.
func CallerOf(ctx context.Context, n Node, q proto.Message) (Caller, error) {
	if w, ok := ctx.Value(whoKey{}).(Who); ok {
		return Framed(n, w), nil
	}

	key := IdempotencyKey(ctx)
	if key == "" {
		return Anonymous(n), nil
	}

	if err := CheckSentKey(ctx); err != nil {
		return Caller{}, err
	}

	text, err := proto.MarshalOptions{Deterministic: true}.Marshal(q)
	if err != nil { // some services accept text that is not UTF-8, which the protobuf library cannot encode
		text, err = codec.Marshal(q)
	}
	if err != nil {
		return Caller{}, err
	}

	fingerprint := max(xxh3.HashSeed(text, xxh3.HashString(string(q.ProtoReflect().Descriptor().FullName()))), 1)
	owner := OwnerOf(n, access.From(ctx))
	out, err := recordKey(ctx, n, owner, key, fingerprint)
	if err == nil {
		err = out.Err()
	}
	if CodeOf(err) == fsm.Conflict {
		return Caller{}, fsm.Errorf(fsm.Conflict, "the idempotency key %q was already used for a different request", sentKey(ctx))
	}
	if err != nil {
		return Caller{}, fmt.Errorf("record the idempotency key: %w", err)
	}

	hash := xxh3.HashString128(key)
	return Caller{ID: hash.Lo, Named: true, Repeated: out.Replayed, Propose: named(n, owner, key, hash, fingerprint), key: key, owner: owner}, nil
}

// OwnerOf returns the fsm.Frame.Owner for the frames of a principal.
func OwnerOf(n Node, p *access.Principal) uint64 {
	if p == nil || p.Name == access.LocalName || p.Name == access.NodeName || !AllHaveLevel(n, fsm.SharesLevel) {
		return 0
	}

	share := p.Share()
	if p.Public { // or each new ticket would get half of what is left
		share = access.AnonymousName
	}
	hash := sha256.Sum256([]byte(share)) // a tenant must not find a name that has the share of another
	return max(binary.LittleEndian.Uint64(hash[:]), 1)
}

// recordKey stores the fingerprint of a request in the shard of its idempotency key, under an id that is not used for
// anything else. The calls of different requests with that key may go to different shards.
func recordKey(ctx context.Context, n Node, owner uint64, key string, fingerprint uint64) (fsm.FrameOutcome, error) {
	home, ok := n.ShardOf(key)
	if !ok {
		return fsm.FrameOutcome{}, fsm.ErrNotLeader
	}

	propose := named(n, owner, key, xxh3.HashString128Seed(key, 1), fingerprint)
	slot := routing.Slot(key)
	for {
		out, err := propose(ctx, home, CallID{Number: 1}, fsm.Noop())
		if err != nil || hadSlot(n, home, slot, out.Index) {
			return out, err
		}

		// A placeholder has no slot, so a shard accepts it even if the key has moved.
		next, err := ShardAfter(ctx, n, home, slot)
		if err != nil || next == home {
			return out, err
		}
		home = next
	}
}

// hadSlot reports whether this node's replica shows that a shard still had a slot at a log index.
func hadSlot(n Node, shard uint32, slot uint16, index uint64) bool {
	replica, here := n.Replica(shard)
	if !here {
		return false
	}
	at := replica.Applied()
	return at.Index >= index && at.Half.Slots().Has(slot)
}

// named returns a function that proposes calls under a hash of an idempotency key. Results are kept for a day.
func named(n Node, owner uint64, key string, hash xxh3.Uint128, fingerprint uint64) func(context.Context, uint32, CallID, fsm.Call) (fsm.FrameOutcome, error) {
	client := fsm.OneShot(hash.Bytes())
	if strings.HasPrefix(key, privateKey) {
		client = PrivateClient(client)
	}

	return func(ctx context.Context, group uint32, id CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		return n.Propose(ctx, group, &fsm.Frame{
			Client: client, Seq: id.Number, Deadline: id.deadline(n.Now(group) + fsm.Time(RequestTimeout.Milliseconds())),
			Retain: keyRetain, Owner: owner, Fingerprint: fingerprint + id.Choice, Calls: []fsm.Call{call},
		})
	}
}

// Anonymous returns the Caller for a request that is never repeated.
func Anonymous(n Node) Caller {
	return Caller{ID: rand.Uint64(), Propose: func(ctx context.Context, group uint32, _ CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		return n.Do(ctx, group, []fsm.Call{call})
	}}
}

// Framed returns the Caller for an operation of a frame. Its calls can go to any group. Their client id is derived from
// the operation, so that a repeated frame does not execute them again.
func Framed(n Node, w Who) Caller {
	q := w.Frame
	hash := operationHash([16]byte(q.Client), q.Shard, q.Seq, w.Index)
	client := fsm.OneShot(hash.Bytes())
	return Caller{ID: hash.Lo, Named: true, Propose: func(ctx context.Context, group uint32, id CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		deadline := fsm.Time(q.DeadlineMs)
		if id.Choice != 0 { // a request that was started in time may be completed later
			deadline += fsm.Time(RequestTimeout.Milliseconds())
		}

		return n.Propose(ctx, group, &fsm.Frame{
			Client: client, Seq: id.Number, Fingerprint: id.Choice, Deadline: id.deadline(deadline), Calls: []fsm.Call{call},
			Owner: OwnerOf(n, w.Principal),
		})
	}}
}

// OperationClient returns the client id for the commands of an operation that cannot be part of its frame. These
// commands are numbered from 1 in each group.
func OperationClient(client [16]byte, shard uint32, seq uint64, op int) [16]byte {
	return fsm.OneShot(operationHash(client, shard, seq, op).Bytes())
}

// ForwardClient returns the client id under which commands of a frame are forwarded after a split. Commands with the
// same slots share a frame with the number 1. first is the position of the first of them.
func ForwardClient(client [16]byte, shard uint32, seq uint64, first int) [16]byte {
	return OperationClient(client, shard, seq, fsm.MaxOps+first)
}

func operationHash(client [16]byte, shard uint32, seq uint64, op int) xxh3.Uint128 {
	b := append(make([]byte, 0, 32), client[:]...)
	b = binary.BigEndian.AppendUint32(b, shard)
	b = binary.BigEndian.AppendUint64(b, seq)
	return xxh3.Hash128(binary.BigEndian.AppendUint32(b, uint32(op)))
}

// Only returns the result of a frame with a single call.
func Only(out fsm.FrameOutcome) ([]byte, error) {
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

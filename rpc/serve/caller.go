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

// HeaderIdempotency is the header that carries a request's idempotency key. A request that is retried with the same key
// within 24 hours returns the original response and has no further effect. The package comment lists the exceptions.
const HeaderIdempotency = "idempotency-key"

const (
	// keyRetentionMillis is how long shards keep the idempotency records of a request that has an idempotency key, in
	// milliseconds.
	keyRetentionMillis = fsm.MaxRetention
	// RequestTimeout bounds how long a request's commands may wait to be executed, and how long the node keeps working
	// on a request after the client has disconnected.
	RequestTimeout = 10 * time.Second
	// maxKeyBytes is the maximum length of an idempotency key.
	maxKeyBytes = 256
)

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

	key   string // result of IdempotencyKey
	owner uint64 // result of OwnerOf
}

// ForItem returns the Caller for item i of a batch request whose items are executed independently. If the batch is retried
// with the same idempotency key, each item takes effect once. If c has no idempotency key, which includes the Caller of
// an operation in a frame, ForItem returns NonIdempotentCaller(n).
func (c Caller) ForItem(n Node, i int) Caller {
	if c.key == "" {
		return NonIdempotentCaller(n)
	}
	hash := xxh3.HashString128(fmt.Sprint(c.key, "\x00", i)) // keys contain no NUL
	return Caller{ID: hash.Lo, Idempotent: true, Propose: keyedProposer(n, c.owner, c.key, hash, 0)}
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
	rule      *Rule
}

// IdentityOf returns the RequestIdentity of a plain call, which is a unary gRPC or REST request.
func IdentityOf(ctx context.Context) RequestIdentity {
	rule, _ := ctx.Value(ruleKey{}).(*Rule)
	return RequestIdentity{Key: IdempotencyKey(ctx), Principal: access.From(ctx), rule: rule}
}

// IdempotencyKey returns the request's idempotency key, or "" if it has none. For a principal with a credential, the
// key is hashed together with the principal's name, so that principals cannot collide or read each other's results. The
// keys of read-only principals are ignored, because such clients could otherwise fill a shard with records that last 24
// hours.
func IdempotencyKey(ctx context.Context) string {
	key := sentKey(ctx)
	p := access.From(ctx)
	switch {
	case key == "" || p.ReadOnly():
		return ""
	case p.HasCredential():
		return fmt.Sprintf("%s%x", privateKeyPrefix, sha256.Sum256([]byte(p.Name+"\x00"+key)))
	}
	return key
}

// privateKeyPrefix is the prefix of idempotency keys that are scoped to a principal. Clients cannot forge it, because
// CheckIdempotencyKey rejects control characters.
const privateKeyPrefix = "\x01"

// ScopedClientID returns the client ID for the hash of a principal-scoped idempotency key. XXH3 is invertible, so a
// malicious client can craft a frame or an unauthenticated key that maps to any result of fsm.OneShotClientID. The lowest bit of those
// IDs is always 1, and that of a scoped ID is always 0, so a crafted hash cannot reach the idempotency records of a scoped key.
func ScopedClientID(hash [16]byte) [16]byte {
	id := fsm.OneShotClientID(hash)
	id[len(id)-1] = id[len(id)-1]&^1 | 2 // bit 1 keeps the ID nonzero, because zero means no client
	return id
}

// sentKey returns the idempotency key as the client sent it, or "".
func sentKey(ctx context.Context) string {
	if keys := metadata.ValueFromIncomingContext(ctx, HeaderIdempotency); len(keys) > 0 {
		return keys[0]
	}
	return ""
}

// CheckIdempotencyKey returns an Invalid error if an idempotency key is too long or is not printable ASCII. gRPC metadata cannot
// carry other characters: the REST gateway would silently drop the key, and a retry would be executed again.
func CheckIdempotencyKey(key string) error {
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

// CheckRequestIdempotencyKey applies CheckIdempotencyKey to the idempotency key of the request in ctx.
func CheckRequestIdempotencyKey(ctx context.Context) error { return CheckIdempotencyKey(sentKey(ctx)) }

type identityKey struct{}

// WithIdentity returns a context that carries the identity of an operation in a frame. CallerOf uses it, so the function of
// a handled operation works the same for frames and plain calls.
func WithIdentity(ctx context.Context, w RequestIdentity) context.Context {
	return context.WithValue(ctx, identityKey{}, w)
}

// CallerOf returns the Caller for the request req. The identity comes from the request's frame if it arrived in one,
// and otherwise from its idempotency key. With neither, the result is NonIdempotentCaller(n).
//
// For a request with an idempotency key, CallerOf first records the key and a fingerprint of req in a shard, which
// costs one more Raft commit. It returns an fsm.Conflict error if the key was used for a different request, before any
// command is executed. req must therefore be identical on every attempt: pass it before adding generated values or
// timestamps.
func CallerOf(ctx context.Context, n Node, req proto.Message) (Caller, error) {
	if w, ok := ctx.Value(identityKey{}).(RequestIdentity); ok {
		return FrameCaller(n, w), nil
	}

	key := IdempotencyKey(ctx)
	if key == "" {
		return NonIdempotentCaller(n), nil
	}

	if err := CheckRequestIdempotencyKey(ctx); err != nil {
		return Caller{}, err
	}

	fingerprint, err := fingerprintOf(req)
	if err != nil {
		return Caller{}, err
	}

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
	return Caller{
		ID:         hash.Lo,
		Idempotent: true,
		IsRetry:    out.Replayed,
		Propose:    keyedProposer(n, owner, key, hash, fingerprint),
		key:        key,
		owner:      owner,
	}, nil
}

// fingerprintOf hashes the message type and content of a request. The result is never 0, which would disable the shard's check.
func fingerprintOf(req proto.Message) (uint64, error) {
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil { // some services accept invalid UTF-8, which the protobuf library cannot encode
		encoded, err = codec.Marshal(req)
	}
	if err != nil {
		return 0, err
	}

	seed := xxh3.HashString(string(req.ProtoReflect().Descriptor().FullName()))
	return max(xxh3.HashSeed(encoded, seed), 1), nil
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

// recordKey stores a request's fingerprint in the shard that its idempotency key hashes to. The records of the
// request's own commands cannot detect reuse of the key, because two different requests may send their commands to
// different shards. The fingerprint is stored by proposing a no-op, under a client ID that is used for nothing else.
func recordKey(ctx context.Context, n Node, owner uint64, key string, fingerprint uint64) (fsm.FrameOutcome, error) {
	shard, ok := n.ShardOf(key)
	if !ok {
		return fsm.FrameOutcome{}, fsm.ErrNotLeader
	}

	propose := keyedProposer(n, owner, key, xxh3.HashString128Seed(key, 1), fingerprint)
	slot := routing.Slot(key)
	for {
		out, err := propose(ctx, shard, CallID{Number: 1}, fsm.Noop())
		if err != nil {
			return out, err
		}
		if hadSlot(n, shard, slot, out.Index) {
			return out, nil
		}

		// A no-op has no hash slot, so the shard accepts it even if a split has moved the key. In that case, record the key
		// in its new shard too.
		next, err := NextShard(ctx, n, shard, slot)
		if err != nil {
			return out, err
		}
		if next == shard {
			return out, nil
		}
		shard = next
	}
}

// hadSlot reports whether the local replica proves that a shard still owned a slot at the given log index.
func hadSlot(n Node, shard uint32, slot uint16, index uint64) bool {
	replica, ok := n.Replica(shard)
	if !ok {
		return false
	}
	at := replica.Applied()
	return at.Index >= index && at.LastSplit.Slots().Has(slot)
}

// proposeFunc is the type of Caller.Propose.
type proposeFunc = func(context.Context, uint32, CallID, fsm.Call) (fsm.FrameOutcome, error)

// keyedProposer returns a Caller.Propose function whose client ID is derived from hash, the hash of an idempotency key. Its
// idempotency records are kept for keyRetentionMillis.
func keyedProposer(n Node, owner uint64, key string, hash xxh3.Uint128, fingerprint uint64) proposeFunc {
	client := fsm.OneShotClientID(hash.Bytes())
	if strings.HasPrefix(key, privateKeyPrefix) {
		client = ScopedClientID(client)
	}

	return func(ctx context.Context, group uint32, id CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		return n.Propose(ctx, group, &fsm.Frame{
			Client:      client,
			Seq:         id.Number,
			Deadline:    id.deadline(n.Now(group) + fsm.Time(RequestTimeout.Milliseconds())),
			Retention:   keyRetentionMillis,
			Owner:       owner,
			Fingerprint: fingerprint + id.Choice,
			Calls:       []fsm.Call{call},
		})
	}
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

package serve

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

const (
	// maxKeyBytes is the maximum length of an idempotency key.
	maxKeyBytes = 256
	// maxKeyTTL is the default and the longest TTL of an idempotency key.
	maxKeyTTL = fsm.MaxRetention * time.Millisecond
	// ShortKeyTTL is the TTL of keys that a protocol generates. It is also the longest TTL for public and read-only clients, which
	// could otherwise fill a shard with records that last a day.
	ShortKeyTTL = 5 * time.Minute
)

// IdempotencyKey returns the request's idempotency key, or "" if it has none. For a principal with a credential, the
// key is hashed together with the principal's name, so that principals cannot collide or read each other's results.
func IdempotencyKey(ctx context.Context) string {
	return scopeKey(access.From(ctx), header(ctx, options.HeaderKey))
}

// scopeKey returns the form of a key that belongs to p alone.
func scopeKey(p *access.Principal, key string) string {
	if key == "" || !p.HasCredential() {
		return key
	}

	// Tickets for different users can have the same name.
	scoped := strings.Join(append([]string{p.Name, key}, p.Details...), "\x00")
	return fmt.Sprintf("%s%x", privateKeyPrefix, sha256.Sum256([]byte(scoped)))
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

// header returns the first value of a request's gRPC metadata, or "".
func header(ctx context.Context, name string) string {
	if values := metadata.ValueFromIncomingContext(ctx, name); len(values) > 0 {
		return values[0]
	}
	return ""
}

// withKeyHeaders copies the idempotency headers of an HTTP request into the gRPC metadata of ctx, where all other requests have them.
func withKeyHeaders(ctx context.Context, h http.Header) context.Context {
	if h.Get(options.HeaderKey) == "" && h.Get(options.HeaderTTL) == "" {
		return ctx
	}

	md, _ := metadata.FromIncomingContext(ctx)
	keyHeaders := metadata.Pairs(options.HeaderKey, h.Get(options.HeaderKey), options.HeaderTTL, h.Get(options.HeaderTTL))
	return metadata.NewIncomingContext(ctx, metadata.Join(keyHeaders, md))
}

// CheckIdempotencyKey returns an Invalid error if an idempotency key is too long or is not printable ASCII. gRPC metadata cannot
// carry other characters: over REST, the key would be dropped silently, and a retry would be executed again.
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

// CheckKeyHeader is like CheckIdempotencyKey for the header of an HTTP request. It also rejects an empty header, which usually comes
// from an unset variable and would leave the request unprotected.
func CheckKeyHeader(h http.Header) error {
	if keys := h.Values(options.HeaderKey); len(keys) > 0 && keys[0] == "" {
		return Invalidf("the header Idempotency-Key is empty: give it a value, or leave it out")
	}
	if ttl := h.Get(options.HeaderTTL); CheckIdempotencyKey(ttl) != nil { // it would be dropped like such a key
		return Invalidf("the header Idempotency-TTL is %.40q: use a number of seconds", ttl)
	}
	return CheckIdempotencyKey(h.Get(options.HeaderKey))
}

// checkKeyHeaders returns an Invalid error if a write has malformed idempotency headers, or has a key that the operation cannot honor.
func (o *operation) checkKeyHeaders(ctx context.Context) error {
	key := header(ctx, options.HeaderKey)
	switch {
	case o.retry.ReadOnly:
		return nil
	case key == "" && header(ctx, options.HeaderTTL) != "":
		return Invalidf("the request has the header Idempotency-TTL, but no Idempotency-Key")
	case key == "":
		return nil
	case o.retry.RejectsKey != "":
		return Invalidf("%s does not accept an Idempotency-Key, because %s: send the request without the header", o.Method, o.retry.RejectsKey)
	}

	if _, err := keyTTL(ctx); err != nil {
		return err
	}
	return CheckIdempotencyKey(key)
}

// keyTTL returns how long the idempotency key of the request in ctx is remembered.
func keyTTL(ctx context.Context) (time.Duration, error) {
	limit := maxKeyTTL
	if p := access.From(ctx); p != nil && (p.Public || p.ReadOnly()) {
		limit = ShortKeyTTL
	}

	text := header(ctx, options.HeaderTTL)
	if text == "" {
		return limit, nil
	}

	seconds, err := strconv.ParseUint(text, 10, 32)
	ttl := time.Duration(seconds) * time.Second
	if err != nil || ttl == 0 || ttl > limit {
		return 0, Invalidf("Idempotency-TTL is %.40q: use a number of seconds from 1 to %d", text, limit/time.Second)
	}
	return ttl, nil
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

// attempt is one run of the handler of a request that has an idempotency key, or one step of such a run. It is the source of the
// request's Callers, and is safe for concurrent use.
type attempt struct {
	record *keyRecord
	// identity is hashed to derive client IDs. It is the idempotency key, followed by the step's name for a step.
	identity string
	// deduplicated is set once the handler has proposed a command or looked up a stored result under the key. Steps share it.
	deduplicated *atomic.Bool

	mu    sync.Mutex
	steps map[string]int // how many steps of each name have begun; guarded by mu
}

type attemptKey struct{}

// attemptOf returns the attempt that ctx belongs to, or nil if the request has no idempotency key.
func attemptOf(ctx context.Context) *attempt {
	a, _ := ctx.Value(attemptKey{}).(*attempt)
	return a
}

// Detach returns a context whose commands are neither deduplicated nor fenced under the idempotency key of the request in ctx. Use
// it for work that is not part of the request's effect, such as an audit record, and for work that outlives the request.
func Detach(ctx context.Context) context.Context {
	if attemptOf(ctx) == nil {
		return ctx
	}
	return context.WithValue(fence.With(ctx, fence.Token{}), attemptKey{}, nil)
}

// MarkDeduplicated tells the dispatcher that the handler's response is safe to return without a Caller, because the handler has
// deduplicated the request under its own records, or because the request has had no effect and a retry must run it again.
func MarkDeduplicated(ctx context.Context) {
	if a := attemptOf(ctx); a != nil {
		a.deduplicated.Store(true)
	}
}

// step implements StepCaller.
func (a *attempt) step(name string) *attempt {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.steps == nil {
		a.steps = make(map[string]int)
	}
	a.steps[name]++

	identity := fmt.Sprintf("%s\x00%q%d", a.identity, name, a.steps[name])
	return &attempt{record: a.record, identity: identity, deduplicated: a.deduplicated}
}

// stepForRequest returns the step that executes req. Its name includes the content of req, so a retry that builds a different
// request does not get the result of this one.
func (a *attempt) stepForRequest(name string, req proto.Message) (*attempt, error) {
	fingerprint, err := fingerprintOf(req)
	if err != nil {
		return nil, err
	}
	return a.step(fmt.Sprint(name, " ", fingerprint)), nil
}

func (a *attempt) caller() Caller {
	hash := xxh3.HashString128(a.identity)
	return Caller{ID: hash.Lo, Idempotent: true, IsRetry: a.record.begun.Replayed, Propose: a.proposer(hash, a.record.fingerprint), attempt: a}
}

// proposer returns a Caller.Propose function whose client ID is derived from hash.
func (a *attempt) proposer(hash xxh3.Uint128, fingerprint uint64) func(context.Context, uint32, CallID, fsm.Call) (fsm.FrameOutcome, error) {
	client := a.record.clientID(hash)
	return func(ctx context.Context, group uint32, id CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		a.deduplicated.Store(true)
		f := fsm.Frame{Client: client, Seq: id.Number, Fingerprint: fingerprint + id.Choice, Calls: []fsm.Call{call}}
		return a.record.propose(ctx, group, f, id.ReplayOnly)
	}
}

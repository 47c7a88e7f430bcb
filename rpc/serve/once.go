package serve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// This file executes a request once for each idempotency key. The package comment describes the protocol.

// The record of a key is a client window whose slots serve as write-once registers; see fsm.Echo. These are their sequence numbers.
const (
	// slotBegun holds the fingerprint of the request.
	slotBegun = 1
	// slotFirstResponse holds the response of the first attempt, or nothing if a retry has claimed the slot first.
	slotFirstResponse = 2
	// slotLaterResponse holds the response of an attempt that has taken over, or that has replayed its commands.
	slotLaterResponse = 3
	// slotCorrected is the first of maxCorrections slots that only extend the life of an invalid request's record.
	slotCorrected = 4
)

const (
	// firstAttemptGrace is how long a retry waits for the response of the first attempt before it takes over, counted from the
	// start of that attempt.
	firstAttemptGrace = time.Second
	// responsePollInterval is how often an attempt looks for the response of another one.
	responsePollInterval = 100 * time.Millisecond
	// maxCorrections is how many different requests may be rejected as invalid under one key.
	maxCorrections = 8
)

// handlerFunc executes a request.
type handlerFunc = func(context.Context) (proto.Message, error)

// callOnce executes an authorized request so that it takes effect once for its idempotency key, if it has one. It wraps the hook,
// so that a retry does not request a second approval.
func (o *operation) callOnce(ctx context.Context, req proto.Message) (proto.Message, error) {
	if err := o.checkKeyHeaders(ctx); err != nil {
		return nil, err
	}

	key := IdempotencyKey(ctx)
	if key == "" || o.retry.ReadOnly {
		return o.executeWithHook(ctx, req)
	}

	fingerprinted := req
	if o.redact != nil {
		fingerprinted = o.redact(req, key)
	}

	// Administrative changes keep their records in the catalog, so that only a takeover depends on the shards.
	r := &keyRecord{table: o.dataType.table, inCatalog: o.Audit == ConfigChange, newResponse: o.newResponse}
	if err := r.begin(ctx, fingerprinted); err != nil {
		return nil, err
	}

	// The handler can run twice, and may modify its request.
	handle := func(ctx context.Context) (proto.Message, error) { return o.executeWithHook(ctx, proto.Clone(req)) }
	return r.execute(ctx, o.replay, handle)
}

// Once runs handle so that it takes effect once for the idempotency key in ctx, as the dispatcher does for gRPC methods. It is for
// HTTP operations that are declared with Op.HonorsKey. req stands for the whole request: a retry must have an equal one.
// handle can be called twice.
func Once[R any, P messageOf[R]](ctx context.Context, t *Table, req proto.Message, handle func(context.Context) (P, error)) (P, error) {
	if IdempotencyKey(ctx) == "" {
		return handle(ctx)
	}

	r := &keyRecord{table: t, newResponse: func() proto.Message { return P(new(R)) }}
	if err := r.begin(ctx, req); err != nil {
		return nil, err
	}

	resp, err := r.execute(ctx, replayResponse, func(ctx context.Context) (proto.Message, error) { return handle(ctx) })
	typed, _ := resp.(P)
	return typed, err
}

// keyRecord is the idempotency record of a key, as one request sees it. It is immutable once begin has returned.
type keyRecord struct {
	table       *Table
	inCatalog   bool // the record is in the catalog, and not in the shard that the key hashes to
	newResponse func() proto.Message

	key         string // the result of IdempotencyKey, with a NUL appended for each correction
	ttl         time.Duration
	owner       uint64
	grants      uint64 // a hash of the client's grants
	fingerprint uint64
	begun       fsm.FrameOutcome // of slotBegun; Replayed is set if another attempt came first
}

// WithProtocolKey returns a context in which CallerOf deduplicates commands under key, for ShortKeyTTL. It is for protocols that
// identify retries in their own way. No response is stored, so the handler must build its response from the results of its commands.
func WithProtocolKey(ctx context.Context, t *Table, key string, req proto.Message) (context.Context, error) {
	r := &keyRecord{table: t, key: scopeKey(access.From(ctx), key), ttl: ShortKeyTTL}
	if err := r.recordFingerprint(ctx, req); err != nil {
		return nil, err
	}

	ctx, _ = r.newAttempt(ctx, 0)
	return ctx, nil
}

// begin records the idempotency key in ctx. It returns an fsm.Conflict error if the key was used for a different request.
func (r *keyRecord) begin(ctx context.Context, req proto.Message) (err error) {
	r.key = IdempotencyKey(ctx)
	if p := access.From(ctx); p != nil {
		r.grants = xxh3.HashString(fmt.Sprint(p.Grants))
	}

	if r.ttl, err = keyTTL(ctx); err != nil {
		return err
	}

	// An invalid request does not use up its key. Its record must stay, for delayed attempts, so the corrected request gets the next one.
	var invalid []keyRecord
	for {
		err := r.recordFingerprint(ctx, req)
		if err == nil {
			return keepRecords(ctx, invalid)
		}
		if CodeOf(err) != fsm.Conflict {
			return err
		}

		other, err := r.lookUp(ctx, slotFirstResponse)
		if err == nil && other == nil {
			other, err = r.lookUp(ctx, slotLaterResponse)
		}
		if err != nil {
			return err
		}

		if other == nil || other.Kind != Invalid || len(invalid) == maxCorrections {
			return fsm.Errorf(fsm.Conflict, "the idempotency key %q was already used for a different request", header(ctx, options.HeaderKey))
		}
		invalid = append(invalid, *r)
		r.key += "\x00"
	}
}

// keepRecords makes the records of invalid requests last as long as that of their correction. If one expired earlier, a retry
// of the correction would take its place, and be executed again.
func keepRecords(ctx context.Context, invalid []keyRecord) error {
	slot := uint64(slotCorrected + len(invalid) - 1)
	for _, r := range invalid {
		out, err := r.proposeAtHome(ctx, r.slotFrame(slot, fsm.Noop()), false)
		if err := cmp.Or(err, out.Err()); err != nil {
			return fmt.Errorf("record the idempotency key: %w", err)
		}
	}
	return nil
}

// recordFingerprint writes slotBegun. The records of the request's own commands cannot detect the reuse of a key, because two
// different requests may send their commands to different groups.
func (r *keyRecord) recordFingerprint(ctx context.Context, req proto.Message) (err error) {
	r.owner = OwnerOf(r.table.node, access.From(ctx))
	if r.fingerprint, err = fingerprintOf(req); err != nil {
		return err
	}

	f := r.slotFrame(slotBegun, fsm.Noop())
	f.Fingerprint = r.fingerprint
	if r.begun, err = r.proposeAtHome(ctx, f, false); err == nil {
		err = r.begun.Err()
	}
	if err != nil {
		return fmt.Errorf("record the idempotency key: %w", err)
	}
	return nil
}

// execute returns the response to the request, which is either stored or comes from handle.
func (r *keyRecord) execute(ctx context.Context, mode replayMode, handle handlerFunc) (proto.Message, error) {
	if !AllHaveLevel(r.table.node, fsm.IdempotencyLevel) { // an older member supports neither fences nor stored responses
		ctx, _ = r.newAttempt(ctx, 0)
		return handle(ctx)
	}

	isFirst := !r.begun.Replayed
	if !isFirst {
		stored, err := r.claimFromFirstAttempt(ctx, mode != replayCommands)
		if err != nil {
			return nil, err
		}
		if stored != nil {
			return stored.deliver(ctx, r.newResponse)
		}
		if mode == replayResponse {
			return r.takeOver(ctx, mode, handle)
		}
	}

	// All attempts that do not take over share the first token. They may run concurrently, because their commands are deduplicated.
	attemptCtx, a := r.newAttempt(ctx, r.begun.Index)
	resp, err := handle(attemptCtx)
	switch {
	case CodeOf(err) == fsm.Fenced:
		return r.takeOver(ctx, mode, handle)
	case !isDefinite(err):
		return nil, err
	case mode != replayResponse && a.deduplicated.Load():
		r.storeIfPossible(attemptCtx, mode, resp, err)
		return resp, err
	case !isFirst:
		return r.takeOver(ctx, mode, handle)
	}

	stored, storeErr := r.store(attemptCtx, slotFirstResponse, resp, err)
	if storeErr != nil && CodeOf(storeErr) != fsm.Fenced {
		return nil, storeErr
	}
	if stored == nil { // a retry has claimed the slot, and may be executing commands
		return r.takeOver(ctx, mode, handle)
	}
	return resp, err
}

// isDefinite reports whether err is the final result of a request, so that no later attempt may have an effect. Denials are not,
// because grants can change.
func isDefinite(err error) bool {
	kind := KindOf(err)
	return err == nil || (!kind.Retryable && kind != OutcomeUnknown && kind != Internal && !IsDenial(err))
}

// claimFromFirstAttempt returns the stored response, if there is one. Otherwise it makes sure that the first attempt cannot store
// its response. If wait is true, it first gives that attempt time to finish, since taking over involves all groups.
func (r *keyRecord) claimFromFirstAttempt(ctx context.Context, wait bool) (*storedResponse, error) {
	graceEnd := r.begun.Time + fsm.Time(firstAttemptGrace.Milliseconds())
	for wait {
		out, err := r.proposeAtHome(ctx, r.slotFrame(slotFirstResponse, fsm.Noop()), true)
		if err != nil {
			return nil, err
		}

		// Shard time can be set back, so a time before the first attempt also ends the wait.
		if out.Code != fsm.Expired || out.Time < r.begun.Time || out.Time >= graceEnd {
			break
		}

		if stored, err := r.lookUp(ctx, slotLaterResponse); stored != nil || err != nil {
			return stored, err
		}
		if sleep.For(ctx, responsePollInterval) != nil {
			return nil, fmt.Errorf("%w: an earlier attempt is still running", fsm.ErrOutcomeUnknown)
		}
	}

	out, err := r.proposeAtHome(ctx, r.slotFrame(slotFirstResponse, fsm.Echo(nil)), false)
	if err != nil {
		return nil, err
	}

	stored, err := r.decode(out)
	if stored != nil || err != nil {
		return stored, err
	}
	return r.lookUp(ctx, slotLaterResponse)
}

// takeOver fences off all earlier attempts, runs handle and stores its response.
func (r *keyRecord) takeOver(ctx context.Context, mode replayMode, handle handlerFunc) (proto.Message, error) {
	stored, err := r.runAlone(ctx, mode, handle)

	// If an even later attempt has taken over, wait for its response. Taking over again could keep both from finishing.
	if CodeOf(err) == fsm.Fenced {
		stored, err = r.awaitLaterResponse(ctx)
	}
	if err != nil {
		return nil, err
	}
	return stored.deliver(ctx, r.newResponse)
}

// runAlone does the work of takeOver. It returns an fsm.Fenced error if another attempt takes over.
func (r *keyRecord) runAlone(ctx context.Context, mode replayMode, handle handlerFunc) (*storedResponse, error) {
	// The position of the record's log only grows, so it serves as the fencing token.
	position, err := r.proposeAtHome(ctx, r.slotFrame(slotLaterResponse, fsm.Noop()), true)
	if err != nil {
		return nil, err
	}
	if position.Replayed {
		return r.decode(position)
	}

	// The random fingerprint rejects another attempt that has read the same position.
	raise := *fsm.Fence(r.fenceToken(position.Index)).Raise()
	raise.Fingerprint = max(rand.Uint64(), 1)
	if err := fenceError(r.proposeAtHome(ctx, raise, false)); err != nil {
		return nil, err
	}

	// From here on no earlier attempt can store a response, but one may just have done so.
	if stored, err := r.lookUp(ctx, slotLaterResponse); stored != nil || err != nil {
		return stored, err
	}

	raiseIn := func(ctx context.Context, group uint32) error { return fenceError(r.propose(ctx, group, raise, false)) }
	if err := errors.Join(raiseIn(ctx, CatalogGroup), AllShards(ctx, r.table.node, raiseIn)); err != nil {
		return nil, fmt.Errorf("stop the earlier attempts of the request: %w", err)
	}

	attemptCtx, a := r.newAttempt(ctx, position.Index)
	resp, err := handle(attemptCtx)
	if !isDefinite(err) {
		return nil, err
	}
	if mode != replayResponse && a.deduplicated.Load() {
		r.storeIfPossible(attemptCtx, mode, resp, err)
		return &storedResponse{own: resp}, err
	}

	// A handler that has consulted no record may be rejecting the request because of an earlier attempt's own effect, as in "not
	// found" after a deletion. The error would falsely promise that nothing was done. An invalid request cannot have had an effect.
	if err != nil && KindOf(err) != Invalid && !a.deduplicated.Load() {
		return nil, fmt.Errorf("%w: an earlier attempt was interrupted, and this one was rejected: %s", fsm.ErrOutcomeUnknown, err.Error())
	}
	return r.store(attemptCtx, slotLaterResponse, resp, err)
}

// fenceError returns the error of a frame that raises a fence. It is fsm.Fenced if another attempt has an equal or higher token.
func fenceError(out fsm.FrameOutcome, err error) error {
	if err != nil {
		return err
	}
	if out.Code == fsm.Stale || out.Code == fsm.Conflict {
		return fsm.Errorf(fsm.Fenced, "another attempt with the same idempotency key has taken over")
	}
	return out.Err()
}

// awaitLaterResponse waits for the response of the attempt that has taken over, for at most RequestTimeout.
func (r *keyRecord) awaitLaterResponse(ctx context.Context) (*storedResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()

	for sleep.For(ctx, responsePollInterval) == nil {
		if stored, _ := r.lookUp(ctx, slotLaterResponse); stored != nil { // after an error, the next round tries again
			return stored, nil
		}
	}
	return nil, fmt.Errorf("%w: another attempt with the same idempotency key is still running", fsm.ErrOutcomeUnknown)
}

// newAttempt returns the context for one run of the handler. Its commands carry the given fencing token, unless that is 0.
func (r *keyRecord) newAttempt(ctx context.Context, token uint64) (context.Context, *attempt) {
	if token != 0 {
		ctx = fence.With(ctx, r.fenceToken(token))
	}

	a := &attempt{record: r, identity: r.key, deduplicated: new(atomic.Bool)}
	return context.WithValue(ctx, attemptKey{}, a), a
}

// fenceToken returns the request's fence with the given token. A key can have a record both in the catalog and in a shard, and the
// positions of their logs cannot be compared, so each has a fence of its own.
func (r *keyRecord) fenceToken(token uint64) fence.Token {
	seed := uint64(2)
	if r.inCatalog {
		seed = 3
	}
	return fence.Token{Request: r.clientID(xxh3.HashString128Seed(r.key, seed)), Token: token}
}

// clientID returns the one-shot client ID for a hash that was derived from the key.
func (r *keyRecord) clientID(hash xxh3.Uint128) [16]byte {
	id := fsm.OneShotClientID(hash.Bytes())
	if strings.HasPrefix(r.key, privateKeyPrefix) {
		return ScopedClientID(id)
	}
	return id
}

// slotFrame returns the frame that executes call in a slot of the record.
func (r *keyRecord) slotFrame(slot uint64, call fsm.Call) fsm.Frame {
	return fsm.Frame{Client: r.clientID(xxh3.HashString128Seed(r.key, 1)), Seq: slot, Calls: []fsm.Call{call}}
}

// propose executes f in a group, which keeps its results for the key's TTL. For replayOnly, see CallID.ReplayOnly.
func (r *keyRecord) propose(ctx context.Context, group uint32, f fsm.Frame, replayOnly bool) (fsm.FrameOutcome, error) {
	n := r.table.node
	f.Deadline = CallID{ReplayOnly: replayOnly}.deadline(n.Now(group) + fsm.Time(RequestTimeout.Milliseconds()))
	f.Retention = r.ttl.Milliseconds()
	f.Owner = r.owner
	return n.Propose(ctx, group, &f)
}

// proposeAtHome is like propose, for the group that has the record.
func (r *keyRecord) proposeAtHome(ctx context.Context, f fsm.Frame, replayOnly bool) (fsm.FrameOutcome, error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()

	if r.inCatalog {
		return r.propose(ctx, CatalogGroup, f, replayOnly)
	}

	n := r.table.node
	slot := routing.Slot(r.key)
	shard, err := ShardAt(n, slot)
	if err != nil {
		return fsm.FrameOutcome{}, err
	}

	for {
		out, err := r.propose(ctx, shard, f, replayOnly)
		if err != nil {
			return out, err
		}
		if hadSlot(n, shard, slot, out.Index) {
			return out, nil
		}

		// A built-in command has no hash slot, so the shard accepts it even if a split has moved the key. In that case, the
		// key's new shard has the record that counts.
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

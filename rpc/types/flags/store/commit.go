package store

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

const (
	// chunkBytes is the size of the largest commit that is sent as one command. A larger commit is first uploaded (staged) in
	// chunks of this size. The value leaves space in a frame for the other fields of a command.
	chunkBytes = 192 << 10
	// parallelChunks limits the chunks in flight. It is small so that other commands do not queue behind a whole upload.
	parallelChunks = 3
	// maxRetryDelay is the maximum random delay between two attempts of a write that conflicts with other writes.
	maxRetryDelay = 10 * time.Millisecond
)

// write is a request that changes one set.
type write struct {
	id      ID
	name    eval.Name // the target item; zero if the request is for the whole set
	request interface {
		proto.Message
		GetReason() string
	}
	// plan adds the request's edits to a draft. It is called once per attempt, each time with a new draft.
	plan func(*draft) error
}

// Current is a linearizable read of a set: the result includes every write that was acknowledged before the call.
func (s *Store) Current(ctx context.Context, id ID) (*eval.Set, error) {
	if _, err := s.catchUp(ctx, &pb.HeadQuery{}); err != nil {
		return nil, err
	}
	return s.published(id).set, nil
}

// catchUp reads the catalog's sequence number with a linearizable query, and waits until the node's copy has reached it.
// If req.Request identifies a request that has already been executed, catchUp returns its idempotency record. Otherwise it returns nil.
func (s *Store) catchUp(ctx context.Context, req *pb.HeadQuery) (*pb.Receipt, error) {
	if s.node.Topology() == nil {
		return nil, serve.ErrNoTopology
	}

	head, err := calls.DoInShard[pb.Head](ctx, s.node, serve.CatalogGroup, calls.New(flags.TypeID, flags.OpHead, req))
	if err != nil {
		return nil, err
	}
	return head.Receipt, s.await(ctx, head.Sequence)
}

// execute commits a write and waits, for up to catchUpTimeout, until the other nodes have applied it to their copies. respond
// builds the response from the stored rows, so a retried request gets the same response as the original.
func execute[R any](ctx context.Context, s *Store, w write, respond func(*fsm.View, write, *pb.Receipt) (*R, error)) (*R, error) {
	if err := serve.CheckText("reason", w.request.GetReason()); err != nil {
		return nil, err
	}

	a := &writeAttempts{Store: s, write: w}
	if serve.IdempotencyKey(ctx) != "" {
		a.receiptID = fmt.Sprintf("%x/%s", serve.CallerOf(ctx, s.node).ID, w.name.Kind)
	}

	receipt, err := a.run(ctx)
	if err != nil {
		return nil, err
	}

	if r := receipt.Refusal; r != nil {
		return nil, fsm.Result{Code: fsm.Code(r.Code), Body: r.Message}.Err()
	}

	// Wait for the other nodes, so that a client that evaluates the flag on any of them sees this write. A node that does
	// not confirm in time does not fail the write, which is already committed.
	var propagation sync.WaitGroup
	defer propagation.Wait()

	if receipt.Edits > 0 {
		ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
		if len(s.node.Topology().Nodes) > 1 {
			// Followers learn the commit index with the next entry, or else after Raft's commit timeout. Proposing a no-op avoids
			// that delay.
			propagation.Go(func() { _, _ = s.node.Do(ctx, serve.CatalogGroup, []fsm.Call{fsm.Noop()}) })
		}

		propagation.Go(func() {
			defer cancel()
			if !s.node.Broadcast(ctx, topicAwait, binary.AppendUvarint(nil, receipt.Sequence)) {
				s.log.Warn("a node has not confirmed a change of feature flags")
			}
		})
	}

	if err := s.await(ctx, receipt.Sequence); err != nil {
		return nil, fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
	}

	rows, done := s.view()
	defer done()
	return respond(rows, w, receipt)
}

// writeAttempts is the state of one write across its attempts. Only the goroutine that handles the request uses it.
type writeAttempts struct {
	*Store
	write
	receiptID          string // under which older nodes store the result (see commit); empty if the request has no idempotency key
	writer             uint64 // random ID under which the write asks to reserve the set; 0 until it asks
	isKill             bool   // the write kills a flag or lifts a kill
	mayHoldReservation bool   // the set may be reserved for this write
}

// run repeats the write until the state machine no longer reports it as stale.
func (a *writeAttempts) run(ctx context.Context) (*pb.Receipt, error) {
	defer func() {
		// A commit without edits releases the reservation. If that fails, the reservation expires.
		if a.mayHoldReservation {
			_, _ = a.command(ctx, serve.NonIdempotentCaller(a.node), flags.OpCommit, &pb.Commit{Set: a.id.String(), Writer: a.writer})
		}
	}()

	receipt, err := a.try(ctx)
	if err != nil {
		return receipt, err
	}
	if !receipt.Stale {
		return receipt, nil
	}

	// The write lost a race. Queue behind this node's other retrying writers, so that they do not keep invalidating each
	// other. A kill is too urgent to queue, and a write that has reserved the set must not queue either, because the writers ahead
	// of it cannot commit until it finishes.
	if !a.isKill && !a.mayHoldReservation {
		lock := a.retryLocks[xxh3.HashString(a.id.String())%uint64(len(a.retryLocks))]
		select {
		case lock <- struct{}{}:
			defer func() { <-lock }()
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for other writes to %s: %w", a.id, ctx.Err())
		}
	}

	a.requestReservation()
	for {
		a.metrics.retries.Inc()
		receipt, err = a.try(ctx)
		if err != nil {
			return receipt, err
		}
		if !receipt.Stale {
			return receipt, nil
		}

		if err := sleep.For(ctx, rand.N(maxRetryDelay)); err != nil {
			return nil, fmt.Errorf("wait for other writes to %s: %w", a.id, err)
		}
	}
}

// requestReservation assigns the write a writer ID. If a commit with that ID is stale, the state machine reserves the set for the
// write's next attempt.
func (a *writeAttempts) requestReservation() { a.writer = cmp.Or(a.writer, rand.Uint64()|1) }

// try makes one attempt: it brings the node's copy up to date, validates the write against it, and proposes the commit.
func (a *writeAttempts) try(ctx context.Context) (*pb.Receipt, error) {
	// Each attempt is a step of the request, so a retry gets the same stale results and then the same final one.
	step := serve.StepCaller(ctx, a.node, fmt.Sprint(proto.MessageName(a.request), " ", a.id))
	if step.IsRetry {
		out, err := step.Propose(ctx, serve.CatalogGroup, serve.CallID{Number: 1, ReplayOnly: true}, fsm.Noop())
		if err != nil {
			return nil, err
		}
		if out.Code != fsm.Expired {
			return calls.Decode[pb.Receipt](serve.SingleResult(out))
		}
	}

	original, err := a.catchUp(ctx, &pb.HeadQuery{Set: a.id.String(), Request: a.receiptID})
	if err != nil {
		return original, err
	}
	if original != nil { // an older node has executed the request
		return original, nil
	}

	d, err := a.prepare(ctx, a.write)
	if err != nil {
		return a.reject(ctx, step, err)
	}

	if err := change.Announce(ctx, d.describe); err != nil {
		return nil, err
	}

	// A write that changes nothing needs a log entry only to store its idempotency record.
	c := d.commit
	if len(c.Edits) == 0 && !step.Idempotent {
		return &pb.Receipt{Revision: c.Base}, nil
	}

	a.isKill = c.Isolation == pb.Isolation_ISOLATION_KILL
	c.Actor = strings.ToValidUTF8(serve.Actor(ctx), "?")
	c.Reason = a.request.GetReason()
	c.Capacity = &pb.Capacity{Sets: maxSetsWithHistory, Items: maxItems, Bytes: maxBytes, HistoryBytes: maxHistoryBytes}

	if c.SizeVT() > chunkBytes {
		a.requestReservation() // do not wait for a conflict: every retry has to upload the edits again
		if err := a.stage(ctx, c); err != nil {
			return nil, err
		}
	}

	c.Writer = a.writer
	receipt, err := a.commit(ctx, step, c)
	if err == nil {
		a.mayHoldReservation = receipt.Stale && a.writer != 0
	}
	return receipt, err
}

// reject stores a permanent error in the request's idempotency record, so that a delayed duplicate of the request cannot take
// effect after the client has seen the error. If a duplicate was executed first, its record is returned instead.
func (a *writeAttempts) reject(ctx context.Context, step serve.Caller, cause error) (*pb.Receipt, error) {
	code := serve.CodeOf(cause)
	if !step.Idempotent || code == fsm.OK || serve.KindOf(cause).Retryable {
		return nil, cause
	}

	refusal := &pb.Refusal{Code: uint32(code), Message: fmt.Appendf(nil, "%.4096s", cause)}
	return a.commit(ctx, step, &pb.Commit{Set: a.id.String(), Refusal: refusal})
}

// commit proposes c as the command of a step. While older nodes can receive a retry, the state machine also stores the receipt for
// them. A receipt lasts a day whatever the key's TTL, so it would hide a later request with the same key.
func (a *writeAttempts) commit(ctx context.Context, step serve.Caller, c *pb.Commit) (*pb.Receipt, error) {
	if !serve.AllHaveLevel(a.node, fsm.IdempotencyLevel) {
		c.Request = a.receiptID
	}
	return a.command(ctx, step, flags.OpCommit, c)
}

// stage handles a commit that is too large for one frame: it uploads the edits in chunks, and replaces them in c with a reference
// to the upload.
func (s *Store) stage(ctx context.Context, c *pb.Commit) error {
	data, err := (&pb.Commit{Edits: c.Edits}).MarshalVT()
	if err != nil {
		return err
	}

	c.Edits = nil
	c.Upload = rand.Uint64()

	uploads, ctx := errgroup.WithContext(ctx)
	uploads.SetLimit(parallelChunks)

	for part := range slices.Chunk(data, chunkBytes) {
		chunk := &pb.Chunk{Upload: c.Upload, Index: c.Chunks, Data: part, Owner: serve.OwnerOf(s.node, access.From(ctx))}
		c.Chunks++

		uploads.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			_, err := s.command(ctx, serve.NonIdempotentCaller(s.node), flags.OpStage, chunk)
			return err
		})
	}

	// Chunks have no effect without a commit, so even if the outcome of a chunk is unknown, the write has definitely failed.
	if err = uploads.Wait(); errors.Is(err, fsm.ErrOutcomeUnknown) {
		return serve.Errorf(serve.Unavailable, "the change could not be sent to the catalog and had no effect: try again")
	}
	return err
}

// command proposes one command to the catalog's Raft group and returns its result.
func (s *Store) command(ctx context.Context, c serve.Caller, op uint8, req proto.Message) (*pb.Receipt, error) {
	out, err := c.Propose(ctx, serve.CatalogGroup, serve.CallID{Number: 1}, calls.New(flags.TypeID, op, req))
	if err != nil {
		return nil, err
	}
	return calls.Decode[pb.Receipt](serve.SingleResult(out))
}

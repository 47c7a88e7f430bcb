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
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// chunkBytes leaves room in a frame for the other fields of a command.
	chunkBytes = 192 << 10
	// parallelChunks is small, so that other commands do not wait behind a whole upload.
	parallelChunks = 3
	// killKeyWait is how long a kill waits for the shard of its idempotency key.
	killKeyWait = 500 * time.Millisecond
	// retryPause is the longest pause of a writer that waits for its turn.
	retryPause = 10 * time.Millisecond
)

// write is a request that changes one set.
type write struct {
	id      ID
	name    eval.Name // of the item, if the request is for one
	request interface {
		proto.Message
		GetReason() string
	}
	// plan fills a draft. It is called again if another write came in between.
	plan func(*draft) error
}

// Current returns a set with all writes that were acknowledged before the call.
func (s *Store) Current(ctx context.Context, id ID) (*eval.Set, error) {
	if _, err := s.catchUp(ctx, &pb.HeadQuery{}); err != nil {
		return nil, err
	}
	return s.replica(id).set, nil
}

// catchUp waits until the copy is current. It returns the receipt of the query's request, or nil.
func (s *Store) catchUp(ctx context.Context, q *pb.HeadQuery) (*pb.Receipt, error) {
	if s.node.Topology() == nil {
		return nil, serve.ErrNoTopology
	}

	body, err := q.MarshalVT()
	if err != nil {
		return nil, err
	}

	results, _, err := s.node.Query(ctx, serve.CatalogGroup, []fsm.Call{{Type: flags.TypeID, Op: flags.OpHead, Body: body}})
	if err != nil {
		return nil, err
	}

	if err := results[0].Err(); err != nil {
		return nil, err
	}

	var head pb.Head
	if err := head.UnmarshalVT(results[0].Body); err != nil {
		return nil, err
	}
	return head.Receipt, s.await(ctx, head.Sequence)
}

// execute commits a write and waits until all live nodes serve it. The answer is made from the stored rows, so that it
// is the same for a repeated request.
func execute[R any](ctx context.Context, s *Store, w write, answer func(*fsm.View, write, *pb.Receipt) (*R, error)) (*R, error) {
	if err := serve.CheckText("reason", w.request.GetReason()); err != nil {
		return nil, err
	}

	caller, err := s.callerOf(ctx, w.request)
	if err != nil {
		return nil, err
	}

	a := &attempts{Store: s, write: w}
	if caller.Named {
		a.requestID = fmt.Sprintf("%x/%s", caller.ID, w.name.Kind)
	}

	receipt, err := a.run(ctx)
	if err != nil {
		return nil, err
	}

	if r := receipt.Refusal; r != nil {
		return nil, fsm.Result{Code: fsm.Code(r.Code), Body: r.Message}.Err()
	}

	var spreading sync.WaitGroup
	defer spreading.Wait()

	if receipt.Edits > 0 {
		ctx, cancel := context.WithTimeout(ctx, catchUpTime)
		if len(s.node.Topology().Nodes) > 1 {
			// Followers learn of a commit with the next entry, or else after Raft's commit timeout.
			spreading.Go(func() { _, _ = s.node.Do(ctx, serve.CatalogGroup, []fsm.Call{fsm.Noop()}) })
		}

		spreading.Go(func() {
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
	return answer(rows, w, receipt)
}

// callerOf is like serve.CallerOf, but a kill goes on if the shard of its idempotency key is unavailable. The shard only
// detects a key that is reused for another request; the receipt in the catalog still makes the kill take effect once.
func (s *Store) callerOf(ctx context.Context, request proto.Message) (serve.Caller, error) {
	if q, ok := request.(*pb.KillRequest); !ok || q.Lift {
		return serve.CallerOf(ctx, s.node, request)
	}

	ctx, cancel := context.WithTimeout(ctx, killKeyWait)
	defer cancel()

	caller, err := serve.CallerOf(ctx, s.node, request)
	if k := serve.KindOf(err); k.Retryable || k == serve.OutcomeUnknown {
		return serve.Caller{ID: xxh3.HashString128(serve.IdempotencyKey(ctx)).Lo, Named: true}, nil
	}
	return caller, err
}

// attempts repeats a write until it is not stale.
type attempts struct {
	*Store
	write
	requestID string // empty if the request is never repeated
	writer    uint64 // not 0 once the write asks for a turn
	kill      bool
	hasTurn   bool // the set may be reserved for this write
}

func (a *attempts) run(ctx context.Context) (*pb.Receipt, error) {
	defer func() {
		if a.hasTurn { // if this fails, the turn expires
			_, _ = a.command(ctx, flags.OpCommit, &pb.Commit{Set: a.id.String(), Writer: a.writer})
		}
	}()

	receipt, err := a.try(ctx)
	if err != nil || !receipt.Stale {
		return receipt, err
	}

	if !a.kill && !a.hasTurn {
		lock := a.retrying[xxh3.HashString(a.id.String())%uint64(len(a.retrying))]
		select {
		case lock <- struct{}{}:
			defer func() { <-lock }()
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for other writes to %s: %w", a.id, ctx.Err())
		}
	}

	a.askForTurn()
	for {
		a.metrics.retries.Inc()
		if receipt, err = a.try(ctx); err != nil || !receipt.Stale {
			return receipt, err
		}
		if err := sleep.For(ctx, rand.N(retryPause)); err != nil {
			return nil, fmt.Errorf("wait for other writes to %s: %w", a.id, err)
		}
	}
}

func (a *attempts) askForTurn() { a.writer = cmp.Or(a.writer, rand.Uint64()|1) }

func (a *attempts) try(ctx context.Context) (*pb.Receipt, error) {
	head := &pb.HeadQuery{Set: a.id.String(), Request: a.requestID}
	if first, err := a.catchUp(ctx, head); err != nil || first != nil {
		return first, err
	}

	d, err := a.prepare(ctx, a.write)
	if err != nil {
		return a.refuse(ctx, err)
	}

	if err := change.Announce(ctx, d.describe); err != nil {
		return nil, err
	}

	c := d.commit
	if len(c.Edits) == 0 && a.requestID == "" {
		return &pb.Receipt{Revision: c.Base}, nil
	}

	a.kill = c.Isolation == pb.Isolation_ISOLATION_KILL
	c.Actor, c.Reason = strings.ToValidUTF8(serve.Actor(ctx), "?"), a.request.GetReason()
	c.Capacity = &pb.Capacity{Sets: maxSetsEver, Items: maxItems, Bytes: maxBytes, HistoryBytes: maxHistoryBytes}

	if c.SizeVT() > chunkBytes {
		a.askForTurn() // at once, because each attempt is expensive
		if err := a.stage(ctx, c); err != nil {
			return nil, err
		}
	}

	c.Request = a.requestID
	c.Writer = a.writer
	receipt, err := a.command(ctx, flags.OpCommit, c)
	if err == nil {
		a.hasTurn = receipt.Stale && a.writer != 0
	}
	return receipt, err
}

// refuse stores why a request that may be repeated was refused, so that a delayed attempt of it cannot take effect later.
// If another attempt came first, it returns the receipt of that one.
func (a *attempts) refuse(ctx context.Context, cause error) (*pb.Receipt, error) {
	code := serve.CodeOf(cause)
	if a.requestID == "" || code == fsm.OK || serve.KindOf(cause).Retryable {
		return nil, cause
	}
	refusal := &pb.Refusal{Code: uint32(code), Message: fmt.Appendf(nil, "%.4096s", cause)}
	return a.command(ctx, flags.OpCommit, &pb.Commit{Set: a.id.String(), Request: a.requestID, Refusal: refusal})
}

// stage moves the edits of a commit into chunks.
func (s *Store) stage(ctx context.Context, c *pb.Commit) error {
	data, err := (&pb.Commit{Edits: c.Edits}).MarshalVT()
	if err != nil {
		return err
	}

	c.Edits, c.Upload = nil, rand.Uint64()
	sending, ctx := errgroup.WithContext(ctx)
	sending.SetLimit(parallelChunks)

	for part := range slices.Chunk(data, chunkBytes) {
		chunk := &pb.Chunk{Upload: c.Upload, Index: c.Chunks, Data: part, Owner: serve.OwnerOf(s.node, access.From(ctx))}
		c.Chunks++

		sending.Go(func() (err error) {
			if err = ctx.Err(); err == nil {
				_, err = s.command(ctx, flags.OpStage, chunk)
			}
			return err
		})
	}

	if err = sending.Wait(); errors.Is(err, fsm.ErrOutcomeUnknown) {
		return serve.Errorf(serve.Unavailable, "the change could not be sent to the catalog and had no effect: try again")
	}
	return err
}

func (s *Store) command(ctx context.Context, op uint8, q proto.Message) (*pb.Receipt, error) {
	body, err := codec.Marshal(q)
	if err != nil {
		return nil, err
	}

	out, err := s.node.Do(ctx, serve.CatalogGroup, []fsm.Call{{Type: flags.TypeID, Op: op, Body: body}})
	if err != nil {
		return nil, err
	}

	if body, err = serve.Only(out); err != nil {
		return nil, err
	}

	receipt := new(pb.Receipt)
	return receipt, receipt.UnmarshalVT(body)
}

package serve

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/fsm"
)

// maxParallelShards is the maximum number of shards that one fan-out calls concurrently.
const maxParallelShards = 16

// SlotsOf returns the slots of a shard according to the node's topology.
func SlotsOf(n Node, shard uint32) (slots fsm.SlotRange, ok bool) {
	t := n.Topology()
	if t == nil {
		return slots, false
	}

	s, ok := t.Shard(shard)
	return s.Slots(), ok
}

// HasSplit reports whether a shard has taken part in a split. Only after a split does a shard check that it owns the
// slots of each call. HasSplit consults both the topology and the local replica, because the replica of a new leader may
// learn of the split later than the topology.
func HasSplit(n Node, shard uint32) bool {
	if t := n.Topology(); t != nil {
		for i := range t.Shards {
			if t.Shards[i].Parent == shard {
				return true
			}
		}
	}

	replica, ok := n.Replica(shard)
	return ok && replica.Applied().LastSplit.Index != 0
}

// QueryShard runs a query that covers a whole shard, such as a scan. It returns the result and the slots that the result
// covers. If the shard has split in the meantime, that range is smaller than the topology showed, and QueryShard updates the
// topology before it returns.
func QueryShard(ctx context.Context, n Node, shard uint32, query fsm.Call) (body []byte, covered fsm.SlotRange, err error) {
	covered, ok := SlotsOf(n, shard)
	if !ok {
		return nil, covered, ErrNoTopology
	}

	results, _, err := n.Query(ctx, shard, []fsm.Call{query, {Op: fsm.OpSplitState}})
	if err == nil {
		err = results[0].Err()
	}
	if err != nil {
		return nil, covered, err
	}
	if err := results[1].Err(); err != nil {
		return nil, covered, err
	}

	lastSplit, err := fsm.DecodeSplitState(results[1].Body)
	if err == nil && !lastSplit.Slots().Covers(covered) {
		covered = lastSplit.Slots()
		err = n.CatchUp(ctx, shard)
	}
	return results[0].Body, covered, err
}

// QueryShardAt is like QueryShard, for the shard that owns slot. If a split has moved the slot, it queries the new owner.
func QueryShardAt(ctx context.Context, n Node, slot uint16, query fsm.Call) (body []byte, covered fsm.SlotRange, _ error) {
	for ctx.Err() == nil {
		shard, err := ShardAt(n, slot)
		if err != nil {
			return nil, covered, err
		}

		body, covered, err = QueryShard(ctx, n, shard, query)
		if err != nil || covered.Has(slot) {
			return body, covered, err
		}
	}
	return nil, covered, ctx.Err()
}

// visitShards calls visit concurrently for each shard in a range of slots. The range must start and end on shard boundaries.
// Splits cannot invalidate such a range, because they only add boundaries, and a shard keeps its first slot.
func visitShards(n Node, slots fsm.SlotRange, visit func(shard uint32, owned fsm.SlotRange) error) error {
	t := n.Topology()
	if t == nil {
		return ErrNoTopology
	}

	var visits errgroup.Group
	visits.SetLimit(maxParallelShards)

	// Count down the slots that no shard covers, to detect a topology with gaps.
	uncovered := int(slots.Last-slots.First) + 1
	for i := range t.Shards {
		if s := &t.Shards[i]; slots.Has(s.First) {
			uncovered -= int(s.Last-s.First) + 1
			visits.Go(func() error { return visit(s.ID, fsm.SlotRange{First: s.First, Last: s.Last}) })
		}
	}

	if err := visits.Wait(); err != nil {
		return err
	}
	if uncovered != 0 {
		return fmt.Errorf("slots %d to %d: %w", slots.First, slots.Last, ErrNoTopology)
	}
	return nil
}

// EachShard runs a query on all shards and calls add with each result, in slot order. The results cover every slot
// exactly once, even if shards split. If any shard fails, EachShard returns the error without calling add.
func EachShard(ctx context.Context, n Node, query fsm.Call, add func(shard uint32, body []byte) error) error {
	// Both maps are keyed by the shard's first slot.
	shards := make(map[uint16]uint32)
	bodies := make(map[uint16][]byte)
	err := EachPage(ctx, n, query, func(c fsm.Call) fsm.Call { return c }, func(shard uint32, body []byte) (fsm.Call, bool, error) {
		slots, _ := SlotsOf(n, shard)
		shards[slots.First] = shard
		bodies[slots.First] = body
		return query, false, nil
	})
	if err != nil {
		return err
	}

	for _, slot := range slices.Sorted(maps.Keys(shards)) {
		if err := add(shards[slot], bodies[slot]); err != nil {
			return err
		}
	}
	return nil
}

// EachPage paginates through all shards, starting each at the cursor first. query builds the call for a cursor. add
// consumes a page, and returns the next cursor and whether the shard has more pages. query may be called concurrently;
// calls to add are serialized.
//
// If a shard splits between two pages, both resulting shards continue from its cursor, so each row is read once. The first error
// cancels all other reads.
func EachPage[C any](ctx context.Context, n Node, first C, query func(C) fsm.Call,
	add func(shard uint32, body []byte) (next C, more bool, err error),
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	addSem := make(chan struct{}, 1) // serializes calls to add, which may block
	var firstErrOnce sync.Once
	var firstErr error

	var readRange func(fsm.SlotRange, C) error
	readPages := func(shard uint32, owned fsm.SlotRange, cursor C) error {
		for more := true; more; {
			body, covered, err := QueryShard(ctx, n, shard, query(cursor))
			if err == nil && covered.Last < owned.Last {
				// The shard has split. Read the slots that moved to the new shard, starting from the same cursor.
				err = readRange(fsm.SlotRange{First: covered.Last + 1, Last: owned.Last}, cursor)
			}
			if err != nil {
				return err
			}

			owned = covered
			addSem <- struct{}{}
			cursor, more, err = add(shard, body)
			<-addSem

			if err != nil {
				return err
			}
		}

		return nil
	}

	readRange = func(slots fsm.SlotRange, cursor C) error {
		return visitShards(n, slots, func(shard uint32, owned fsm.SlotRange) error {
			err := readPages(shard, owned, cursor)
			if err == nil {
				return nil
			}

			firstErrOnce.Do(func() { firstErr = err })
			cancel()
			return firstErr
		})
	}

	return readRange(fsm.SlotRange{Last: math.MaxUint16}, first)
}

// AllShards calls visit concurrently, once for each shard, and returns the first error after all calls have returned. A
// shard that splits off before its parent's visit has finished is visited too. Its slots may then be covered twice, so
// visit must be idempotent.
func AllShards(ctx context.Context, n Node, visit func(ctx context.Context, shard uint32) error) error {
	var visitWithChildren func(uint32, fsm.SlotRange) error
	visitWithChildren = func(shard uint32, owned fsm.SlotRange) error {
		if err := visit(ctx, shard); err != nil {
			return err
		}
		if err := n.CatchUp(ctx, shard); err != nil {
			return err
		}
		if kept, _ := SlotsOf(n, shard); kept.Last < owned.Last {
			return visitShards(n, fsm.SlotRange{First: kept.Last + 1, Last: owned.Last}, visitWithChildren)
		}
		return nil
	}

	return visitShards(n, fsm.SlotRange{Last: math.MaxUint16}, visitWithChildren)
}

// BySlot partitions items by shard, preserving their order, and calls send concurrently for the parts. If send returns
// fsm.Moved because of a new split, that part is partitioned again. The partitioning depends on the topology, so it can
// differ between the attempts of a retried request.
func BySlot[T any](ctx context.Context, n Node, items []T, slot func(T) uint16, send func(ctx context.Context, shard uint32, part []T) error) error {
	t := n.Topology()
	parts := make(map[uint32][]T)
	for _, item := range items {
		shard, err := ShardIn(t, slot(item))
		if err != nil {
			return err
		}
		parts[shard.ID] = append(parts[shard.ID], item)
	}

	var sends errgroup.Group
	sends.SetLimit(maxParallelShards)

	for shard, part := range parts {
		sends.Go(func() error {
			err := send(ctx, shard, part)
			if CodeOf(err) == fsm.Moved && len(n.Topology().Shards) > len(t.Shards) {
				return BySlot(ctx, n, part, slot, send)
			}
			return err
		})
	}

	return sends.Wait()
}

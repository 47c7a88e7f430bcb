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

// parallelShards is how many shards of one topology are called at a time.
const parallelShards = 16

// SlotsOf returns the slots of a shard according to the node's topology.
func SlotsOf(n Node, shard uint32) (slots fsm.Slots, ok bool) {
	if t := n.Topology(); t != nil {
		for i := range t.Shards {
			if s := &t.Shards[i]; s.ID == shard {
				return fsm.Slots{First: s.First, Last: s.Last}, true
			}
		}
	}
	return slots, false
}

// HasSplit reports whether a shard has taken part in a split. Only such a shard checks the slots of calls itself. The
// topology may know it before the replica of a new leader does.
func HasSplit(n Node, shard uint32) bool {
	if t := n.Topology(); t != nil {
		for i := range t.Shards {
			if t.Shards[i].Parent == shard {
				return true
			}
		}
	}

	replica, here := n.Replica(shard)
	return here && replica.Applied().Half.Index != 0
}

// QueryShard sends a query for a shard as a whole, and also returns the slots that the answer covers. If the shard has
// split, the topology shows this afterwards.
func QueryShard(ctx context.Context, n Node, shard uint32, query fsm.Call) (answer []byte, covered fsm.Slots, err error) {
	covered, ok := SlotsOf(n, shard)
	if !ok {
		return nil, covered, ErrNoTopology
	}

	results, _, err := n.Query(ctx, shard, []fsm.Call{query, {Op: fsm.OpHalf}})
	if err == nil {
		err = results[0].Err()
	}
	if err != nil {
		return nil, covered, err
	}
	if err := results[1].Err(); err != nil {
		return nil, covered, err
	}

	half, err := fsm.DecodeHalf(results[1].Body)
	if err == nil && !half.Slots().Covers(covered) {
		covered, err = half.Slots(), n.CatchUp(ctx, shard)
	}
	return results[0].Body, covered, err
}

// inShards calls visit concurrently for the shards that have a range of slots. The range must begin and end where
// shards do. Such boundaries never go away, and a shard never loses its first slot.
func inShards(n Node, slots fsm.Slots, visit func(shard uint32, own fsm.Slots) error) error {
	t := n.Topology()
	if t == nil {
		return ErrNoTopology
	}

	var visits errgroup.Group
	visits.SetLimit(parallelShards)

	missing := int(slots.Last-slots.First) + 1
	for i := range t.Shards {
		if s := &t.Shards[i]; slots.Has(s.First) {
			missing -= int(s.Last-s.First) + 1
			visits.Go(func() error { return visit(s.ID, fsm.Slots{First: s.First, Last: s.Last}) })
		}
	}

	if err := visits.Wait(); err != nil || missing == 0 {
		return err
	}
	return fmt.Errorf("slots %d to %d: %w", slots.First, slots.Last, ErrNoTopology)
}

// EachShard sends a query to all shards and calls add with each answer, in the order of their slots. The answers cover
// each slot exactly once, even if shards split. If a shard fails, it returns the error and does not call add.
func EachShard(ctx context.Context, n Node, query fsm.Call, add func(shard uint32, answer []byte) error) error {
	shards, answers := make(map[uint16]uint32), make(map[uint16][]byte) // by first slot
	err := EachPage(ctx, n, query, func(c fsm.Call) fsm.Call { return c }, func(shard uint32, answer []byte) (fsm.Call, bool, error) {
		slots, _ := SlotsOf(n, shard)
		shards[slots.First], answers[slots.First] = shard, answer
		return query, false, nil
	})
	if err != nil {
		return err
	}

	for _, slot := range slices.Sorted(maps.Keys(shards)) {
		if err := add(shards[slot], answers[slot]); err != nil {
			return err
		}
	}
	return nil
}

// EachPage reads all pages of all shards, beginning at the cursor first. If a shard splits between two pages, both
// halves continue at its cursor, so each row is read once. query may be called concurrently, but add is not.
func EachPage[C any](ctx context.Context, n Node, first C, query func(C) fsm.Call, add func(shard uint32, answer []byte) (next C, more bool, err error)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	turn := make(chan struct{}, 1) // held during add, which may wait
	var failed sync.Once
	var cause error

	var read func(fsm.Slots, C) error
	pages := func(shard uint32, own fsm.Slots, cursor C) error {
		for more := true; more; {
			answer, covered, err := QueryShard(ctx, n, shard, query(cursor))
			if err == nil && covered.Last < own.Last {
				err = read(fsm.Slots{First: covered.Last + 1, Last: own.Last}, cursor)
			}
			if err != nil {
				return err
			}

			own = covered
			turn <- struct{}{}
			cursor, more, err = add(shard, answer)
			<-turn

			if err != nil {
				return err
			}
		}

		return nil
	}

	read = func(slots fsm.Slots, cursor C) error {
		return inShards(n, slots, func(shard uint32, own fsm.Slots) error {
			err := pages(shard, own, cursor)
			if err == nil {
				return nil
			}

			failed.Do(func() { cause = err })
			cancel()
			return cause
		})
	}

	return read(fsm.Slots{Last: math.MaxUint16}, first)
}

// AllShards calls visit once for each shard, concurrently, and returns the first error after all calls have returned.
// A shard that splits off before the visit of its parent has ended is visited too. Its slots may then be covered twice,
// so visit must be idempotent.
func AllShards(ctx context.Context, n Node, visit func(ctx context.Context, shard uint32) error) error {
	var cover func(uint32, fsm.Slots) error
	cover = func(shard uint32, own fsm.Slots) error {
		if err := visit(ctx, shard); err != nil {
			return err
		}
		if err := n.CatchUp(ctx, shard); err != nil {
			return err
		}
		if kept, _ := SlotsOf(n, shard); kept.Last < own.Last {
			return inShards(n, fsm.Slots{First: kept.Last + 1, Last: own.Last}, cover)
		}
		return nil
	}

	return inShards(n, fsm.Slots{Last: math.MaxUint16}, cover)
}

// BySlot divides items among their shards, keeping their order, and calls send for the parts concurrently. If send
// returns fsm.Moved, its part is divided again. Parts of a request that may be repeated can differ between attempts.
func BySlot[T any](ctx context.Context, n Node, items []T, slot func(T) uint16, send func(ctx context.Context, shard uint32, part []T) error) error {
	t := n.Topology()
	parts := make(map[uint32][]T)
	for _, item := range items {
		shard, err := shardAt(t, slot(item))
		if err != nil {
			return err
		}
		parts[shard] = append(parts[shard], item)
	}

	var sent errgroup.Group
	sent.SetLimit(parallelShards)

	for shard, part := range parts {
		sent.Go(func() error {
			err := send(ctx, shard, part)
			if CodeOf(err) == fsm.Moved && len(n.Topology().Shards) > len(t.Shards) {
				return BySlot(ctx, n, part, slot, send)
			}
			return err
		})
	}

	return sent.Wait()
}

package copies

import (
	"context"
	"errors"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

var errGap = errors.New("some pages are missing")

// readConcurrency is how many partitions are read at a time.
const readConcurrency = 4

// QueryPartitions sends a query with a state.Ref to all partitions of an index, in one request to each shard.
func QueryPartitions[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, x index.Index, op uint8) (responses [machine.Partitions]P, _ error) {
	numbers := make([]int, machine.Partitions)
	for i := range numbers {
		numbers[i] = i
	}

	slotOf := func(i int) uint16 { return pages.SlotOf(x.Partition(i)) }
	err := serve.BySlot(ctx, n, numbers, slotOf, func(ctx context.Context, shard uint32, part []int) error {
		queries := make([]fsm.Call, len(part))
		for j, i := range part {
			queries[j] = index.Call(op, &state.Ref{Partition: x.Partition(i)})
		}

		results, _, err := n.Query(ctx, shard, queries)
		for j := 0; err == nil && j < len(part); j++ {
			responses[part[j]], err = calls.Decode[R, P](results[j].Body, results[j].Err())
		}
		return err
	})

	return responses, err
}

// Positions holds each partition's change log position and size, indexed by partition number.
type Positions [machine.Partitions]*state.Position

// FetchPositions returns the current positions of an index's partitions.
func FetchPositions(ctx context.Context, n serve.Node, x index.Index) (Positions, error) {
	return QueryPartitions[state.Position](ctx, n, x, machine.OpPosition)
}

// MemoryBytes returns the number of bytes that all phrases need in memory.
func (all Positions) MemoryBytes() (sum int64) {
	for _, p := range all {
		sum += p.Partition.GetCost()
	}
	return sum
}

// UsedBytes returns the number of bytes that count against the index's quota.
func (all Positions) UsedBytes() (sum int64) {
	for _, p := range all {
		sum += machine.UsedBytes(p.GetPartition())
	}
	return sum
}

// Phrases returns the number of published phrases.
func (all Positions) Phrases() (sum int64) {
	for _, p := range all {
		sum += p.Partition.GetPhrases()
	}
	return sum
}

// readChanges returns the changes between two positions. Changes to the same phrase are in order.
func readChanges(ctx context.Context, n serve.Node, x index.Index, from, to Positions) ([]*state.Phrase, error) {
	var lists [machine.Partitions][]*state.Phrase
	var reads errgroup.Group
	reads.SetLimit(readConcurrency)

	for i := range lists {
		isRestored := from[i].Era != 0 && from[i].Era != to[i].Era
		if isRestored || from[i].Next > to[i].Next || from[i].Partition.GetEpoch() != to[i].Partition.GetEpoch() {
			return nil, errors.Join(errGap, reads.Wait())
		}

		if from[i].Next < to[i].Next {
			reads.Go(func() (err error) {
				lists[i], err = readPages(ctx, n, x.Partition(i), from[i].Next, to[i].Next)
				return err
			})
		}
	}

	err := reads.Wait()
	return slices.Concat(lists[:]...), err
}

func readPages(ctx context.Context, n serve.Node, partition []byte, from, end uint64) ([]*state.Phrase, error) {
	const bytesPerQuery = 128 << 10
	var changes state.Changes
	for req := (&pagestate.Read{Partition: partition, From: from, MaxBytes: bytesPerQuery}); req.From < end; {
		found, err := index.Do[pagestate.Pages](ctx, n, pages.OpRead, req)
		if err != nil {
			return nil, err
		}
		if len(found.Pages) == 0 {
			return nil, errGap
		}

		for _, page := range found.Pages[:min(uint64(len(found.Pages)), end-req.From)] {
			// Page numbers have gaps where pages were trimmed, and after a recovery. UnmarshalVT appends to changes.Phrases.
			if page.Number != req.From || changes.UnmarshalVT(page.Data) != nil {
				return nil, errGap
			}
			req.From++
		}
	}

	return changes.Phrases, nil
}

// readAll returns all phrases of an index, and records the trending ones in rising.
func readAll(ctx context.Context, n serve.Node, x index.Index, sizes Positions, rising *rank.TrendTracker) ([]corpus.Phrase, error) {
	var mu sync.Mutex
	phrases := make([]corpus.Phrase, 0, sizes.Phrases())
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(readConcurrency)

	for i := range machine.Partitions {
		reads.Go(func() error {
			for req := (&state.List{Partition: x.Partition(i)}); ; {
				listed, err := index.Do[state.Listed](ctx, n, machine.OpList, req)
				if err != nil {
					return err
				}

				mu.Lock()
				for _, p := range listed.Phrases {
					phrases = append(phrases, rank.PhraseOf(p))
					req.After = p.Normal
					rising.Record(p)
				}
				mu.Unlock()

				if !listed.More {
					return nil
				}
			}
		})
	}

	err := reads.Wait()
	return phrases, err
}

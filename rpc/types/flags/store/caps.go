package store

import (
	"context"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

// Limits for all sets together. Every node keeps the definitions in memory, and their history on disk.
const (
	maxSets = 10_000
	// maxSetsEver includes empty sets. They keep their revision, because the copies of SDKs never go back.
	maxSetsEver     = 100_000
	maxItems        = 250_000
	maxBytes        = 128 << 20
	maxHistoryBytes = 4 << 30
	maxMemory       = 1 << 30
)

// setCap is a cap on the sum of a measure over all sets.
type setCap struct {
	tenant.Cap
	// atMost is no less than the sum, and cheap to know.
	atMost int64
	of     func(*eval.Set) int64
}

func itemsOf(set *eval.Set) int64 { return int64(set.Len(eval.Flag) + set.Len(eval.Segment)) }

func bytesOf(set *eval.Set) (n int64) {
	for _, kind := range []eval.Kind{eval.Flag, eval.Segment} {
		for item := range set.All(kind, "") {
			n += int64(len(item.JSON))
		}
	}
	return n
}

// checkCaps refuses a change from base to next that would take too much of a cap. It uses the node's copy, so concurrent
// writes can exceed a share by their own size. written is the size of the new definitions.
func (s *Store) checkCaps(ctx context.Context, base, next *eval.Set, written int64) error {
	s.mu.RLock()
	defer s.mu.RUnlock()
	used := s.totals.GetUsed()
	const deleteSome = "delete some flags or segments"
	caller := tenant.From(ctx, access.Write, access.Flags)
	for _, c := range []setCap{
		{
			tenant.Cap{Max: maxSets, Unit: "flag sets that are not empty", Advice: "delete all flags and segments of one"},
			int64(len(s.sets)) + 1, func(set *eval.Set) int64 { return min(itemsOf(set), 1) },
		},
		{
			tenant.Cap{Max: maxSetsEver, Unit: "flag sets", Advice: "use an existing project and environment"},
			int64(len(s.sets)) + 1, func(set *eval.Set) int64 { return int64(min(set.Revision(), 1)) },
		},
		{tenant.Cap{Max: maxItems, Unit: "flags and segments", Advice: deleteSome}, used.GetItems() + itemsOf(next), itemsOf},
		{tenant.Cap{Max: maxBytes, Unit: "bytes of flags and segments", Advice: deleteSome}, used.GetBytes() + written, bytesOf},
		{tenant.Cap{Max: maxMemory, Unit: "bytes of memory for flags", Advice: deleteSome}, s.memory + next.Memory(), (*eval.Set).Memory},
	} {
		if c.atMost <= c.Max/2 { // up to here, everybody leaves enough free
			continue
		}
		use := tenant.Use{More: c.of(next) - c.of(base)}
		if use.More <= 0 {
			continue
		}
		for id, r := range s.sets {
			use.Add(c.of(r.set), caller.Has(id.String()))
		}
		if err := c.Check(caller, use); err != nil {
			return err
		}
	}
	return nil
}

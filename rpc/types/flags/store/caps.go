package store

import (
	"cmp"
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Cluster-wide limits, summed over all flag sets. Every node keeps all definitions in memory and their history on disk.
const (
	// maxSets counts only sets that have a flag or a segment.
	maxSets = 10_000
	// maxSetsWithHistory also counts empty sets, until the tombstones of their items expire.
	maxSetsWithHistory = 100_000
	maxItems           = 250_000
	maxBytes           = 128 << 20
	maxHistoryBytes    = 4 << 30
	maxMemory          = 1 << 30 // see memoryCap
)

// memoryCap returns the cap on the memory for flags on a node with the given value of --memory, which is 0 in tests.
func memoryCap(nodeMemory int) int64 {
	if nodeMemory == 0 {
		return maxMemory
	}
	return min(int64(nodeMemory)/2, maxMemory)
}

// setCap limits the sum of some measure, such as the number of items, over all sets.
type setCap struct {
	tenant.Cap
	// upperBound is a cheap overestimate of the sum after the write.
	upperBound int64
	measure    func(*eval.Set) int64
}

// countItems returns the number of flags and segments in a set.
func countItems(set *eval.Set) int64 { return int64(set.Len(eval.Flag) + set.Len(eval.Segment)) }

// definitionBytes returns the total size of the flag and segment definitions in a set.
func definitionBytes(set *eval.Set) (n int64) {
	for item := range set.Items(eval.Flag, eval.Segment) {
		n += int64(len(item.JSON))
	}
	return n
}

// checkCaps rejects a change from base to next that would exceed a cap or the tenant's fair share of it. written is the
// size of the new definitions in bytes. The check uses the node's copy of the flags, so a tenant can overshoot its fair share by
// the size of its concurrent writes.
func (s *Store) checkCaps(ctx context.Context, base, next *eval.Set, written int64) error {
	if err := s.checkStoredCaps(ctx, base, next, written); err != nil {
		return err
	}

	s.mu.RLock()
	defer s.mu.RUnlock()

	used := s.totals.GetUsed()
	const deleteSome = "delete some flags or segments"
	caller := tenant.From(ctx, access.Write, access.Flags)
	for _, c := range []setCap{
		{
			tenant.Cap{Max: maxSets, Unit: "flag sets that are not empty", Advice: "delete all flags and segments of one"},
			int64(len(s.sets)) + 1, func(set *eval.Set) int64 { return min(countItems(set), 1) },
		},
		{tenant.Cap{Max: maxItems, Unit: "flags and segments", Advice: deleteSome}, used.GetItems() + countItems(next), countItems},
		{tenant.Cap{Max: maxBytes, Unit: "bytes of flags and segments", Advice: deleteSome}, used.GetBytes() + written, definitionBytes},
		{tenant.Cap{Max: s.memoryCap, Unit: "bytes of memory for flags", Advice: deleteSome + ", or raise --memory"}, s.memory + next.Memory(), (*eval.Set).Memory},
	} {
		// While at most half of a cap is in use, no tenant can exceed its fair share, so skip the exact count.
		if c.upperBound <= c.Max/2 {
			continue
		}

		use := tenant.Use{More: c.measure(next) - c.measure(base)}
		if use.More <= 0 {
			continue
		}

		for id, r := range s.sets {
			use.Add(c.measure(r.set), caller.Owns(id.String()))
		}

		if err := c.Check(caller, use); err != nil {
			return err
		}
	}

	return nil
}

// checkStoredCaps checks the caps that need the catalog's rows: the number of sets with a history, and the history's size.
func (s *Store) checkStoredCaps(ctx context.Context, base, next *eval.Set, written int64) error {
	totals, _ := s.currentTotals()
	if used := totals.GetUsed(); used.GetSets() < maxSetsWithHistory/2 && used.GetHistoryBytes()+written <= maxHistoryBytes/2 {
		return nil
	}

	var sets, history tenant.Use
	if countItems(base) == 0 && countItems(next) > 0 {
		sets.More = 1
	}
	if definitionBytes(next) > definitionBytes(base) { // kills and deletions are always allowed
		history.More = written
	}
	if sets.More+history.More == 0 {
		return nil
	}

	caller := tenant.From(ctx, access.Write, access.Flags)
	rows, done := s.view()
	defer done()

	err := flags.EachSet(rows, func(name string, row *pb.SetRow) {
		history.Add(row.HistoryBytes, caller.Owns(name))
		if !row.Retired {
			sets.Add(1, caller.Owns(name))
		}
	})

	return cmp.Or(err,
		tenant.Cap{Max: maxSetsWithHistory, Unit: "flag sets", Advice: "use a project and environment that has flags"}.Check(caller, sets),
		tenant.Cap{Max: maxHistoryBytes, Unit: "bytes of flag history", Advice: "delete some flags, which are then forgotten after a day"}.Check(caller, history))
}

// Caps returns the capacity limits for flags and their current usage, for export as metrics.
func (s *Store) Caps() []serve.Cap {
	stored := func(name string, limit int64, used func(*pb.Capacity) int64) serve.Cap {
		return serve.Cap{Name: name, Max: limit, Used: func() int64 {
			rows, done := s.view()
			defer done()
			totals, _ := flags.Totals(rows) // refresh already logs read errors
			return used(totals.GetUsed())
		}}
	}

	inMemory := func(name string, limit int64, measure func(*eval.Set) int64) serve.Cap {
		return serve.Cap{Name: name, Max: limit, Used: func() (sum int64) {
			s.mu.RLock()
			defer s.mu.RUnlock()
			for _, r := range s.sets {
				sum += measure(r.set)
			}
			return sum
		}}
	}

	return []serve.Cap{
		inMemory("flag_sets", maxSets, func(set *eval.Set) int64 { return min(countItems(set), 1) }),
		inMemory("flag_memory_bytes", s.memoryCap, (*eval.Set).Memory),
		stored("flag_sets_with_history", maxSetsWithHistory, (*pb.Capacity).GetSets),
		stored("flag_items", maxItems, (*pb.Capacity).GetItems),
		stored("flag_bytes", maxBytes, (*pb.Capacity).GetBytes),
		stored("flag_history_bytes", maxHistoryBytes, (*pb.Capacity).GetHistoryBytes),
	}
}

package links

import (
	"bytes"
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// counts stores the number of links for each index term. After a split, both shards have the original count, which is only
// an upper bound. A term is recounted when a search needs its total: by the scan itself if the term has few links, otherwise
// by backfill commands.
var counts = message.Table[pb.Count, *pb.Count]{Prefix: prefixCount}

// The maximum number of index entries that one scan or one backfill command counts, which bounds its running time.
const (
	maxCountedInScan     = 1000
	maxCountedInBackfill = 20_000
)

// numSlotsOutside returns the number of hash slots outside s. This number grows with every split, so each count stores it to
// detect whether the shard has split since the count was taken.
func numSlotsOutside(s fsm.SlotRange) uint32 { return math.MaxUint16 - uint32(s.Last-s.First) }

// isExact reports whether a count, which may be nil, is accurate for a shard with the given slots.
func isExact(c *pb.Count, s fsm.SlotRange) bool {
	return c == nil || (c.ForeignSlots == numSlotsOutside(s) && len(c.CountedTo) == 0)
}

// adjustCount adds delta to the count of a term that has gained or lost the link at position. Reuse terms are not counted.
func adjustCount(tx *fsm.Tx, term string, position []byte, delta int32) error {
	if term[:1] == reuseKind {
		return nil
	}

	c, err := counts.GetNoCopy(tx, term)
	if err != nil {
		return err
	}
	if c == nil {
		c = &pb.Count{ForeignSlots: numSlotsOutside(tx.Slots())}
	}

	c.Links += uint32(delta)
	if bytes.Compare(position, c.CountedTo) <= 0 { // a recount in progress has already passed this position
		c.Counted += uint32(delta)
	}

	storeCount(tx, term, c)
	return nil
}

// storeCount writes the count of a term, or deletes the row if the count is 0.
func storeCount(tx *fsm.Tx, term string, c *pb.Count) {
	if c.Links == 0 {
		counts.Delete(tx, term)
	} else {
		counts.PutNoCopy(tx, term, c)
	}
}

// recount advances the recount of a term by up to limit links, and keeps its progress in c. It does nothing if c is exact.
func recount(r message.Reader, s fsm.SlotRange, term string, c *pb.Count, limit int) error {
	if isExact(c, s) {
		return nil
	}

	// Start over if the shard has split since the count began.
	if c.ForeignSlots != numSlotsOutside(s) {
		c.ForeignSlots = numSlotsOutside(s)
		c.Counted = 0
		c.CountedTo = nil
	}

	err := eachPosition(r, term, c.CountedTo, func(position []byte) (bool, error) {
		c.Counted++
		limit--
		if limit == 0 {
			c.CountedTo = bytes.Clone(position)
		}
		return limit > 0, nil
	})
	if err != nil || limit == 0 {
		return err
	}

	c.Links = c.Counted
	c.Counted = 0
	c.CountedTo = nil
	return nil
}

// repairCount advances the recount of a term and stores the progress.
func repairCount(tx *fsm.Tx, term string, limit int) error {
	c, err := counts.Get(tx, term)
	if err != nil || c == nil {
		return err
	}

	if err := recount(tx, tx.Slots(), term, c, limit); err != nil {
		return err
	}

	storeCount(tx, term, c)
	return nil
}

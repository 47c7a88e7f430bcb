package suggest

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
)

// pageTTL is the minimum time for which a page of the change log is kept, and droppedTTL is how long a deleted partition rejects
// commands. Both are in milliseconds.
const pageTTL, droppedTTL = 10 * minute, Day

func partitionKey(id string) []byte { return append([]byte{partitions.Prefix}, id...) }

// scheduleTrim schedules the deletion of the partition's current change log pages after pageTTL.
func scheduleTrim(tx *fsm.Tx, id string, p *state.Partition) error {
	head, err := pages.Head(tx, []byte(id))
	if p.TrimAt = 0; head.GetFirst() < head.GetNext() {
		p.TrimBelow, p.TrimAt = head.Next, int64(tx.Now())+pageTTL
		tx.ExpireAt(partitionKey(id), fsm.Time(p.TrimAt))
	}

	partitions.PutNoCopy(tx, id, p)
	return err
}

// drop marks a partition as deleted, so that it rejects updates. Sweeps then delete its rows in batches.
func drop(tx *fsm.Tx, req *state.Ref) (*state.Empty, error) {
	p, err := partitions.GetNoCopy(tx, string(req.Partition))
	if err != nil || p.GetDroppedUntil() != 0 {
		return &state.Empty{}, err
	}

	partitions.PutNoCopy(tx, string(req.Partition), &state.Partition{DroppedUntil: int64(tx.Now()) + droppedTTL})
	stats.Delete(tx, string(req.Partition))
	tx.ExpireAt(partitionKey(string(req.Partition)), tx.Now())
	return &state.Empty{}, nil
}

func canSweep(key []byte) bool {
	return isValidRowKey(key) && key[0] != stats.Prefix
}

func sweep(tx *fsm.Tx, key []byte) error {
	switch {
	case !canSweep(key):
		return message.ErrUnknownKey
	case key[0] == partitions.Prefix:
		return sweepPartition(tx, string(key[1:]))
	case key[0] == users.Prefix:
		return sweepUser(tx, key)
	case key[0] == idempotencyRecords.Prefix:
		return idempotencyRecords.Sweep(tx, key)
	}
	return sweepPhrase(tx, key)
}

func sweepUser(tx *fsm.Tx, key []byte) error {
	u, err := users.GetNoCopy(tx, string(key[1:]))
	if err != nil {
		return err
	}

	if u.GetUntil() <= int64(tx.Now()) {
		if err := uncountUser(tx, key[1:1+pages.IDSize], u); err != nil {
			return err
		}
	}
	return users.Sweep(tx, key)
}

func sweepPhrase(tx *fsm.Tx, key []byte) error {
	table := published
	partition := key[1 : 1+pages.IDSize]
	if key[0] == learning.Prefix {
		table = learning
	}

	e, entryErr := table.GetNoCopy(tx, string(key[1:]))
	p, err := partitions.GetNoCopy(tx, string(partition))
	if err := cmp.Or(entryErr, err); err != nil || e.GetUntil() == 0 || p.GetDroppedUntil() != 0 {
		return err
	}

	if e.Until > int64(tx.Now()) {
		tx.ExpireAt(key, fsm.Time(e.Until))
		return nil
	}

	c, err := beginUpdate(tx, partition)
	if err != nil {
		return err
	}

	if e.Published != nil {
		c.remove(e)
	} else if _, err := c.deleteCandidate(key[1+pages.IDSize:]); err != nil {
		return err
	}
	return c.finish()
}

func sweepPartition(tx *fsm.Tx, id string) error {
	p, err := partitions.GetNoCopy(tx, id)
	switch {
	case err != nil || p == nil:
		return err
	case p.DroppedUntil != 0:
		return sweepDropped(tx, id, p)
	case p.TrimAt == 0:
		return nil
	case p.TrimAt > int64(tx.Now()):
		tx.ExpireAt(partitionKey(id), fsm.Time(p.TrimAt))
		return nil
	}

	done, err := pages.Trim(tx, []byte(id), p.TrimBelow)
	if err != nil || !done {
		tx.ExpireAt(partitionKey(id), tx.Now())
		return err
	}
	return scheduleTrim(tx, id, p)
}

// deleteBatchSize is the number of rows per table that one sweep deletes. It is small so as not to delay the shard's other commands.
const deleteBatchSize = 512

func sweepDropped(tx *fsm.Tx, id string, p *state.Partition) error {
	var done [5]bool
	var errs [5]error
	done[0], errs[0] = published.DeleteFirst(tx, id, deleteBatchSize)
	done[1], errs[1] = learning.DeleteFirst(tx, id, deleteBatchSize)
	done[2], errs[2] = users.DeleteFirst(tx, id, deleteBatchSize)
	done[3], errs[3] = idempotencyRecords.DeleteFirst(tx, id, deleteBatchSize)
	done[4], errs[4] = pages.Remove(tx, []byte(id))

	switch {
	case slices.Contains(done[:], false):
		tx.ExpireAt(partitionKey(id), tx.Now())
	case p.DroppedUntil > int64(tx.Now()):
		tx.ExpireAt(partitionKey(id), fsm.Time(p.DroppedUntil))
	default:
		partitions.Delete(tx, id)
	}
	return cmp.Or(errs[:]...)
}

// rewind handles a correction of shard time: searches that were recorded while shard time was ahead are treated as if they had happened
// at the corrected time.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	moveEntry := func(e *state.Entry) {
		fsm.RewindTimes(r.Deadline, &e.Until)
		for _, v := range e.Voters {
			fsm.RewindTimes(r.Deadline, &v.Until)
		}
		clampEras(int64(r.To)/PopularityHalfLife, e.Imported, e.Slow, e.Published.GetSlow())
		clampEras(int64(r.To)/TrendHalfLife, e.Fast, e.Published.GetFast())
	}

	return cmp.Or(
		published.Rewind(tx, key, moveEntry),
		learning.Rewind(tx, key, moveEntry),
		users.Rewind(tx, key, func(u *state.User) { fsm.RewindTimes(r.Deadline, &u.Until) }),
		idempotencyRecords.Rewind(tx, key, func(record *state.Receipt) { fsm.RewindTimes(r.Deadline, &record.Until) }),
		partitions.Rewind(tx, key, func(p *state.Partition) {
			fsm.RewindTimes(r.Deadline, &p.TrimAt, &p.DroppedUntil)
			p.Epoch++
		}),
		stats.Rewind(tx, key, func(s *state.Stats) {
			for _, d := range s.Days {
				d.Number = min(d.Number, int64(r.To)/Day)
			}
		}),
	)
}

// clampEras lowers the era of each non-nil sum to at most era.
func clampEras(era int64, sums ...*state.Sum) {
	for _, s := range sums {
		if s != nil {
			s.Era = min(s.Era, era)
		}
	}
}

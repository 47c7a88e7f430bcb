package files

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// hasGarbage reports whether a deleted or rejected file still has blobs to drop.
func hasGarbage(f *state.File) bool {
	isDiscarded := f.Phase == state.Phase_DELETED || f.Phase == state.Phase_REFUSED
	return isDiscarded && len(f.Segments) > 0
}

// countAsPending adds the bytes of a file that was just deleted or rejected to the pending deletions of its space.
func countAsPending(tx *fsm.Tx, f *state.File) error {
	if !hasGarbage(f) || f.CountsAsPending || tx.Level() < fsm.IsolationLevel {
		return nil
	}

	var bytes int64
	for _, segment := range f.Segments {
		bytes += segment.Size
	}
	f.CountsAsPending = true
	return blobs.AddPending(tx, f.Space, bytes)
}

// nextSweep returns when the file must next be swept, or 0 for never.
func nextSweep(f *state.File, now fsm.Time) int64 {
	expiry := ExpiryOf(f)
	switch {
	case hasGarbage(f):
		return int64(now)
	case expiry == 0 || f.CheckAt == 0:
		return max(expiry, f.CheckAt)
	}
	return min(expiry, f.CheckAt)
}

func canSweep(key []byte) bool {
	prefixes := []byte{files.Prefix, byIdempotencyKey.Prefix, days.Prefix, usages.Prefix}
	return blobs.Sweeps(key) || (len(key) > 1 && slices.Contains(prefixes, key[0]))
}

func sweep(tx *fsm.Tx, key []byte) error {
	switch {
	case !canSweep(key):
		return message.ErrUnknownKey
	case key[0] == files.Prefix:
		return sweepFile(tx, string(key[1:]))
	case key[0] == byIdempotencyKey.Prefix:
		return byIdempotencyKey.Sweep(tx, key)
	case key[0] == usages.Prefix:
		return continueBackfill(tx, string(key[1:]))
	case key[0] == days.Prefix:
		return days.Sweep(tx, key)
	}
	return blobs.Sweep(tx, key)
}

// sweepFile runs a file's timers: it deletes an expired file, wakes the leader if it is time to poll the file's tasks or retry
// its webhook (CheckAt), and drops the blobs of a deleted or rejected file.
func sweepFile(tx *fsm.Tx, id string) error {
	f, err := files.GetNoCopy(tx, id)
	now := int64(tx.Now())
	if err != nil || f == nil || f.SweepAt > now { // too early: another expiry index entry will fire at SweepAt
		return err
	}

	f.SweepAt = 0
	if expiry := ExpiryOf(f); expiry != 0 && expiry <= now {
		return remove(tx, f)
	}
	if f.CheckAt != 0 && f.CheckAt <= now {
		wakeLeader(tx, f)
	}

	if hasGarbage(f) {
		if err := dropLastPage(tx, f); err != nil {
			return err
		}
	}

	save(tx, f)
	return nil
}

// dropLastPage drops the blobs of the parts listed in a file's last page. Deleting a large file one page at a time keeps
// latency low for the shard's other commands.
func dropLastPage(tx *fsm.Tx, f *state.File) error {
	var account string
	if f.CountsAsPending {
		account = f.Space
	}

	segment := f.Segments[len(f.Segments)-1]
	if last := len(segment.Pages) - 1; last >= 0 {
		key := pageKey(segment.Upload, last)
		page, err := pages.GetNoCopy(tx, key)
		if err != nil {
			return err
		}

		for _, part := range page.GetParts() {
			if inject.On(inject.OrphanBlob) {
				break
			}
			if err := blobs.DropFor(tx, part.Blob, account); err != nil {
				return err
			}
		}

		pages.Delete(tx, key)
		segment.Size = segment.Pages[last]
		segment.Pages = segment.Pages[:last]
	}
	if len(segment.Pages) == 0 {
		f.Segments = f.Segments[:len(f.Segments)-1]
	}
	return nil
}

func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return cmp.Or(
		files.Rewind(tx, key, func(f *state.File) {
			f.ExpiresAt = int64(r.Due(fsm.Time(f.ExpiresAt), fsm.Time(f.ExpirySetAt)))
			fsm.RewindTimes(r.Date, &f.RetainUntil)
			fsm.RewindTimes(r.Deadline, &f.Deadline, &f.CheckAt, &f.SweepAt)
			fsm.RewindTimes(r.Past, &f.CreatedAt, &f.FinishedAt, &f.NoticeSince, &f.ExpirySetAt)

			for _, s := range f.Shares {
				fsm.RewindTimes(r.Deadline, &s.ExpiresAt)
				for _, d := range s.Recent {
					fsm.RewindTimes(r.Deadline, &d.ResumableUntil)
				}
			}
		}),
		byIdempotencyKey.Rewind(tx, key, func(k *state.Keyed) { fsm.RewindTimes(r.Deadline, &k.KeepUntil) }),
		days.Rewind(tx, key, func(d *state.Day) { fsm.RewindTimes(r.Deadline, &d.KeepUntil) }),
		blobs.Rewind(tx, key, r),
	)
}

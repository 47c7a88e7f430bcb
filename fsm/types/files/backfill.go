package files

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Files created below OwnersLevel are missing from the name index and from ownerUsages. A backfill adds them, one batch per sweep.
// Its progress is part of the space's usage row, which neither a split nor a restore passes on, so a new shard starts its own. Until
// the backfill is done, queries get the same results by scanning.

// backfillBatch is the number of files that one sweep visits.
const backfillBatch = 64

// isBackfilled reports whether all of the shard's listed files in a space are known to be backfilled.
func isBackfilled(r message.Reader, space string) (bool, error) {
	usage, err := usages.GetNoCopy(r, space)
	return usage.GetBackfill().GetDone(), err
}

// startBackfill starts the backfill of a space, unless it has already started.
func startBackfill(tx *fsm.Tx, space string) error {
	if tx.Level() < OwnersLevel {
		return nil
	}

	usage, err := usages.GetNoCopy(tx, space)
	if err != nil {
		return err
	}

	if usage != nil && usage.Backfill == nil {
		saveBackfill(tx, space, usage, &state.Backfill{})
	}
	return nil
}

// saveBackfill stores the progress of a backfill, and schedules its next batch.
func saveBackfill(tx *fsm.Tx, space string, usage *state.Usage, progress *state.Backfill) {
	usage.Backfill = progress
	usages.PutNoCopy(tx, space, usage)

	// The batch is due only after this log entry, so that one entry never visits all files.
	if !progress.Done {
		tx.ExpireAt(append([]byte{usages.Prefix}, space...), tx.Now()+1)
	}
}

// continueBackfill visits the next batch of a space's files.
func continueBackfill(tx *fsm.Tx, space string) error {
	usage, err := usages.GetNoCopy(tx, space)
	if err != nil {
		return err
	}
	if usage.GetBackfill() == nil || usage.Backfill.Done {
		return nil
	}

	var batch []*state.File
	err = eachIndexed(tx, indexPrefix(space, byTime, ""), usage.Backfill.After, func(f *state.File) bool {
		batch = append(batch, f)
		return len(batch) < backfillBatch
	})
	if err != nil {
		return err
	}

	for _, f := range batch {
		if f.Backfilled {
			continue
		}
		if err := mutate(tx, f, func() { f.Backfilled = true }); err != nil {
			return err
		}
	}

	progress := &state.Backfill{Done: len(batch) < backfillBatch}
	if !progress.Done {
		progress.After = CursorOf(batch[len(batch)-1])
	}
	saveBackfill(tx, space, usage, progress)
	return nil
}

// eachIndexed calls visit for each file under an index prefix whose cursor follows after, until visit returns false.
func eachIndexed(r message.Reader, prefix string, after []byte, visit func(*state.File) (more bool)) error {
	start := append([]byte{index.Prefix}, prefix...)
	return message.EachRaw(r, slices.Concat(start, after, []byte{0}), kv.PrefixEnd(start), func(key, _ []byte) (bool, error) {
		f, err := files.GetNoCopy(r, string(key[len(key)-IDSize:]))
		if err != nil {
			return false, err
		}
		return visit(f), nil
	})
}

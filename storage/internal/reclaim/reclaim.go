// Package reclaim makes Pebble return the space of deleted keys to the file system. By itself, Pebble does most of that
// work when new data is written, and a nearly full disk gets none.
package reclaim

import (
	"context"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
)

// maxSteps ends a call even if keys are deleted all the time.
const maxSteps = 256

// minBytes is the size of tables and blob files below which a flush, with its new write-ahead log, takes more space than it frees.
const minBytes = 1 << 20

// Deleted compacts tables that contain deletions. It takes one at a time, because a compaction needs free space for its
// whole output before it deletes its input.
func Deleted(ctx context.Context, db *pebble.DB) error {
	if m := db.Metrics(); uint64(m.Total().TablesSize)+m.BlobFiles.LiveSize < minBytes {
		return nil
	}

	flushed, err := db.AsyncFlush()
	if err != nil {
		return fmt.Errorf("flush deletions: %w", err)
	}

	select {
	case <-flushed:
	case <-ctx.Done(): // without space, Pebble retries forever
		return ctx.Err()
	}

	for range maxSteps {
		levels, err := db.SSTables(pebble.WithProperties())
		if err != nil {
			return fmt.Errorf("list tables: %w", err)
		}

		key := mostDeletions(levels[:len(levels)-1]) // there is nothing to delete below the last level
		if key == nil || ctx.Err() != nil {
			return ctx.Err()
		}

		if err := db.Compact(ctx, key, append(slices.Clone(key), 0), false); err != nil {
			return fmt.Errorf("compact deletions: %w", err)
		}
	}

	return nil
}

// mostDeletions returns the first key of the table with the most deletions, or nil if no table has any.
func mostDeletions(levels [][]pebble.SSTableInfo) (key []byte) {
	var most uint64
	for _, tables := range levels {
		for i := range tables {
			if t := &tables[i]; t.Properties.NumDeletions > most {
				key = t.Smallest.UserKey
				most = t.Properties.NumDeletions
			}
		}
	}
	return key
}

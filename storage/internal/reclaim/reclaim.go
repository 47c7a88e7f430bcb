// Package reclaim forces Pebble to free the disk space of deleted keys. Pebble's compactions are driven mostly by new
// writes, and a node with a nearly full disk accepts few of those.
package reclaim

import (
	"context"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
)

// maxSteps bounds the number of compactions per call, so that CompactTombstones returns even if keys are deleted continuously.
const maxSteps = 256

// minBytes is the total size of tables and blob files below which reclaiming is not worthwhile: reclaiming begins with a
// memtable flush, and that starts a new write-ahead log, which takes more space than would be freed.
const minBytes = 1 << 20

// CompactTombstones flushes db and then compacts the tables that contain tombstones. It compacts one table at a time, because a
// compaction needs free space for all of its output before it deletes its input.
func CompactTombstones(ctx context.Context, db *pebble.DB) error {
	if m := db.Metrics(); uint64(m.Total().TablesSize)+m.BlobFiles.LiveSize < minBytes {
		return nil
	}

	flushed, err := db.AsyncFlush()
	if err != nil {
		return fmt.Errorf("flush deletions: %w", err)
	}

	select {
	case <-flushed:
	case <-ctx.Done(): // on a full disk, Pebble retries the flush forever
		return ctx.Err()
	}

	for range maxSteps {
		levels, err := db.SSTables(pebble.WithProperties())
		if err != nil {
			return fmt.Errorf("list tables: %w", err)
		}

		// Skip the bottom level: its tombstones have no older data beneath them.
		key := mostDeletions(levels[:len(levels)-1])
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

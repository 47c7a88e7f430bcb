// Package purge removes deleted keys and values from all files of an open Pebble database. A manual compaction is not enough for that,
// because it leaves them in four places:
//
//   - Tables in the bottom level, which are rewritten only if newer keys overlap them. They can contain values that a snapshot kept
//     alive, and key ranges that were excised.
//   - Blob files, which compactions normally do not rewrite.
//   - Write-ahead logs (WALs), which Pebble recycles without clearing them.
//   - The current and the previous manifest, which record the first and the last key of every table, even of deleted tables.
//
// The package works by deleting range keys. No database in Holdfast has range keys, so such a tombstone changes no data, but Pebble must
// merge it with every table that it overlaps.
package purge

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage/manifest"
)

const (
	// All keys of a database lie between minKey and maxKey.
	minKey = "\x00"
	maxKey = "\xff\xff\xff\xff\xff"

	// waitLimit bounds each wait for readers or for Pebble, and pollInterval is the pause between two checks.
	waitLimit    = 10 * time.Minute
	pollInterval = 50 * time.Millisecond
)

// FS is the file system of a database that can be purged. Its methods are safe for concurrent use.
type FS struct {
	vfs.FS
	dir    string
	purges atomic.Int32 // calls to Run in progress
}

// NewFS wraps base for the database in dir.
func NewFS(base vfs.FS, dir string) *FS { return &FS{FS: base, dir: dir} }

// Running reports whether a purge is in progress. If the database uses blob files, its compactions must rewrite them meanwhile.
func (f *FS) Running() bool { return f.purges.Load() > 0 }

// ReuseForWrite implements vfs.FS. During a purge, it replaces the WAL with an empty file instead of recycling it.
func (f *FS) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if !f.Running() {
		return f.FS.ReuseForWrite(from, to, category)
	}

	if err := f.Remove(from); err != nil {
		return nil, err
	}
	return f.Create(to, category)
}

// Run rewrites db. If it returns nil, no file contains a key or value that was deleted or overwritten before the call. Reads and
// writes may continue meanwhile. db must stay open until Run returns.
func (f *FS) Run(ctx context.Context, db *pebble.DB) error {
	f.purges.Add(1)
	defer f.purges.Add(-1)

	// A flush keeps tombstones, and so the deleted keys. They must be in a table before that table can be rewritten.
	if err := flush(ctx, db); err != nil {
		return err
	}

	// Compactions keep whatever an open snapshot can read.
	if err := writeTombstone(ctx, db, maxKey, maxKey+"\xff"); err != nil {
		return err
	}

	oldTables, err := f.list(".sst", ".blob")
	if err != nil {
		return err
	}
	if err := rewriteTables(ctx, db); err != nil {
		return err
	}

	// A replaced table stays on disk as a zombie while a reader uses it.
	err = await(ctx, "a backup or another long read still uses old tables", func() (bool, error) {
		m := db.Metrics()
		return m.Table.ZombieCount == 0 && m.BlobFiles.ZombieCount == 0, nil
	})
	if err != nil {
		return err
	}

	// Pebble deletes obsolete files after a flush, and in order. The tables are therefore gone when the logs are.
	if err := f.replaceLogs(ctx, db); err != nil {
		return err
	}
	if !f.allGone(oldTables) {
		return errors.New("some tables were not rewritten")
	}
	return nil
}

// rewriteTables pushes a tombstone for the whole key space down to the bottom level.
func rewriteTables(ctx context.Context, db *pebble.DB) error {
	if err := writeTombstone(ctx, db, minKey, maxKey); err != nil {
		return err
	}

	levels, err := db.SSTables()
	if err != nil {
		return fmt.Errorf("list tables: %w", err)
	}

	// Compact the range of one bottom-level table at a time, because a compaction needs free space for all of its output, and
	// delays other compactions.
	bounds := []string{minKey, maxKey}
	for _, table := range levels[len(levels)-1] {
		bounds = append(bounds, string(table.Largest.UserKey))
	}
	slices.Sort(bounds)
	bounds = slices.Compact(bounds)

	for i, end := range bounds[1:] {
		if err := db.Compact(ctx, []byte(bounds[i]), []byte(end), false); err != nil {
			return fmt.Errorf("compact: %w", err)
		}
	}
	return nil
}

// replaceLogs makes Pebble replace all WALs and manifests. Pebble has no call for that: it starts a WAL with each flush, and a manifest
// once the current one is large and has recorded enough changes. So replaceLogs flushes tombstones, with a key that is long
// enough to fill the manifest.
func (f *FS) replaceLogs(ctx context.Context, db *pebble.DB) error {
	oldLogs, err := f.list(".log", "MANIFEST-")
	if err != nil {
		return err
	}

	return await(ctx, "old write-ahead logs or manifests are still in use", func() (bool, error) {
		done := f.allGone(oldLogs)

		// The last tombstone is short. Merging it with the long ones removes those.
		padding := int64(1)
		if !done {
			size, err := f.manifestSize()
			if err != nil {
				return false, err
			}
			padding = max(manifest.MaxBytes-size, 1)
		}

		end := append([]byte(maxKey), bytes.Repeat([]byte{0xff}, int(padding))...)
		if err := db.RangeKeyDelete([]byte(maxKey), end, pebble.NoSync); err != nil {
			return false, err
		}
		return done, db.Compact(ctx, []byte(maxKey), end, false)
	})
}

// manifestSize returns the size of the current manifest in bytes.
func (f *FS) manifestSize() (int64, error) {
	found, err := pebble.Peek(f.dir, f)
	if err != nil {
		return 0, err
	}

	info, err := f.Stat(found.ManifestFilename)
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

// writeTombstone deletes the range keys in [start, end), and waits until all snapshots from before that write are closed.
func writeTombstone(ctx context.Context, db *pebble.DB, start, end string) error {
	b := db.NewBatch()
	defer b.Close()

	if err := b.RangeKeyDelete([]byte(start), []byte(end), nil); err != nil {
		return err
	}
	if err := b.Commit(pebble.NoSync); err != nil {
		return err
	}

	return await(ctx, "a backup or another long read still uses old data", func() (bool, error) {
		snapshots := db.Metrics().Snapshots
		return snapshots.Count == 0 || snapshots.EarliestSeqNum > b.SeqNum(), nil
	})
}

// flush is like db.Flush, but returns when ctx is done.
func flush(ctx context.Context, db *pebble.DB) error {
	flushed, err := db.AsyncFlush()
	if err != nil {
		return fmt.Errorf("flush: %w", err)
	}

	select {
	case <-flushed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// list returns the files of the database whose names begin or end with one of the affixes.
func (f *FS) list(affixes ...string) ([]string, error) {
	names, err := f.List(f.dir)
	return slices.DeleteFunc(names, func(name string) bool {
		return !slices.ContainsFunc(affixes, func(a string) bool { return strings.HasPrefix(name, a) || strings.HasSuffix(name, a) })
	}), err
}

// allGone reports whether none of the named files exists.
func (f *FS) allGone(names []string) bool {
	return !slices.ContainsFunc(names, func(name string) bool {
		_, err := f.Stat(f.PathJoin(f.dir, name))
		return !errors.Is(err, fs.ErrNotExist)
	})
}

// await calls done until it returns true or an error. After waitLimit, it returns reason as an error.
func await(ctx context.Context, reason string, done func() (bool, error)) error {
	for deadline := time.Now().Add(waitLimit); time.Now().Before(deadline); {
		finished, err := done()
		if err != nil {
			return err
		}
		if finished {
			return nil
		}

		if err := sleep.For(ctx, pollInterval); err != nil {
			return err
		}
	}
	return errors.New(reason)
}

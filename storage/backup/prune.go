package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/holdfastdb/holdfast/storage/durable"
)

// Retention is a retention policy. A backup is kept if either Last or Daily selects it. The newest backup is always kept.
type Retention struct {
	// Last keeps this many of the newest backups.
	Last int
	// Daily is the number of recent days (UTC) for which the day's last backup is kept. Days without a backup are not counted.
	Daily int
}

// PruneResult is the result of Prune.
type PruneResult struct {
	Kept    []string `json:"kept"`
	Removed []string `json:"removed"`
	// FreedBytes is the size of the deleted chunks.
	FreedBytes int64 `json:"freedBytes"`
}

// Prune deletes the backups that the policy does not retain, and then garbage-collects unreferenced chunks and partial
// files. It deletes nothing if dryRun is set, if the directory is in use (ErrBusy), or if a manifest cannot be read.
func Prune(ctx context.Context, dir string, keep Retention, dryRun bool) (PruneResult, error) {
	if _, err := os.Stat(filepath.Join(dir, manifestsDir)); err != nil {
		return PruneResult{}, fmt.Errorf("%w: %w", ErrNotFound, err)
	}

	lock := newLock(dir, os.O_RDWR|os.O_CREATE)
	defer lock.Close()

	locked, err := lock.TryLock()
	if err != nil {
		return PruneResult{}, fmt.Errorf("lock %s: %w", dir, err)
	}
	if !locked {
		return PruneResult{}, ErrBusy
	}

	p, needed, err := keep.plan(dir)
	if err != nil {
		return PruneResult{}, err
	}

	remove := os.Remove
	if dryRun {
		remove = func(string) error { return nil }
	}

	for _, id := range p.Removed {
		if err := remove(manifestPath(dir, id)); err != nil {
			return PruneResult{}, err
		}
	}

	// Make the removals durable first, so that a power loss cannot bring back a manifest whose chunks are gone.
	if err := durable.SyncDir(os.Open, filepath.Join(dir, manifestsDir)); err != nil {
		return PruneResult{}, err
	}

	chunks, _ := fs.Glob(os.DirFS(dir), chunksDir+"/??/*") // fails only for an invalid pattern
	partial, _ := fs.Glob(os.DirFS(dir), tmpDir+"/*.partial")
	for i, path := range append(chunks, partial...) {
		// Keep referenced chunks, and any files in the chunk directories that this package did not create.
		name := filepath.Base(path)
		inChunksDir := i < len(chunks)
		if inChunksDir && (needed[name] || !isSHA256Hex(name)) {
			continue
		}
		if err := ctx.Err(); err != nil {
			return p, err
		}

		path = filepath.Join(dir, path)
		if info, err := os.Lstat(path); err == nil {
			p.FreedBytes += info.Size()
		}

		if err := remove(path); err != nil {
			return p, err
		}
	}

	return p, nil
}

// plan partitions the backups into kept and removed, newest first. It also returns the set of chunks that are still needed.
func (r Retention) plan(dir string) (PruneResult, map[string]bool, error) {
	ids, err := IDs(dir)
	if err != nil && !errors.Is(err, ErrNotFound) {
		return PruneResult{}, nil, err
	}

	p := PruneResult{Kept: []string{}, Removed: []string{}}
	needed := make(map[string]bool)
	days := make(map[string]bool)
	for age := range ids {
		m, _, err := readManifest(dir, ids[len(ids)-1-age])
		if err != nil {
			return PruneResult{}, nil, fmt.Errorf("nothing was deleted; repair or remove this manifest first: %w", err)
		}

		day := m.Created.Format(time.DateOnly)
		keepAsRecent := age < max(r.Last, 1)
		keepAsDaily := !days[day] && len(days) < r.Daily
		days[day] = true
		if !keepAsRecent && !keepAsDaily {
			p.Removed = append(p.Removed, m.ID)
			continue
		}

		p.Kept = append(p.Kept, m.ID)
		for t := range m.types {
			for _, name := range t.Chunks {
				needed[name] = true
			}
		}
	}

	return p, needed, nil
}

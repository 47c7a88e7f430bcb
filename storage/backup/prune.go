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

// Retention says which backups to keep. A backup is kept if any rule wants it. The newest is always kept.
type Retention struct {
	// Last keeps this many of the newest backups.
	Last int
	// Daily keeps the last backup of this many days (UTC). Days without a backup do not count.
	Daily int
}

// Pruned is the result of Prune.
type Pruned struct {
	Kept    []string `json:"kept"`
	Removed []string `json:"removed"`
	// FreedBytes is the size of the deleted chunks.
	FreedBytes int64 `json:"freedBytes"`
}

// Prune deletes the backups that keep does not want, and then all chunks that no backup needs. It deletes nothing if
// dryRun is set, if the directory is in use (ErrBusy), or if a manifest cannot be read.
func Prune(ctx context.Context, dir string, keep Retention, dryRun bool) (Pruned, error) {
	if _, err := os.Stat(filepath.Join(dir, manifestsDir)); err != nil {
		return Pruned{}, fmt.Errorf("%w: %w", ErrNotFound, err)
	}

	lock := newLock(dir, os.O_RDWR|os.O_CREATE)
	defer lock.Close()

	if ok, err := lock.TryLock(); err != nil {
		return Pruned{}, fmt.Errorf("lock %s: %w", dir, err)
	} else if !ok {
		return Pruned{}, ErrBusy
	}

	p, needed, err := keep.plan(dir)
	if err != nil {
		return Pruned{}, err
	}

	remove := os.Remove
	if dryRun {
		remove = func(string) error { return nil }
	}

	for _, id := range p.Removed {
		if err := remove(manifestPath(dir, id)); err != nil {
			return Pruned{}, err
		}
	}

	// After a power cut, no manifest may come back without its chunks.
	if err := durable.SyncDir(os.Open, filepath.Join(dir, manifestsDir)); err != nil {
		return Pruned{}, err
	}

	chunks, _ := fs.Glob(os.DirFS(dir), chunksDir+"/??/*") // fails only for an invalid pattern
	partial, _ := fs.Glob(os.DirFS(dir), tmpDir+"/*.partial")
	for i, path := range append(chunks, partial...) {
		if name := filepath.Base(path); i < len(chunks) && (needed[name] || !isSum(name)) {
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

// plan sorts the backups into kept and removed ones, newest first, and returns the chunks of the kept ones.
func (r Retention) plan(dir string) (Pruned, map[string]bool, error) {
	ids, err := IDs(dir)
	if err != nil && !errors.Is(err, ErrNotFound) {
		return Pruned{}, nil, err
	}

	p := Pruned{Kept: []string{}, Removed: []string{}}
	needed := make(map[string]bool)
	days := make(map[string]bool)
	for age := range ids {
		m, _, err := readManifest(dir, ids[len(ids)-1-age])
		if err != nil {
			return Pruned{}, nil, fmt.Errorf("nothing was deleted; repair or remove this manifest first: %w", err)
		}

		day := m.Created.Format(time.DateOnly)
		daily := !days[day] && len(days) < r.Daily
		days[day] = true
		if age >= max(r.Last, 1) && !daily {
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

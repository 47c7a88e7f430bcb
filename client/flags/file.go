package flags

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// loadFallbackRules unblocks the evaluations that wait for the initial flag definitions. If none have arrived, it loads them from the
// CacheFile or else from the File, if either option is set. cause is reported in Status.Err.
func (f *Set) loadFallbackRules(o SetOptions, cause error) {
	f.publishMu.Lock()
	defer f.publishMu.Unlock()

	if f.rules.Load() != nil {
		return
	}

	var set *eval.Set
	var err error

	if o.CacheFile != "" {
		if set, err = readDocument(o.CacheFile, f.setName()); err != nil && !errors.Is(err, fs.ErrNotExist) {
			slog.Warn("holdfast: cannot read the cache file of flags", "path", o.CacheFile, "err", err)
		}
	}

	if set == nil && o.File != "" {
		if set, err = readDocument(o.File, f.setName()); err != nil {
			slog.Warn("holdfast: cannot read the file of flags", "path", o.File, "err", err)
		}
	}

	f.publish(&rules{Status: Status{Ready: set != nil, Err: errors.Join(cause, err)}, set: set, dependsOnTime: set.DependsOnTime()}, namesOf(itemsOf(set)))
}

func namesOf(items []*eval.Item) []eval.Name {
	names := make([]eval.Name, len(items))
	for i, item := range items {
		names[i] = item.Name
	}
	return names
}

func (f *Set) setName() string { return f.project + "/" + f.env }

// readDocument loads the flag set with the given name from a file. It fails if the file is the cache of a different flag set.
func readDocument(path, name string) (*eval.Set, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	if owner := eval.DocumentSetName(text); owner != "" && owner != name {
		return nil, fmt.Errorf("%s has the flags of %s, not of %s: give each set a file of its own", path, owner, name)
	}

	items, err := eval.ParseDocument(text)
	if err != nil {
		return nil, err
	}

	set := (*eval.Set)(nil).With(0, items, nil)
	if err := set.Check(namesOf(items)); err != nil {
		return nil, err
	}
	return set, nil
}

// minCacheWriteInterval is the minimum time between two writes of the cache file.
const minCacheWriteInterval = time.Second

// maintainCacheFile rewrites the cache file after each change, and a last time when ctx is canceled.
func (f *Set) maintainCacheFile(ctx context.Context, path string) {
	var saved *eval.Set
	var failing bool // the previous write failed, so another failure is not logged
	for {
		isLastWrite := ctx.Err() != nil
		changed := f.changeSignal()

		if r := f.latest(); r.Revision > 0 && r.set != saved {
			err := writeCache(path, r.set.NamedDocument(f.setName()))
			if err == nil {
				saved = r.set
			} else if !failing {
				slog.Warn("holdfast: cannot write the cache file of flags", "path", path, "err", err)
			}

			failing = err != nil
			_ = sleep.For(ctx, minCacheWriteInterval)
		}

		if isLastWrite {
			return
		}

		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// writeCache replaces the file atomically, so several processes may share it.
func writeCache(path string, document []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}

	file, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*")
	if err != nil {
		return err
	}

	_, err = file.Write(document)
	if err = errors.Join(err, file.Sync(), file.Close()); err == nil {
		err = os.Rename(file.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(file.Name()))
	}
	return nil
}

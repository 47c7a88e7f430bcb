package storage

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// blobAge is how old a blob file must be before it is rewritten. Most payloads are deleted soon, and then their files need no
// rewrite.
const blobAge = time.Minute

// separation keeps large values in blob files. Compactions then copy only references to them.
func (e *Engine) separation() pebble.ValueSeparationPolicy {
	garbage := 0.25
	if at := e.reclaimed.Load(); at != nil && time.Since(*at) < 2*blobAge { // the disk is nearly full
		garbage = 0.01
	}
	return pebble.ValueSeparationPolicy{
		Enabled: true, MinimumSize: e.opts.LargeValueBytes, TargetGarbageRatio: garbage, RewriteMinimumAge: blobAge,
		// Large values are read one at a time, so it does not matter over how many files a range of keys is spread.
		MaxBlobReferenceDepth: 1000,
	}
}

// stopIfDamaged ends the process if a read has found damage, and returns its argument. Pebble does that for tables, but not for
// blob files.
func (e *Engine) stopIfDamaged(err error) error {
	if err != nil && !errors.Is(err, kv.ErrNotFound) && pebble.IsCorruptionError(err) {
		e.guard.Stop(fmt.Errorf("state database: %w: %w", ErrCorrupt, err))
	}
	return err
}

// checkBlobs returns an error if blob files are missing. Pebble checks only its tables when it opens a database.
func (e *Engine) checkBlobs() error {
	needed := e.db.Metrics().BlobFiles.LiveCount
	names, err := e.files.List(e.opts.Dir)
	if err != nil {
		return err
	}
	names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasSuffix(name, ".blob") })
	if uint64(len(names)) < needed {
		return fmt.Errorf("%w: it has %d of its %d blob files", ErrCorrupt, len(names), needed)
	}
	return nil
}

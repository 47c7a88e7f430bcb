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

// blobAge is the minimum age of a blob file before it is rewritten to drop garbage. Most large values are short-lived,
// so a young file can usually be deleted whole without a rewrite.
const blobAge = time.Minute

// smallBlobBytes is the mean file size below which blob files are merged. Small files accumulate because a flush
// creates a new blob file even for a few large values.
const smallBlobBytes = 512 << 10

// separationPolicy configures Pebble to store large values in blob files, so that compactions copy only references to them.
func (e *Engine) separationPolicy() pebble.ValueSeparationPolicy {
	garbage := 0.25
	if at := e.lastReclaim.Load(); at != nil && time.Since(*at) < 2*blobAge { // the disk is low on space
		garbage = 0.01
	}

	// A compaction rewrites the large values if the keys being compacted reference more than maxDepth overlapping blob files. The limit is
	// normally high: reads fetch one large value at a time, so they would not benefit from the improved locality.
	maxDepth := 1000
	if e.smallBlobs.Load() { // rewriting small files is cheap and saves file descriptors
		maxDepth = 4
	}
	if e.purger.Running() { // a blob file keeps deleted values for as long as it has live ones
		maxDepth = 0
	}

	return pebble.ValueSeparationPolicy{
		Enabled: true, MinimumSize: e.opts.LargeValueBytes, TargetGarbageRatio: garbage, RewriteMinimumAge: blobAge,
		MaxBlobReferenceDepth: maxDepth,
	}
}

// exitIfCorrupt exits the process if err reports on-disk corruption, and otherwise returns err. Pebble treats
// corruption as fatal in tables, but not in blob files.
func (e *Engine) exitIfCorrupt(err error) error {
	if err != nil && !errors.Is(err, kv.ErrNotFound) && pebble.IsCorruptionError(err) {
		e.guard.Stop(fmt.Errorf("state database: %w: %w", ErrCorrupt, err))
	}
	return err
}

// backgroundFailed logs a failed flush or compaction. Corruption is fatal, because Pebble would otherwise retry the
// rewrite of a corrupt blob file forever.
func (e *Engine) backgroundFailed(err error) {
	e.guard.Errorf("background error: %v", e.exitIfCorrupt(err))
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

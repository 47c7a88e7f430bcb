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

// smallBlobBytes is the mean size below which blob files are merged. Each flush makes new ones, however few large values it has.
const smallBlobBytes = 512 << 10

// watchBlobs notes after each flush whether the blob files are small, until the engine closes. Pebble holds its lock while it
// calls separation or reports a flush, so its metrics cannot be read there.
func (e *Engine) watchBlobs() {
	for {
		blobs := e.db.Metrics().BlobFiles
		e.smallBlobs.Store(blobs.LiveSize < blobs.LiveCount*smallBlobBytes)
		select {
		case <-e.flushed:
		case <-e.closing:
			return
		}
	}
}

// separation keeps large values in blob files. Compactions then copy only references to them.
func (e *Engine) separation() pebble.ValueSeparationPolicy {
	garbage := 0.25
	if at := e.reclaimed.Load(); at != nil && time.Since(*at) < 2*blobAge { // the disk is low on space
		garbage = 0.01
	}

	// A compaction copies the values if its keys are spread over more files than this. Reads do not gain from that, because they
	// take one large value at a time.
	spread := 1000
	if e.smallBlobs.Load() { // copying costs little, and saves open files
		spread = 4
	}

	return pebble.ValueSeparationPolicy{
		Enabled: true, MinimumSize: e.opts.LargeValueBytes, TargetGarbageRatio: garbage, RewriteMinimumAge: blobAge,
		MaxBlobReferenceDepth: spread,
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

// backgroundFailed reports a failed flush or compaction. Pebble would repeat a merge of damaged blob files for ever.
func (e *Engine) backgroundFailed(err error) {
	e.guard.Errorf("background error: %v", e.stopIfDamaged(err))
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

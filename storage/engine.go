package storage

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/internal/fatal"
	"github.com/holdfastdb/holdfast/storage/internal/opening"
	"github.com/holdfastdb/holdfast/storage/internal/pace"
	"github.com/holdfastdb/holdfast/storage/internal/purge"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/manifest"
)

// Options configures an Engine.
type Options struct {
	// FS is the file system; nil means the OS file system, with monitoring for slow writes.
	FS  vfs.FS
	Dir string
	// Keys encrypts all files, including those of snapshots; nil means no encryption.
	Keys *crypt.Keys
	// Divide is used to resume the splits that were in progress when the database was last closed. Open fails if there
	// is such a split and Divide is nil.
	Divide kv.DivideFunc
	// ReadOnly opens the database without changing anything on disk, to inspect the data of a stopped node.
	ReadOnly bool
	// CacheBytes and MemTableBytes default to 160 MiB and 32 MiB.
	CacheBytes    int64
	MemTableBytes uint64
	// LargeValueBytes is the minimum size of a value that is stored in a blob file, separately from its key. The
	// default is 4 KiB.
	LargeValueBytes int
	// MinFreeBytes is the disk space, in bytes, that must remain free after writing the temporary files of a snapshot.
	MinFreeBytes uint64
	// Pacer slows down compactions while foreground calls are slow. It may be nil.
	Pacer *sleep.Pacer
	// OpenFiles is roughly how many tables are kept open; 0 means Pebble's default.
	OpenFiles int
	Logger    *slog.Logger
	// OnDiskSlow is called when a disk write is slow.
	OnDiskSlow func(d time.Duration, path string)
	// OnFatal is called when the database cannot continue. It must exit the process, because any further work could
	// lose acknowledged data. The default logs the error and exits.
	OnFatal func(error)
}

// Engine is an open state database. Its methods are safe for concurrent use.
type Engine struct {
	// These fields are immutable after Open.
	opts   Options
	files  vfs.FS    // Options.FS plus encryption; used for files that Pebble does not manage
	paced  *pace.FS  // the file system that Pebble uses
	purger *purge.FS // wrapped by paced
	db     *pebble.DB
	seal   *manifest.Seal
	guard  *fatal.Guard

	exportSem chan struct{} // semaphore: only one export is built at a time

	// Inputs of the value separation policy; see large.go.
	lastReclaim atomic.Pointer[time.Time] // when Reclaim was last called
	smallBlobs  atomic.Bool               // the mean blob file size is below smallBlobBytes

	tablesChanged sleep.Wakeup // wakes watchTables

	moves  sync.Map      // group ID -> the *move that the group takes part in
	splits atomic.Uint64 // incremented after each addition to moves, so that View can detect a concurrent split

	closeOnce  sync.Once
	closing    chan struct{}  // closed by Close to stop the background goroutines
	background sync.WaitGroup // the move goroutines and watchTables
}

// ErrCorrupt is returned, wrapped, when stored data or a received snapshot fails validation.
var ErrCorrupt = errors.New("storage: corrupt data")

// Open opens or creates the database and removes the temporary files of interrupted snapshots.
func Open(opts Options) (*Engine, error) {
	opts.Logger = cmp.Or(opts.Logger, slog.New(slog.DiscardHandler))

	if opts.OnFatal == nil {
		opts.OnFatal = func(err error) {
			opts.Logger.Error("state database failed, stopping the process", "error", err)
			os.Exit(1)
		}
	}

	opts.CacheBytes = cmp.Or(opts.CacheBytes, 160<<20)
	opts.MemTableBytes = cmp.Or(opts.MemTableBytes, 32<<20)
	opts.LargeValueBytes = cmp.Or(opts.LargeValueBytes, 4<<10)

	e := &Engine{opts: opts, files: opts.FS, exportSem: make(chan struct{}, 1), tablesChanged: sleep.NewWakeup(), closing: make(chan struct{})}
	if e.files == nil {
		e.files = vfs.Default
	}
	e.files = opts.Keys.FS(e.files)

	guard := fatal.New(opts.Logger, "state database", opts.OnFatal)
	e.guard = guard

	if err := manifest.Check(e.files, opts.Dir); err != nil {
		return nil, fmt.Errorf("open state database %s: %w", opts.Dir, err)
	}

	cache := pebble.NewCache(opts.CacheBytes)
	defer cache.Unref()

	compactors := max(1, runtime.GOMAXPROCS(0)/2)
	options := &pebble.Options{
		FS:                          e.files,
		ReadOnly:                    opts.ReadOnly,
		Cache:                       cache,
		MaxOpenFiles:                opts.OpenFiles,
		FormatMajorVersion:          pebble.FormatNewest,
		MemTableSize:                opts.MemTableBytes,
		MemTableStopWritesThreshold: 4,
		L0CompactionThreshold:       4,
		L0StopWritesThreshold:       24,
		LBaseMaxBytes:               2 * int64(opts.MemTableBytes), // every few flushes rewrite this whole level
		WALBytesPerSync:             256 << 10,                     // keeps each Sync small, so that it does not stall the Raft log
		BytesPerSync:                512 << 10,
		MaxManifestFileSize:         manifest.MaxBytes,
		CompactionConcurrencyRange:  func() (int, int) { return 1, compactors },
		FlushDelayDeleteRange:       5 * time.Second,
		Logger:                      guard,
		EventListener:               &pebble.EventListener{FlushEnd: e.afterFlush, CompactionEnd: e.afterCompaction, BackgroundError: e.backgroundFailed},
	}

	if opts.FS == nil {
		options.WithFSDefaults() // Pebble calls this itself only if FS is nil
	}

	e.purger = purge.NewFS(guard.WrapFS(options.FS), opts.Dir)
	e.paced = pace.New(e.purger, int64(opts.MemTableBytes))
	e.paced.Listen(options.EventListener)
	options.FS = e.paced
	e.seal = manifest.New(options.FS, opts.Dir)

	compactions := opening.NewScheduler()
	options.Experimental.CompactionScheduler = compactions
	options.Experimental.ValueSeparationPolicy = e.separationPolicy

	if opts.OnDiskSlow != nil {
		options.EventListener.DiskSlow = func(info pebble.DiskSlowInfo) { opts.OnDiskSlow(info.Duration, info.Path) }
	}

	for i := range options.Levels {
		options.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		options.Levels[i].BlockSize = 4 << 10 // a lookup that misses the cache allocates and decompresses a whole block
	}

	db, err := pebble.Open(opts.Dir, options)
	if err != nil {
		return nil, fmt.Errorf("open state database %s: %w", opts.Dir, err)
	}

	e.db = db
	guard.Opened()

	// Count the blob files before compactions start to create and delete them.
	if err := e.checkBlobs(); err != nil {
		return nil, errors.Join(fmt.Errorf("open state database %s: %w", opts.Dir, err), e.Close())
	}

	compactions.Opened()
	e.paced.Resume()

	if err := e.resumeMoves(); err != nil {
		return nil, errors.Join(fmt.Errorf("open state database %s: %w", opts.Dir, err), e.Close())
	}
	if opts.ReadOnly {
		return e, nil
	}

	e.background.Go(e.watchTables)

	// A crash during an export or an install leaves orphaned temporary files.
	if err := e.files.RemoveAll(e.spoolDir()); err != nil {
		return nil, errors.Join(fmt.Errorf("remove old spool files: %w", err), e.Close())
	}
	if err := e.files.MkdirAll(e.spoolDir(), 0o700); err != nil {
		return nil, errors.Join(fmt.Errorf("make spool directory: %w", err), e.Close())
	}
	return e, nil
}

// spoolDir returns the directory that holds the temporary files of snapshots.
func (e *Engine) spoolDir() string { return e.files.PathJoin(e.opts.Dir, "spool") }

// Sync makes everything committed before the call durable, for all shards. Concurrent calls share one disk write.
func (e *Engine) Sync() error {
	err := e.db.LogData(nil, pebble.Sync)
	if err != nil {
		return fmt.Errorf("sync state database: %w", err)
	}
	return nil
}

// afterFlush is Pebble's FlushEnd callback. Pebble calls it before it deletes the flushed write-ahead logs.
func (e *Engine) afterFlush(info pebble.FlushInfo) {
	if info.Err != nil {
		return
	}

	e.sealManifest()
	e.tablesChanged.Signal()
}

// afterCompaction is Pebble's CompactionEnd callback.
func (e *Engine) afterCompaction(pebble.CompactionInfo) { e.tablesChanged.Signal() }

// maxPacedSublevels is the number of sublevels in level 0 above which compactions run at full speed. Each sublevel slows down reads, and
// Pebble stalls writes at L0StopWritesThreshold.
const maxPacedSublevels = 6

// watchTables adapts to the shape of the database after each flush and compaction, until the engine is closed. It needs its own goroutine
// because Pebble holds its mutex while it calls separationPolicy and the event listener, so calling Metrics there would deadlock.
func (e *Engine) watchTables() {
	for {
		m := e.db.Metrics()
		e.smallBlobs.Store(m.BlobFiles.LiveSize < m.BlobFiles.LiveCount*smallBlobBytes)

		if m.Levels[0].Sublevels > maxPacedSublevels {
			e.paced.PaceCompactions(nil)
		} else {
			e.paced.PaceCompactions(e.opts.Pacer)
		}

		select {
		case <-e.tablesChanged:
		case <-e.closing:
			return
		}
	}
}

// sealManifest records the current length and checksum of Pebble's manifest; see package manifest. A failure is only
// logged, because the previously recorded checksum remains valid for the prefix of the manifest that it covers.
func (e *Engine) sealManifest() {
	if err := e.seal.Renew(); err != nil {
		e.opts.Logger.Error("could not seal the manifest of the state database", "error", err)
	}
}

// Close closes the database. All views, batches and exports must be closed first. Close is idempotent.
func (e *Engine) Close() error {
	var err error
	e.closeOnce.Do(func() {
		e.paced.Suspend()
		close(e.closing)
		e.background.Wait()
		err = errors.Join(e.db.Close(), e.seal.Close())
	})

	if err != nil {
		return fmt.Errorf("close state database: %w", err)
	}
	return nil
}

// Shard returns the part of the database that belongs to one Raft group.
func (e *Engine) Shard(group uint32) *Shard {
	return &Shard{engine: e, group: group, prefix: spanStart(group), end: spanStart(group + 1)}
}

// prefixBytes is the length of the big-endian group ID at the start of every key.
const prefixBytes = 3

// spanStart returns the key prefix of a group, which is also the inclusive start of its key range.
func spanStart(group uint32) []byte {
	var b [4]byte
	binary.BigEndian.PutUint32(b[:], group)
	return b[4-prefixBytes:]
}

// Shard gives access to the keys of one Raft group. Its methods are safe for concurrent use.
type Shard struct {
	engine        *Engine
	group         uint32
	prefix, end   []byte                // the shard's key range is [prefix, end)
	reads, writes atomic.Uint64         // see OpCounts
	lastCommit    atomic.Pointer[batch] // the most recent batch to start its commit; cleared when that commit succeeds
}

func (s *Shard) span() pebble.KeyRange { return pebble.KeyRange{Start: s.prefix, End: s.end} }

// OpCounts returns the number of database reads (point lookups and iterators) and of written keys. The counts cover only this Shard
// value, not other values that Engine.Shard returned for the same group.
func (s *Shard) OpCounts() (reads, writes uint64) { return s.reads.Load(), s.writes.Load() }

// Size estimates how many bytes the shard takes on disk.
func (s *Shard) Size() (uint64, error) {
	size, err := s.engine.db.EstimateDiskUsage(s.prefix, s.end)
	if err != nil {
		return 0, fmt.Errorf("size of group %d: %w", s.group, err)
	}
	return size, nil
}

// Compact rewrites the shard's tables to drop overwritten and deleted values. Pebble does this automatically over time,
// so call Compact only to get an accurate Size.
func (s *Shard) Compact(ctx context.Context) error {
	s.engine.paced.Suspend()
	defer s.engine.paced.Resume()

	if err := s.engine.db.Flush(); err != nil {
		return fmt.Errorf("flush before compaction: %w", err)
	}
	if err := s.engine.db.Compact(ctx, s.prefix, s.end, false); err != nil {
		return fmt.Errorf("compact group %d: %w", s.group, err)
	}
	return nil
}

// Destroy durably deletes all keys of the shard.
func (s *Shard) Destroy() error {
	if err := s.finishMove(context.Background()); err != nil {
		return err
	}

	// Excise may have to flush memtables first, and blocks all commits while it does.
	s.engine.paced.Suspend()
	defer s.engine.paced.Resume()

	if err := s.engine.db.Excise(context.Background(), s.span()); err != nil {
		return fmt.Errorf("remove group %d: %w", s.group, err)
	}

	s.engine.sealManifest()
	return s.engine.Sync()
}

package storage

import (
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

	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/internal/fatal"
	"github.com/holdfastdb/holdfast/storage/internal/opening"
	"github.com/holdfastdb/holdfast/storage/internal/pace"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/manifest"
)

// Options says where and how the state is stored.
type Options struct {
	// FS is the file system; nil means the operating system's, monitored for slow writes.
	FS  vfs.FS
	Dir string
	// Keys encrypts all files, including those of snapshots; nil means no encryption.
	Keys *crypt.Keys
	// Divide continues the splits that were under way when the database was closed.
	Divide kv.Divide
	// ReadOnly opens the database without changing anything on disk, to inspect the data of a stopped node.
	ReadOnly bool
	// CacheBytes and MemTableBytes default to 160 MiB and 32 MiB.
	CacheBytes    int64
	MemTableBytes uint64
	// LargeValueBytes is the size from which values are stored apart from their keys. The default is 4 KiB.
	LargeValueBytes int
	// KeepFree is the disk space, in bytes, that the temporary files of snapshots must leave.
	KeepFree uint64
	// OpenFiles is roughly how many tables are kept open; 0 means Pebble's default.
	OpenFiles int
	Logger    *slog.Logger
	// OnDiskSlow is called when a write takes long.
	OnDiskSlow func(d time.Duration, path string)
	// OnFatal is called with the reason when the database cannot continue. It must end the process, because any further
	// work could lose acknowledged data. The default logs the error and exits.
	OnFatal func(error)
}

// Engine is an open state database. Its methods are safe for concurrent use.
type Engine struct {
	opts      Options
	files     vfs.FS
	paced     *pace.FS
	db        *pebble.DB
	seal      *manifest.Seal
	exports   chan struct{} // semaphore: one export is built at a time
	once      sync.Once
	guard     *fatal.Guard
	reclaimed atomic.Pointer[time.Time] // when Reclaim was last called

	flushed    chan struct{} // wakes watchBlobs
	smallBlobs atomic.Bool

	moves   sync.Map       // by group: the *move in which it takes part
	splits  atomic.Uint64  // grows after each addition to moves
	work    sync.WaitGroup // the moves, and watchBlobs
	closing chan struct{}
}

// ErrCorrupt is returned, wrapped, for a stored or received stream that fails its checks.
var ErrCorrupt = errors.New("storage: corrupt data")

// Open opens or creates the database and removes the temporary files of interrupted snapshots.
func Open(opts Options) (*Engine, error) {
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}

	if opts.OnFatal == nil {
		opts.OnFatal = func(err error) {
			opts.Logger.Error("state database failed, stopping the process", "error", err)
			os.Exit(1)
		}
	}

	if opts.CacheBytes == 0 {
		opts.CacheBytes = 160 << 20
	}
	if opts.MemTableBytes == 0 {
		opts.MemTableBytes = 32 << 20
	}
	if opts.LargeValueBytes == 0 {
		opts.LargeValueBytes = 4 << 10
	}

	e := &Engine{opts: opts, files: opts.FS, exports: make(chan struct{}, 1), flushed: make(chan struct{}, 1), closing: make(chan struct{})}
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
		WALBytesPerSync:             256 << 10, // or Sync would occupy the disk, and the Raft log would wait
		BytesPerSync:                512 << 10,
		MaxManifestFileSize:         manifest.MaxBytes,
		CompactionConcurrencyRange:  func() (int, int) { return 1, compactors },
		FlushDelayDeleteRange:       5 * time.Second,
		Logger:                      guard,
		EventListener:               &pebble.EventListener{FlushEnd: e.afterFlush, BackgroundError: e.backgroundFailed},
	}

	if opts.FS == nil {
		options.WithFSDefaults() // Pebble calls this itself only if FS is nil
	}

	e.paced = pace.New(guard.Disk(options.FS), int64(opts.MemTableBytes))
	e.paced.Listen(options.EventListener)
	options.FS = e.paced
	e.seal = manifest.New(options.FS, opts.Dir)
	compactions := opening.NewScheduler()
	options.Experimental.CompactionScheduler = compactions
	options.Experimental.ValueSeparationPolicy = e.separation

	if opts.OnDiskSlow != nil {
		options.EventListener.DiskSlow = func(info pebble.DiskSlowInfo) { opts.OnDiskSlow(info.Duration, info.Path) }
	}

	for i := range options.Levels {
		options.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		options.Levels[i].BlockSize = 16 << 10
	}

	db, err := pebble.Open(opts.Dir, options)
	if err != nil {
		return nil, fmt.Errorf("open state database %s: %w", opts.Dir, err)
	}

	e.db = db
	guard.Opened()
	if err := e.checkBlobs(); err != nil { // before a compaction can replace one
		return nil, errors.Join(fmt.Errorf("open state database %s: %w", opts.Dir, err), e.Close())
	}

	compactions.Opened()
	e.paced.Relax()
	if err := e.resumeMoves(); err != nil {
		return nil, errors.Join(fmt.Errorf("open state database %s: %w", opts.Dir, err), e.Close())
	}
	if opts.ReadOnly {
		return e, nil
	}

	e.work.Go(e.watchBlobs)

	// A crash during an export or an install leaves files that nothing refers to.
	if err := e.files.RemoveAll(e.spool()); err != nil {
		return nil, errors.Join(fmt.Errorf("remove old spool files: %w", err), e.Close())
	}
	if err := e.files.MkdirAll(e.spool(), 0o700); err != nil {
		return nil, errors.Join(fmt.Errorf("make spool directory: %w", err), e.Close())
	}
	return e, nil
}

func (e *Engine) spool() string { return e.files.PathJoin(e.opts.Dir, "spool") }

// Sync makes everything committed before the call durable, for all shards. Concurrent calls share one disk write.
func (e *Engine) Sync() error {
	err := e.db.LogData(nil, pebble.Sync)
	if err != nil {
		return fmt.Errorf("sync state database: %w", err)
	}
	return nil
}

func (e *Engine) afterFlush(info pebble.FlushInfo) {
	if info.Err != nil {
		return
	}

	e.sealManifest()
	select {
	case e.flushed <- struct{}{}:
	default:
	}
}

// sealManifest renews the seal. If this fails, the previous seal stays valid for the part it covers.
func (e *Engine) sealManifest() {
	if err := e.seal.Renew(); err != nil {
		e.opts.Logger.Error("could not seal the manifest of the state database", "error", err)
	}
}

// Close closes the database. Views, batches and exports must be closed before.
func (e *Engine) Close() error {
	var err error
	e.once.Do(func() {
		e.paced.Hurry()
		close(e.closing)
		e.work.Wait()
		err = errors.Join(e.db.Close(), e.seal.Close())
	})

	if err != nil {
		return fmt.Errorf("close state database: %w", err)
	}
	return nil
}

// Shard returns the part of the database that belongs to one Raft group.
func (e *Engine) Shard(group uint32) *Shard {
	return &Shard{e: e, group: group, prefix: spanStart(group), end: spanStart(group + 1)}
}

// prefixBytes is the length of the group number that begins every key.
const prefixBytes = 3

func spanStart(group uint32) []byte {
	var b [4]byte
	binary.BigEndian.PutUint32(b[:], group)
	return b[4-prefixBytes:]
}

// Shard gives access to the keys of one Raft group. Its methods are safe for concurrent use.
type Shard struct {
	e             *Engine
	group         uint32
	prefix, end   []byte
	reads, writes atomic.Uint64
	writing       atomic.Pointer[batch] // the last batch whose commit has begun, until it has succeeded
}

func (s *Shard) span() pebble.KeyRange { return pebble.KeyRange{Start: s.prefix, End: s.end} }

// Use returns how many reads, of a key or with an iterator, have reached the database through s, and how many written keys.
func (s *Shard) Use() (reads, writes uint64) { return s.reads.Load(), s.writes.Load() }

// Size estimates how many bytes the shard takes on disk.
func (s *Shard) Size() (uint64, error) {
	size, err := s.e.db.EstimateDiskUsage(s.prefix, s.end)
	if err != nil {
		return 0, fmt.Errorf("size of group %d: %w", s.group, err)
	}
	return size, nil
}

// Compact rewrites the shard's tables without overwritten and deleted values. Pebble does this by itself over time;
// call Compact only to measure the size afterwards.
func (s *Shard) Compact(ctx context.Context) error {
	s.e.paced.Hurry()
	defer s.e.paced.Relax()

	if err := s.e.db.Flush(); err != nil {
		return fmt.Errorf("flush before compaction: %w", err)
	}
	if err := s.e.db.Compact(ctx, s.prefix, s.end, false); err != nil {
		return fmt.Errorf("compact group %d: %w", s.group, err)
	}
	return nil
}

// Destroy durably deletes all keys of the shard.
func (s *Shard) Destroy() error {
	if err := s.finishMove(context.Background()); err != nil {
		return err
	}

	s.e.paced.Hurry() // Pebble may have to write memtables first, and blocks all commits meanwhile
	defer s.e.paced.Relax()

	if err := s.e.db.Excise(context.Background(), s.span()); err != nil {
		return fmt.Errorf("remove group %d: %w", s.group, err)
	}

	s.e.sealManifest()
	return s.e.Sync()
}

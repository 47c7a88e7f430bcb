package raftlog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/internal/fatal"
	"github.com/holdfastdb/holdfast/storage/internal/opening"
	"github.com/holdfastdb/holdfast/storage/internal/pace"
	"github.com/holdfastdb/holdfast/storage/internal/purge"
	"github.com/holdfastdb/holdfast/storage/internal/reclaim"
	"github.com/holdfastdb/holdfast/storage/manifest"
)

// Log is the log store and stable store of one Raft group.
//
// An implementation must allow gaps between entries, because installing a snapshot leaves one. It must also persist the
// term and the candidate of a vote atomically. hashicorp/raft sets them in two calls, and a crash in between could make
// the node vote twice in one term (hashicorp/raft #661).
type Log interface {
	raft.LogStore
	raft.StableStore
	// DeferSyncs switches the log to deferred syncs: StoreLogs then returns as soon as command entries are written, before
	// they are durable. This lets a leader replicate entries in parallel with its own sync (Ongaro, "Consensus:
	// Bridging Theory and Practice", §10.2.1).
	//
	// Until the returned Durability reports an entry as durable, a follower must not acknowledge it, the state machine
	// must not apply it, and the leader must not announce it as committed. DeferSyncs returns nil if the implementation
	// always syncs in StoreLogs.
	DeferSyncs() Durability
	// Destroy durably deletes the group's entries and stable values. The Log must not be used afterwards.
	Destroy() error
	Close() error
}

// Provider opens the logs of a node's Raft groups. Store and bolt.Provider implement it.
type Provider interface {
	Open(group uint32) (Log, error)
	// SyncPending returns the age of the oldest write that is not yet durable, or 0 if there is none. It is the
	// earliest sign of a stalled disk.
	SyncPending() time.Duration
	// Purge removes the entries that were deleted before the call from the files. The logs stay usable meanwhile.
	Purge(ctx context.Context) error
	Close() error
}

// The keys under which hashicorp/raft stores a vote. It writes them in this order.
const (
	KeyVoteTerm      = "LastVoteTerm"
	KeyVoteCandidate = "LastVoteCand"
)

// ErrKeyNotFound is returned by Get for a missing key. hashicorp/raft compares the error's text, so it must not change.
var ErrKeyNotFound = errors.New("not found")

// ErrCorrupt is returned, wrapped, when stored data fails validation.
var ErrCorrupt = errors.New("raftlog: corrupt entry")

// Options configures a Store.
type Options struct {
	// FS is the file system; nil means the operating system's, monitored for slow writes.
	FS  vfs.FS
	Dir string
	// Keys encrypts all files; nil means no encryption.
	Keys *crypt.Keys
	// ReadOnly opens the logs without changing anything on disk, to inspect the data of a stopped node.
	ReadOnly bool
	// OpenFiles is roughly how many tables are kept open; 0 means Pebble's default.
	OpenFiles int
	Logger    *slog.Logger
	// OnSync is called after each sync with its duration.
	OnSync func(time.Duration)
	// BeforeSync is called before each sync, to simulate slow disks.
	BeforeSync func()
	// OnDiskSlow is called when a disk write is slow.
	OnDiskSlow func(d time.Duration, path string)
	// OnFatal is called when the store cannot continue. It must exit the process, because after a failed write it is
	// unknown which entries are on disk. The default logs the error and exits.
	OnFatal func(error)
	// CacheBytes limits the total size of all groups' entry caches. The default is 32 MiB. A single group gets at most
	// 4 MiB.
	CacheBytes int
	// LogBytes is the size at which Pebble rotates its write-ahead log and flushes the live entries to tables. The
	// default is 32 MiB.
	LogBytes int
}

// Store keeps the logs of all groups in one Pebble database. Its methods are safe for concurrent use.
type Store struct {
	opts       Options
	db         *pebble.DB
	seal       *manifest.Seal
	prewriter  *prewriter
	purger     *purge.FS
	paced      *pace.FS
	syncer     *syncer
	closeOnce  sync.Once
	openGroups atomic.Int64
}

// maxGroupCacheBytes caps the cache of one group. It is large enough to serve the entries that the state machine and
// slightly lagging followers read.
const maxGroupCacheBytes = 4 << 20

// cacheShare returns each group's fair share of the cache, in bytes. A group that exceeds its share evicts entries on
// its next append.
func (s *Store) cacheShare() int {
	return min(maxGroupCacheBytes, s.opts.CacheBytes/max(1, int(s.openGroups.Load())))
}

// Open opens or creates the database.
func Open(opts Options) (*Store, error) {
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}

	if opts.OnFatal == nil {
		opts.OnFatal = func(err error) {
			opts.Logger.Error("Raft log failed, stopping the process", "error", err)
			os.Exit(1)
		}
	}

	opts.CacheBytes = cmp.Or(opts.CacheBytes, 32<<20)
	opts.LogBytes = cmp.Or(opts.LogBytes, 32<<20)

	guard := fatal.New(opts.Logger, "raft log", opts.OnFatal)
	cache := pebble.NewCache(8 << 20)
	defer cache.Unref()

	// The manifest's length and checksum (its seal) are recorded after each flush; see package manifest.
	var seal *manifest.Seal
	options := &pebble.Options{
		FS:                          opts.FS,
		ReadOnly:                    opts.ReadOnly,
		Cache:                       cache,
		MaxOpenFiles:                opts.OpenFiles,
		FormatMajorVersion:          pebble.FormatNewest,
		MemTableSize:                uint64(opts.LogBytes),
		MemTableStopWritesThreshold: 4,
		L0CompactionThreshold:       4,
		L0StopWritesThreshold:       24,
		BytesPerSync:                512 << 10,
		FlushDelayDeleteRange:       time.Minute, // an early flush would write entries that are about to be deleted
		Logger:                      guard,
		MaxManifestFileSize:         manifest.MaxBytes,
		EventListener: &pebble.EventListener{FlushEnd: func(info pebble.FlushInfo) {
			if info.Err != nil {
				return
			}
			if err := seal.Renew(); err != nil {
				opts.Logger.Error("could not seal the manifest of the Raft log", "error", err)
			}
		}},
	}

	if opts.OnDiskSlow != nil {
		options.EventListener.DiskSlow = func(info pebble.DiskSlowInfo) { opts.OnDiskSlow(info.Duration, info.Path) }
	}

	for i := range options.Levels {
		options.Levels[i].Compression = func() *sstable.CompressionProfile { return sstable.NoCompression }
	}

	compactions := opening.NewScheduler()
	options.Experimental.CompactionScheduler = compactions

	// Stack the file systems. From the bottom up: encryption, prewritten WALs, fatal errors, purging, flush pacing.
	if options.FS == nil {
		options.FS = vfs.Default
	}
	options.FS = opts.Keys.FS(options.FS)
	if opts.FS == nil {
		options.WithFSDefaults() // Pebble calls this itself only if FS is nil
	}

	prewriter := newPrewriter(options.FS, opts.Dir, int64(opts.LogBytes))
	purger := purge.NewFS(guard.WrapFS(prewriter), opts.Dir)
	paced := pace.New(purger, int64(opts.LogBytes))
	options.FS = paced

	// Look for the corruption that Pebble would silently treat as a torn write.
	if err := errors.Join(verifyWAL(prewriter, opts.Dir), manifest.Check(prewriter, opts.Dir)); err != nil {
		return nil, fmt.Errorf("open Raft log: %w", err)
	}

	paced.Listen(options.EventListener)
	seal = manifest.New(options.FS, opts.Dir)
	db, err := pebble.Open(opts.Dir, options)
	if err != nil {
		return nil, fmt.Errorf("open Raft log %s: %w", opts.Dir, err)
	}

	guard.Opened()
	compactions.Opened()
	paced.Resume()
	return &Store{opts: opts, db: db, seal: seal, prewriter: prewriter, purger: purger, paced: paced, syncer: newSyncer(db, opts)}, nil
}

// Close closes the database. Its logs must no longer be in use. Close is idempotent.
func (s *Store) Close() error {
	var err error
	s.closeOnce.Do(func() {
		err = s.syncer.close()
		s.prewriter.close()
		s.paced.Suspend()
		err = errors.Join(err, s.db.Close(), s.seal.Close())
	})

	if err != nil {
		return fmt.Errorf("close Raft log: %w", err)
	}
	return nil
}

// Reclaim frees the disk space that deleted entries still occupy.
func (s *Store) Reclaim(ctx context.Context) error {
	s.paced.Suspend()
	defer s.paced.Resume()
	return reclaim.CompactTombstones(ctx, s.db)
}

// Purge implements Provider.
func (s *Store) Purge(ctx context.Context) error {
	s.paced.Suspend()
	defer s.paced.Resume()

	if err := s.purger.Run(ctx, s.db); err != nil {
		return fmt.Errorf("purge Raft log: %w", err)
	}
	return nil
}

// SyncPending implements Provider.
func (s *Store) SyncPending() time.Duration { return s.syncer.pending() }

// write appends a batch to the write-ahead log without syncing it, and returns the write's sequence number in the
// syncer.
func (s *Store) write(b *pebble.Batch) (uint64, error) {
	id := s.syncer.beginWrite()
	if err := b.Commit(pebble.NoSync); err != nil {
		return 0, err
	}
	return s.syncer.finishWrite(id), nil
}

// commit writes a batch and waits until it is durable.
func (s *Store) commit(b *pebble.Batch) error {
	seq, err := s.write(b)
	if err != nil {
		return err
	}
	return s.syncer.wait(seq)
}

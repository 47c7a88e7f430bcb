// Package raftlog keeps the Raft logs and votes of all groups of a node in one Pebble database, so that the groups share
// one write-ahead log and one sync.
package raftlog

import (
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
	"github.com/holdfastdb/holdfast/storage/internal/reclaim"
	"github.com/holdfastdb/holdfast/storage/manifest"
)

// Log is the log and the stable store of one group. It allows gaps between entries, because a received snapshot leaves
// them. It writes both halves of a vote together, because after a crash between them the node could vote twice
// (hashicorp/raft #661).
type Log interface {
	raft.LogStore
	raft.StableStore
	// Defer makes StoreLogs return as soon as commands are written, before they are on disk. Until the returned
	// Durability reports them as durable, nobody may rely on them: a follower must not acknowledge them, the state
	// machine must not apply them, and followers must not be told that they are committed. But a leader may already
	// send them to its followers (Ongaro, "Consensus: Bridging Theory and Practice", §10.2.1). Defer returns nil if the
	// log always waits for the disk.
	Defer() Durability
	// Destroy durably deletes everything of the group. The Log must not be used afterwards.
	Destroy() error
	Close() error
}

// Provider opens logs. Store and bolt.Provider implement it.
type Provider interface {
	Open(group uint32) (Log, error)
	// SyncPending returns how long the oldest unfinished synced write has been running, or 0 if there is none. A disk
	// that hangs shows here first.
	SyncPending() time.Duration
	Close() error
}

// The keys under which hashicorp/raft stores a vote. It writes them in this order.
const (
	KeyVoteTerm      = "LastVoteTerm"
	KeyVoteCandidate = "LastVoteCand"
)

// ErrKeyNotFound is returned for a key without a value. hashicorp/raft compares its text.
var ErrKeyNotFound = errors.New("not found")

// ErrCorrupt is returned, wrapped, for a stored entry that fails its checks.
var ErrCorrupt = errors.New("raftlog: corrupt entry")

// Options says where and how the logs are stored.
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
	// OnSync is called after each sync with the time that it took.
	OnSync func(time.Duration)
	// BeforeSync is called before each sync, to simulate slow disks.
	BeforeSync func()
	// OnDiskSlow is called when a write takes long.
	OnDiskSlow func(d time.Duration, path string)
	// OnFatal is called with the reason when the store cannot continue. It must end the process, because it is unknown
	// whether an entry is on disk after a failed write. The default logs the error and exits.
	OnFatal func(error)
	// CacheBytes limits the memory for the newest entries of all groups together. The default is 32 MiB, of which a
	// single group gets at most 4 MiB.
	CacheBytes int
	// LogBytes is the size at which a write-ahead log is closed and the entries that are still needed move to tables.
	// The default is 32 MiB.
	LogBytes int
}

// Store keeps the logs of all groups in one Pebble database. Its methods are safe for concurrent use.
type Store struct {
	opts      Options
	db        *pebble.DB
	seal      *manifest.Seal
	prewriter *prewriter
	paced     *pace.FS
	sync      *syncer
	once      sync.Once
	groups    atomic.Int64 // number of open groups
}

// groupCache is the largest cache of one group. It is enough for the state machine and for followers that are a little
// behind.
const groupCache = 4 << 20

// cacheShare returns how much of the cache one group may use. A group that uses more shrinks its cache when it stores
// the next entry.
func (s *Store) cacheShare() int {
	return min(groupCache, s.opts.CacheBytes/max(1, int(s.groups.Load())))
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

	if opts.CacheBytes == 0 {
		opts.CacheBytes = 32 << 20
	}
	if opts.LogBytes == 0 {
		opts.LogBytes = 32 << 20
	}

	guard := fatal.New(opts.Logger, "raft log", opts.OnFatal)
	cache := pebble.NewCache(8 << 20)
	defer cache.Unref()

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
	if options.FS == nil {
		options.FS = vfs.Default
	}

	options.FS = opts.Keys.FS(options.FS)
	if opts.FS == nil {
		options.WithFSDefaults() // Pebble calls this itself only if FS is nil
	}

	prewriter := newPrewriter(options.FS, opts.Dir, int64(opts.LogBytes))
	paced := pace.New(guard.Disk(prewriter), int64(opts.LogBytes))
	options.FS = paced
	if err := errors.Join(verify(prewriter, opts.Dir), manifest.Check(prewriter, opts.Dir)); err != nil {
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
	paced.Relax()
	return &Store{opts: opts, db: db, seal: seal, prewriter: prewriter, paced: paced, sync: newSyncer(db, opts)}, nil
}

// Close closes the database. The logs must not be in use any more.
func (s *Store) Close() error {
	var err error
	s.once.Do(func() {
		err = s.sync.close()
		s.prewriter.close()
		s.paced.Hurry()
		err = errors.Join(err, s.db.Close(), s.seal.Close())
	})

	if err != nil {
		return fmt.Errorf("close Raft log: %w", err)
	}
	return nil
}

// Reclaim returns the space of deleted entries to the file system.
func (s *Store) Reclaim(ctx context.Context) error {
	s.paced.Hurry()
	defer s.paced.Relax()
	return reclaim.Deleted(ctx, s.db)
}

// SyncPending implements Provider.
func (s *Store) SyncPending() time.Duration { return s.sync.pending() }

// write writes a batch to the write-ahead log and returns its number for the syncer.
func (s *Store) write(b *pebble.Batch) (uint64, error) {
	id := s.sync.begin()
	if err := b.Commit(pebble.NoSync); err != nil {
		return 0, err
	}
	return s.sync.wrote(id), nil
}

// commit writes a batch and waits until it is durable.
func (s *Store) commit(b *pebble.Batch) error {
	writes, err := s.write(b)
	if err != nil {
		return err
	}
	return s.sync.wait(writes)
}

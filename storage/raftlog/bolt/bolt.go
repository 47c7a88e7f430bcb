// Package bolt implements raftlog.Provider with one BoltDB file per Raft group, using hashicorp/raft-boltdb. The
// catalog uses it, so that its small log is independent of the shards' logs. Shards use it with --raft-log=boltdb.
//
// The package adds what raft-boltdb lacks: atomic votes (bolt.go), checksums (checksum.go), encryption of entries
// (encrypt.go), validation of the file before BoltDB maps it (check.go), and removal of deleted entries from it (purge.go).
//
// Every write is synced before it returns, and the package starts no goroutines. A log's mu is acquired before its
// fileMu, and that before the Provider's mutex.
package bolt

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/durable"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// Options configures a Provider.
type Options struct {
	Dir string
	// Keys encrypts the data of entries; nil means no encryption.
	Keys *crypt.Keys
	// ReadOnly opens the logs without changing anything on disk, to inspect the data of a stopped node.
	ReadOnly bool
	// OnSync is called after each synced write with its duration.
	OnSync func(time.Duration)
	// OnFatal is called when a write fails, because the on-disk state is then unknown. If it is nil, the error is only
	// returned to the writer.
	OnFatal func(error)
}

// Provider opens the log file of each group. Its methods are safe for concurrent use.
type Provider struct {
	opts Options

	mu          sync.Mutex           // guards the fields below
	open        map[*log]struct{}    // the logs that Open has returned, until they are closed
	pending     map[uint64]time.Time // start time of each write in progress, by write ID
	nextWriteID uint64
}

// Open returns a Provider for opts.Dir. Unless opts.ReadOnly is set, it creates the directory if necessary.
func Open(opts Options) (*Provider, error) {
	if !opts.ReadOnly {
		if err := os.MkdirAll(opts.Dir, 0o700); err != nil {
			return nil, fmt.Errorf("open Raft logs: %w", err)
		}
		if err := durable.SyncDir(os.Open, filepath.Dir(opts.Dir)); err != nil {
			return nil, fmt.Errorf("open Raft logs: %w", err)
		}
	}
	return newProvider(opts), nil
}

func newProvider(opts Options) *Provider {
	return &Provider{opts: opts, open: make(map[*log]struct{}), pending: make(map[uint64]time.Time)}
}

// SyncPending implements raftlog.Provider.
func (p *Provider) SyncPending() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()

	var oldest time.Duration
	for _, since := range p.pending {
		oldest = max(oldest, time.Since(since))
	}
	return oldest
}

// Close implements raftlog.Provider. Each file is closed with its log.
func (p *Provider) Close() error { return nil }

// trackWrite runs a synced write, makes it visible to SyncPending while it runs, and calls OnSync and OnFatal.
func (p *Provider) trackWrite(write func() error) error {
	start := time.Now()
	p.mu.Lock()
	id := p.nextWriteID
	p.nextWriteID++
	p.pending[id] = start
	p.mu.Unlock()

	err := write()

	p.mu.Lock()
	delete(p.pending, id)
	p.mu.Unlock()

	if p.opts.OnSync != nil {
		p.opts.OnSync(time.Since(start))
	}
	if err != nil && p.opts.OnFatal != nil {
		p.opts.OnFatal(fmt.Errorf("write the Raft log: %w", err))
	}
	return err
}

// log implements raftlog.Log on top of raft-boltdb. It checksums entries and values, writes a vote's term and candidate
// atomically, and skips writes of unchanged values.
type log struct {
	provider *Provider
	path     string
	group    uint32
	// newest caches the last stored entry, or is nil. A leader reads that entry for every AppendEntries, even when idle.
	newest atomic.Pointer[raft.Log]

	// fileMu is held for reading during each call to store, and for writing to close or replace it.
	fileMu sync.RWMutex
	store  *raftboltdb.BoltStore
	closed bool

	mu             sync.Mutex // serializes stable store writes and guards the fields below
	stagedVoteTerm uint64     // set by SetUint64, and written together with the candidate by Set
	staged         bool       // stagedVoteTerm is valid
}

// lockTimeout is how long Open waits for another process to close the file.
const lockTimeout = 5 * time.Second

// keyVote is the key under which a vote is stored as one value: the term (8 bytes, big-endian), then the candidate.
const keyVote = "Vote"

// fileName is the format string for the name of a group's file.
const fileName = "group-%d.db"

// Open implements raftlog.Provider.
func (p *Provider) Open(group uint32) (raftlog.Log, error) {
	l, _, err := p.openFile(group, filepath.Join(p.opts.Dir, fmt.Sprintf(fileName, group)))
	if err != nil {
		return nil, err
	}

	// A crash during a purge leaves a copy of the file behind.
	if !p.opts.ReadOnly {
		if err := os.RemoveAll(l.path + copySuffix); err != nil {
			return nil, errors.Join(fmt.Errorf("open Raft log of group %d: %w", group, err), l.Close())
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.open[l] = struct{}{}
	return l, nil
}

// openFile validates and opens a log file. It also returns the indexes of all entries.
func (p *Provider) openFile(group uint32, path string) (_ *log, entries []uint64, err error) {
	l := &log{provider: p, path: path, group: group}
	err = l.recoverCorruption(func() (err error) {
		if entries, err = l.checkFile(); err != nil {
			return err
		}

		if err := l.openStore(); err != nil {
			return err
		}

		return l.verifyEntries(entries)
	})
	if err == nil {
		err = durable.SyncDir(os.Open, filepath.Dir(path))
	}

	if err != nil {
		err = fmt.Errorf("open Raft log of group %d: %w", group, err)
		if l.store != nil {
			err = errors.Join(err, l.store.Close())
		}
		return nil, nil, err
	}
	return l, entries, nil
}

// openStore opens the file and sets l.store. After an error, l.store is unchanged.
func (l *log) openStore() error {
	store, err := raftboltdb.New(raftboltdb.Options{
		Path: l.path, BoltOptions: boltOptions(l.provider.opts.ReadOnly), MsgpackUseNewTimeFormat: true,
	})
	if err != nil {
		return err
	}

	l.store = store
	return nil
}

func boltOptions(readOnly bool) *bbolt.Options {
	return &bbolt.Options{NoFreelistSync: true, FreelistType: bbolt.FreelistMapType, Timeout: lockTimeout, ReadOnly: readOnly}
}

// write runs a synced write to l.store.
func (l *log) write(f func() error) error {
	l.fileMu.RLock()
	defer l.fileMu.RUnlock()
	return l.provider.trackWrite(f)
}

// FirstIndex implements raft.LogStore.
func (l *log) FirstIndex() (uint64, error) {
	l.fileMu.RLock()
	defer l.fileMu.RUnlock()
	return l.store.FirstIndex()
}

// LastIndex implements raft.LogStore.
func (l *log) LastIndex() (uint64, error) {
	l.fileMu.RLock()
	defer l.fileMu.RUnlock()
	return l.store.LastIndex()
}

// StoreLog implements raft.LogStore.
func (l *log) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements raft.LogStore.
func (l *log) StoreLogs(entries []*raft.Log) error {
	stored := make([]raft.Log, len(entries))
	refs := make([]*raft.Log, len(entries))
	for i, e := range entries {
		encrypted, err := l.encrypt(*e)
		if err != nil {
			return err
		}
		stored[i] = l.addChecksum(&encrypted)
		refs[i] = &stored[i]
	}

	l.newest.Store(nil) // even a failed write may have overwritten the cached entry
	if err := l.write(func() error { return l.store.StoreLogs(refs) }); err != nil {
		return err
	}

	if len(entries) > 0 {
		newest := *entries[len(entries)-1]
		l.newest.Store(&newest)
	}
	return nil
}

// GetLog implements raft.LogStore.
func (l *log) GetLog(index uint64, out *raft.Log) error {
	if newest := l.newest.Load(); newest != nil && newest.Index == index {
		*out = *newest
		return nil
	}

	l.fileMu.RLock()
	defer l.fileMu.RUnlock()

	switch err := l.store.GetLog(index, out); {
	case err == nil:
		if err := l.stripChecksum(index, out); err != nil {
			return err
		}
		return l.decrypt(out)
	case errors.Is(err, raft.ErrLogNotFound), errors.Is(err, bolterrors.ErrDatabaseNotOpen), errors.Is(err, bolterrors.ErrInvalidMapping):
		return err
	default: // the library cannot decode the entry
		return l.corrupt("entry %d: %v", index, err)
	}
}

// DeleteRange implements raft.LogStore.
func (l *log) DeleteRange(lowest, highest uint64) error {
	if newest := l.newest.Load(); newest != nil && newest.Index <= highest {
		l.newest.Store(nil)
	}
	return l.write(func() error { return l.store.DeleteRange(lowest, highest) })
}

// IsMonotonic overrides raft-boltdb's method to return false. Otherwise Raft would delete the whole log after
// installing a snapshot, including the entries that follow the snapshot.
func (l *log) IsMonotonic() bool { return false }

// Get implements raft.StableStore.
func (l *log) Get(key []byte) ([]byte, error) {
	if string(key) != raftlog.KeyVoteCandidate {
		return l.get(key)
	}

	vote, err := l.get([]byte(keyVote))
	if err != nil {
		return nil, err
	}
	if len(vote) < 8 {
		return nil, l.corrupt("vote")
	}
	return vote[8:], nil
}

func (l *log) get(key []byte) ([]byte, error) {
	l.fileMu.RLock()
	defer l.fileMu.RUnlock()

	value, err := l.store.Get(key)
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return nil, raftlog.ErrKeyNotFound
	}
	if err != nil {
		return nil, err
	}
	return l.stripValueChecksum(key, value)
}

// Set implements raft.StableStore. Setting a vote's candidate also writes the staged vote term, in the same value.
func (l *log) Set(key, value []byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if string(key) != raftlog.KeyVoteCandidate {
		return l.set(key, value)
	}

	// If no term is staged, the stored one is kept.
	term := l.stagedVoteTerm
	if !l.staged {
		var err error
		if term, err = l.voteTerm(); err != nil {
			return err
		}
	}

	vote := append(binary.BigEndian.AppendUint64(nil, term), value...)
	if err := l.set([]byte(keyVote), vote); err != nil {
		return err
	}

	l.staged = false
	return nil
}

// set writes a value with its checksum, unless the same value is already stored.
func (l *log) set(key, value []byte) error {
	old, err := l.get(key)
	if err == nil && string(old) == string(value) {
		return nil
	}
	if err != nil && !errors.Is(err, raftlog.ErrKeyNotFound) {
		return err
	}
	return l.write(func() error { return l.store.Set(key, l.addValueChecksum(key, value)) })
}

// SetUint64 implements raft.StableStore. A vote's term is only staged in memory. Raft sets the candidate next, and Set
// then writes both atomically.
func (l *log) SetUint64(key []byte, v uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if string(key) == raftlog.KeyVoteTerm {
		l.stagedVoteTerm = v
		l.staged = true
		return nil
	}
	return l.set(key, binary.BigEndian.AppendUint64(nil, v))
}

// GetUint64 implements raft.StableStore. It returns 0 for a missing key.
func (l *log) GetUint64(key []byte) (uint64, error) {
	if string(key) == raftlog.KeyVoteTerm {
		return l.voteTerm()
	}

	value, err := l.get(key)
	if errors.Is(err, raftlog.ErrKeyNotFound) {
		return 0, nil
	}
	if err == nil && len(value) != 8 {
		err = l.corrupt("%q", key)
	}
	if err != nil {
		return 0, err
	}

	return binary.BigEndian.Uint64(value), nil
}

// voteTerm returns the term of the stored vote, or 0 if there is none.
func (l *log) voteTerm() (uint64, error) {
	vote, err := l.get([]byte(keyVote))
	if errors.Is(err, raftlog.ErrKeyNotFound) {
		return 0, nil
	}
	if err == nil && len(vote) < 8 {
		err = l.corrupt("vote")
	}
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(vote), nil
}

// DeferSyncs implements raftlog.Log. It returns nil because every write is synced before it returns.
func (l *log) DeferSyncs() raftlog.Durability { return nil }

// Close implements raftlog.Log.
func (l *log) Close() error {
	l.fileMu.Lock()
	defer l.fileMu.Unlock()

	l.provider.mu.Lock()
	delete(l.provider.open, l)
	l.provider.mu.Unlock()

	l.closed = true
	return l.store.Close()
}

// Destroy implements raftlog.Log.
func (l *log) Destroy() error {
	if err := l.Close(); err != nil {
		return fmt.Errorf("close %s: %w", l.path, err)
	}
	if err := os.Remove(l.path); err != nil {
		return fmt.Errorf("remove the log: %w", err)
	}

	// Otherwise a power cut could bring the log back after the replica's state is gone.
	if err := durable.SyncDir(os.Open, filepath.Dir(l.path)); err != nil {
		return fmt.Errorf("sync the removal of the log: %w", err)
	}
	return nil
}

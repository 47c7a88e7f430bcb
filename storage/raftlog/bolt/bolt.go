// Package bolt stores the Raft log of each group in its own BoltDB file, with hashicorp/raft-boltdb. The catalog uses it,
// so that its small log does not depend on the logs of the shards. Shards use it if the operator chooses
// --raft-log=boltdb.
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

// Options says where and how the logs are stored.
type Options struct {
	Dir string
	// Keys encrypts the data of entries; nil means no encryption.
	Keys *crypt.Keys
	// ReadOnly opens the logs without changing anything on disk, to inspect the data of a stopped node.
	ReadOnly bool
	// OnSync is called after each synced write with the time that it took.
	OnSync func(time.Duration)
	// OnFatal is called when a write has failed, because it is then unknown what is on disk. If it is nil, only the
	// writer gets the error.
	OnFatal func(error)
}

// Provider opens the files of groups. Its methods are safe for concurrent use.
type Provider struct {
	opts Options

	mu      sync.Mutex
	pending map[uint64]time.Time
	next    uint64
}

// Open creates the directory if it does not exist.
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
	return &Provider{opts: opts, pending: make(map[uint64]time.Time)}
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

// timed runs a synced write, measures it and reports its failure.
func (p *Provider) timed(write func() error) error {
	start := time.Now()
	p.mu.Lock()
	id := p.next
	p.next++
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

// log extends raft-boltdb: entries and values have checksums, the halves of a vote are written together, and writing an
// unchanged value costs nothing.
type log struct {
	*raftboltdb.BoltStore
	p     *Provider
	path  string
	group uint32
	// newest is the entry that was stored last, or nil. A leader reads it for every append, even in an idle group.
	newest atomic.Pointer[raft.Log]

	mu        sync.Mutex
	votedTerm uint64 // of a vote that will be written with its candidate
	staged    bool
}

// lockTimeout is how long Open waits for another process to close the file.
const lockTimeout = 5 * time.Second

// keyVote is the key of a whole vote: the term, eight bytes big-endian, and the candidate.
const keyVote = "Vote"

// fileName is the format of the name of a group's file.
const fileName = "group-%d.db"

// Open implements raftlog.Provider.
func (p *Provider) Open(group uint32) (raftlog.Log, error) {
	l, _, err := p.openFile(group, filepath.Join(p.opts.Dir, fmt.Sprintf(fileName, group)))
	if err != nil {
		return nil, err
	}
	return l, nil
}

// openFile opens a log and returns the indexes of its entries.
func (p *Provider) openFile(group uint32, path string) (_ *log, entries []uint64, err error) {
	l := &log{p: p, path: path, group: group}
	err = l.caught(func() (err error) {
		if entries, err = l.check(); err != nil {
			return err
		}

		l.BoltStore, err = raftboltdb.New(raftboltdb.Options{
			Path: path,
			BoltOptions: &bbolt.Options{
				NoFreelistSync: true, FreelistType: bbolt.FreelistMapType, Timeout: lockTimeout, ReadOnly: p.opts.ReadOnly,
			},
			MsgpackUseNewTimeFormat: true,
		})
		if err != nil {
			return err
		}

		return l.verify(entries)
	})
	if err == nil {
		err = durable.SyncDir(os.Open, filepath.Dir(path))
	}

	if err != nil {
		err = fmt.Errorf("open Raft log of group %d: %w", group, err)
		if l.BoltStore != nil {
			err = errors.Join(err, l.BoltStore.Close())
		}
		return nil, nil, err
	}
	return l, entries, nil
}

// StoreLog implements raft.LogStore.
func (l *log) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements raft.LogStore.
func (l *log) StoreLogs(entries []*raft.Log) error {
	sealed := make([]raft.Log, len(entries))
	refs := make([]*raft.Log, len(entries))
	for i, e := range entries {
		encrypted, err := l.encrypt(*e)
		if err != nil {
			return err
		}
		sealed[i], refs[i] = l.seal(&encrypted), &sealed[i]
	}

	l.newest.Store(nil) // the write may replace it, even if it fails
	if err := l.p.timed(func() error { return l.BoltStore.StoreLogs(refs) }); err != nil {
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

	switch err := l.BoltStore.GetLog(index, out); {
	case err == nil:
		if err := l.open(index, out); err != nil {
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
	return l.p.timed(func() error { return l.BoltStore.DeleteRange(lowest, highest) })
}

// IsMonotonic returns false, unlike raft-boltdb's method. With true, Raft would delete the whole log after it received
// a snapshot, including entries after the snapshot.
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
	value, err := l.BoltStore.Get(key)
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return nil, raftlog.ErrKeyNotFound
	}
	if err != nil {
		return nil, err
	}
	return l.openValue(key, value)
}

// Set implements raft.StableStore.
func (l *log) Set(key, value []byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if string(key) == raftlog.KeyVoteCandidate {
		term := l.votedTerm
		if !l.staged {
			var err error
			if term, err = l.voteTerm(); err != nil {
				return err
			}
		}

		value = append(binary.BigEndian.AppendUint64(nil, term), value...)
		if err := l.set([]byte(keyVote), value); err != nil {
			return err
		}

		l.staged = false
		return nil
	}

	return l.set(key, value)
}

func (l *log) set(key, value []byte) error {
	old, err := l.get(key)
	if err == nil && string(old) == string(value) {
		return nil
	}
	if err != nil && !errors.Is(err, raftlog.ErrKeyNotFound) {
		return err
	}
	return l.p.timed(func() error { return l.BoltStore.Set(key, l.sealValue(key, value)) })
}

// SetUint64 implements raft.StableStore. The term of a vote is written later with its candidate, which Raft sets next.
func (l *log) SetUint64(key []byte, v uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if string(key) == raftlog.KeyVoteTerm {
		l.votedTerm = v
		l.staged = true
		return nil
	}
	return l.set(key, binary.BigEndian.AppendUint64(nil, v))
}

// GetUint64 implements raft.StableStore. It returns 0 for a key without a value.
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

// Defer implements raftlog.Log. It returns nil because every write is synced before it returns.
func (l *log) Defer() raftlog.Durability { return nil }

// Destroy implements raftlog.Log.
func (l *log) Destroy() error {
	if err := l.BoltStore.Close(); err != nil {
		return fmt.Errorf("close %s: %w", l.path, err)
	}
	if err := os.Remove(l.path); err != nil {
		return fmt.Errorf("remove the log: %w", err)
	}
	return nil
}

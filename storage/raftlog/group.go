package raftlog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// A key is the group's number (4 bytes, big-endian), a kind, and the name of a value or the index of an entry (8 bytes,
// big-endian).
const (
	kindStable = 0
	kindEntry  = 1
	groupBytes = 4
)

// group is the Log of one group.
type group struct {
	s      *Store
	number uint32

	value []byte // scratch space of StoreLogs, which Raft calls from one goroutine

	mu          sync.RWMutex
	first, last uint64 // 0 when empty
	cache       cache
	left        sync.Once

	// stable is held while a value is written, which can take long on a slow disk. Reading entries does not need it.
	stable    sync.Mutex
	votedTerm []byte // set by SetUint64, written with the candidate

	deferred deferred
}

// Open implements Provider.
func (s *Store) Open(number uint32) (Log, error) {
	g := &group{s: s, number: number, deferred: deferred{sync: s.sync}}
	if err := g.readBounds(); err != nil {
		return nil, fmt.Errorf("open log of group %d: %w", number, err)
	}
	s.groups.Add(1)
	return g, nil
}

func (g *group) prefix(kind byte) []byte {
	return append(binary.BigEndian.AppendUint32(make([]byte, 0, groupBytes+9), g.number), kind)
}

func (g *group) entryKey(index uint64) []byte {
	return binary.BigEndian.AppendUint64(g.prefix(kindEntry), index)
}

func (g *group) stableKey(name []byte) []byte { return append(g.prefix(kindStable), name...) }

// readBounds finds the first and the last entry on disk.
func (g *group) readBounds() error {
	it, err := g.s.db.NewIter(&pebble.IterOptions{LowerBound: g.entryKey(0), UpperBound: g.prefix(kindEntry + 1)})
	if err != nil {
		return err
	}

	var first, last uint64
	if it.First() {
		first = binary.BigEndian.Uint64(it.Key()[groupBytes+1:])
	}

	err = it.Error() // the next call resets it
	if err == nil && it.Last() {
		last = binary.BigEndian.Uint64(it.Key()[groupBytes+1:])
	}

	if err := errors.Join(err, it.Close()); err != nil {
		return err
	}

	g.first = first
	g.last = last
	return nil
}

// FirstIndex implements raft.LogStore.
func (g *group) FirstIndex() (uint64, error) {
	g.mu.RLock()
	defer g.mu.RUnlock()
	return g.first, nil
}

// LastIndex implements raft.LogStore.
func (g *group) LastIndex() (uint64, error) {
	g.mu.RLock()
	defer g.mu.RUnlock()
	return g.last, nil
}

// GetLog implements raft.LogStore. For a missing entry it returns raft.ErrLogNotFound itself, because Raft does not
// unwrap it.
func (g *group) GetLog(index uint64, out *raft.Log) error {
	g.mu.RLock()
	inside := index >= g.first && index <= g.last && index > 0
	cached := g.cache.get(index)
	g.mu.RUnlock()

	if !inside { // the cache may still have compacted entries
		return raft.ErrLogNotFound
	}

	if cached != nil {
		*out = *cached
		return nil
	}

	value, closer, err := g.s.db.Get(g.entryKey(index))
	if errors.Is(err, pebble.ErrNotFound) {
		return raft.ErrLogNotFound
	}
	if err != nil {
		return fmt.Errorf("read entry %d of group %d: %w", index, g.number, err)
	}

	defer closer.Close()
	if err := decodeEntry(bytes.Clone(value), g.number, index, out); err != nil {
		return fmt.Errorf("read entry %d of group %d: %w", index, g.number, err)
	}
	return nil
}

// StoreLog implements raft.LogStore.
func (g *group) StoreLog(l *raft.Log) error { return g.StoreLogs([]*raft.Log{l}) }

// Defer implements Log.
func (g *group) Defer() Durability {
	g.deferred.on.Store(true)
	return &g.deferred
}

// StoreLogs implements raft.LogStore. The entries are durable when it returns or, if the log is deferred, when
// Durability reports it.
func (g *group) StoreLogs(logs []*raft.Log) error {
	if len(logs) == 0 {
		return nil
	}

	b := g.s.db.NewBatch()
	for _, l := range logs {
		g.value = appendEntry(g.value[:0], g.number, l)
		if err := b.Set(g.entryKey(l.Index), g.value, nil); err != nil {
			return errors.Join(fmt.Errorf("store entries of group %d: %w", g.number, err), b.Close())
		}
	}

	writes, err := g.s.write(b)
	if err == nil {
		if g.deferred.mayDefer(logs) {
			g.deferred.add(written{logs[0].Index, writes})
		} else {
			err = g.s.sync.wait(writes)
		}
	}

	if err != nil {
		return fmt.Errorf("store entries of group %d: %w", g.number, err)
	}

	g.mu.Lock()
	g.cache.limit = g.s.cacheShare()

	for _, l := range logs {
		if g.first == 0 || l.Index < g.first {
			g.first = l.Index
		}
		g.last = max(g.last, l.Index)
		g.cache.add(l)
	}

	g.mu.Unlock()
	return b.Close()
}

// DeleteRange implements raft.LogStore. It deletes entries at either end of the log. It does not sync: any later
// StoreLogs comes after it in the write-ahead log, and if a crash restores the deleted entries before that, they do no
// harm.
func (g *group) DeleteRange(lowest, highest uint64) error {
	b := g.s.db.NewBatch()
	defer b.Close()

	if err := b.DeleteRange(g.entryKey(lowest), g.entryKey(highest+1), nil); err != nil {
		return fmt.Errorf("delete entries of group %d: %w", g.number, err)
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	if err := b.Commit(pebble.NoSync); err != nil {
		return fmt.Errorf("delete entries of group %d: %w", g.number, err)
	}
	if highest >= g.last {
		g.cache.cut(lowest)
	}

	if lowest <= g.first && highest < g.last {
		// Usually the log has no gap here, and no search is needed.
		if _, closer, err := g.s.db.Get(g.entryKey(highest + 1)); err == nil {
			g.first = highest + 1
			return closer.Close()
		}
	}

	if err := g.readBounds(); err != nil {
		return fmt.Errorf("delete entries of group %d: %w", g.number, err)
	}
	return nil
}

// Set implements raft.StableStore.
func (g *group) Set(key, value []byte) error {
	g.stable.Lock()
	defer g.stable.Unlock()

	same, err := g.same(key, value)
	if err != nil {
		return err
	}

	vote := string(key) == KeyVoteCandidate && g.votedTerm != nil
	if same && !vote {
		return nil
	}

	b := g.s.db.NewBatch()
	defer b.Close()

	err = b.Set(g.stableKey(key), value, nil)
	if err == nil && vote {
		err = b.Set(g.stableKey([]byte(KeyVoteTerm)), g.votedTerm, nil)
	}

	switch {
	case err != nil:
	case vote && inject.On(inject.VoteUnsynced):
		err = b.Commit(pebble.NoSync)
	default:
		err = g.s.commit(b)
	}

	if err != nil {
		return fmt.Errorf("store %s of group %d: %w", key, g.number, err)
	}
	if vote {
		g.votedTerm = nil
	}
	return nil
}

func (g *group) same(key, value []byte) (bool, error) {
	old, err := g.read(key)
	if errors.Is(err, ErrKeyNotFound) {
		return false, nil
	}
	return err == nil && bytes.Equal(old, value), err
}

// Get implements raft.StableStore.
func (g *group) Get(key []byte) ([]byte, error) { return g.read(key) }

func (g *group) read(key []byte) ([]byte, error) {
	value, closer, err := g.s.db.Get(g.stableKey(key))
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, ErrKeyNotFound
	}
	if err != nil {
		return nil, fmt.Errorf("read %s of group %d: %w", key, g.number, err)
	}
	return bytes.Clone(value), closer.Close()
}

// SetUint64 implements raft.StableStore. The term of a vote is written later with its candidate, which Raft sets next.
func (g *group) SetUint64(key []byte, v uint64) error {
	value := binary.BigEndian.AppendUint64(nil, v)
	if string(key) == KeyVoteTerm && !inject.On(inject.VoteApart) {
		g.stable.Lock()
		g.votedTerm = value
		g.stable.Unlock()
		return nil
	}
	return g.Set(key, value)
}

// GetUint64 implements raft.StableStore. It returns 0 for a key without a value.
func (g *group) GetUint64(key []byte) (uint64, error) {
	value, err := g.read(key)
	if errors.Is(err, ErrKeyNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	if len(value) != 8 {
		return 0, fmt.Errorf("%w: %s of group %d", ErrCorrupt, key, g.number)
	}
	return binary.BigEndian.Uint64(value), nil
}

// Destroy implements Log.
func (g *group) Destroy() error {
	b := g.s.db.NewBatch()
	defer b.Close()

	g.stable.Lock()
	defer g.stable.Unlock()

	g.mu.Lock()
	defer g.mu.Unlock()

	err := b.DeleteRange(g.prefix(kindStable), g.prefix(kindEntry+1), nil)
	if err == nil {
		err = g.s.commit(b)
	}
	if err != nil {
		return fmt.Errorf("remove log of group %d: %w", g.number, err)
	}

	g.releaseCache()
	g.first = 0
	g.last = 0
	g.votedTerm = nil
	g.cache = cache{}
	return nil
}

// Close implements Log. It does not close the database, which belongs to the Store.
func (g *group) Close() error {
	g.releaseCache()
	return nil
}

// releaseCache gives the group's share of the cache to the other groups.
func (g *group) releaseCache() {
	g.left.Do(func() { g.s.groups.Add(-1) })
}

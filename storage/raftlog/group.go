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

// Every key starts with the group ID (4 bytes, big-endian) and a kind byte.
const (
	// kindStable is followed by the name of a stable store value.
	kindStable = 0

	// kindEntry is followed by the index of an entry (8 bytes, big-endian).
	kindEntry  = 1
	groupBytes = 4
)

// group implements Log for one Raft group of a Store.
type group struct {
	store *Store
	id    uint32

	entryBuf []byte // scratch buffer of StoreLogs, which Raft calls from a single goroutine

	mu          sync.RWMutex // guards first, last and cache
	first, last uint64       // indexes of the first and last entry; 0 if the log is empty
	cache       cache

	// stableMu serializes writes to the stable store and guards stagedVoteTerm. It is held across a sync, and is separate
	// from mu so that a slow disk does not block reads of entries. It is acquired before mu.
	stableMu       sync.Mutex
	stagedVoteTerm []byte // set by SetUint64, and written together with the candidate by Set

	releaseOnce sync.Once // see releaseCache
	deferred    deferred
}

// Open implements Provider.
func (s *Store) Open(number uint32) (Log, error) {
	g := &group{store: s, id: number, deferred: deferred{syncer: s.syncer}}
	if err := g.readBounds(); err != nil {
		return nil, fmt.Errorf("open log of group %d: %w", number, err)
	}
	s.openGroups.Add(1)
	return g, nil
}

func (g *group) prefix(kind byte) []byte {
	return append(binary.BigEndian.AppendUint32(make([]byte, 0, groupBytes+9), g.id), kind)
}

func (g *group) entryKey(index uint64) []byte {
	return binary.BigEndian.AppendUint64(g.prefix(kindEntry), index)
}

func (g *group) stableKey(name []byte) []byte { return append(g.prefix(kindStable), name...) }

// readBounds sets first and last from the database. The caller must hold mu, unless the group is still being opened.
func (g *group) readBounds() error {
	it, err := g.store.db.NewIter(&pebble.IterOptions{LowerBound: g.entryKey(0), UpperBound: g.prefix(kindEntry + 1)})
	if err != nil {
		return err
	}

	var first, last uint64
	if it.First() {
		first = binary.BigEndian.Uint64(it.Key()[groupBytes+1:])
	}

	err = it.Error() // Last would reset the error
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

// GetLog implements raft.LogStore. For a missing entry it returns raft.ErrLogNotFound unwrapped, because Raft compares
// the error with ==.
func (g *group) GetLog(index uint64, out *raft.Log) error {
	g.mu.RLock()
	inRange := index >= g.first && index <= g.last && index > 0
	cached := g.cache.get(index)
	g.mu.RUnlock()

	if !inRange { // the cache may still have compacted entries
		return raft.ErrLogNotFound
	}

	if cached != nil {
		*out = *cached
		return nil
	}

	value, closer, err := g.store.db.Get(g.entryKey(index))
	if errors.Is(err, pebble.ErrNotFound) {
		return raft.ErrLogNotFound
	}
	if err != nil {
		return fmt.Errorf("read entry %d of group %d: %w", index, g.id, err)
	}
	defer closer.Close()

	if err := decodeEntry(bytes.Clone(value), g.id, index, out); err != nil {
		return fmt.Errorf("read entry %d of group %d: %w", index, g.id, err)
	}
	return nil
}

// StoreLog implements raft.LogStore.
func (g *group) StoreLog(l *raft.Log) error { return g.StoreLogs([]*raft.Log{l}) }

// DeferSyncs implements Log.
func (g *group) DeferSyncs() Durability {
	g.deferred.enabled.Store(true)
	return &g.deferred
}

// StoreLogs implements raft.LogStore. The entries are durable when it returns or, after DeferSyncs, when Durability reports
// them as durable.
func (g *group) StoreLogs(logs []*raft.Log) error {
	if len(logs) == 0 {
		return nil
	}

	b := g.store.db.NewBatch()
	for _, l := range logs {
		g.entryBuf = appendEntry(g.entryBuf[:0], g.id, l)
		if err := b.Set(g.entryKey(l.Index), g.entryBuf, nil); err != nil {
			return errors.Join(fmt.Errorf("store entries of group %d: %w", g.id, err), b.Close())
		}
	}

	seq, err := g.store.write(b)
	if err != nil {
		return fmt.Errorf("store entries of group %d: %w", g.id, err)
	}

	// A deferred write is recorded before its entries become readable, so that Durability never reports them as durable too early.
	if g.deferred.mayDefer(logs) {
		g.deferred.add(pendingWrite{logs[0].Index, seq})
	} else if err := g.store.syncer.wait(seq); err != nil {
		return fmt.Errorf("store entries of group %d: %w", g.id, err)
	}

	g.mu.Lock()
	g.cache.limit = g.store.cacheShare()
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

// DeleteRange implements raft.LogStore. It deletes a prefix or a suffix of the log, and does not sync. The deletion
// precedes any later append in the write-ahead log, so it is durable by the time that append is. If a crash brings the
// deleted entries back before then, they are harmless.
func (g *group) DeleteRange(lowest, highest uint64) error {
	b := g.store.db.NewBatch()
	defer b.Close()

	if err := b.DeleteRange(g.entryKey(lowest), g.entryKey(highest+1), nil); err != nil {
		return fmt.Errorf("delete entries of group %d: %w", g.id, err)
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	if err := b.Commit(pebble.NoSync); err != nil {
		return fmt.Errorf("delete entries of group %d: %w", g.id, err)
	}
	if highest >= g.last {
		g.cache.truncateFrom(lowest)
	}

	if lowest <= g.first && highest < g.last {
		// Fast path for log compaction: unless the log has a gap here, the next entry is the new first one.
		if _, closer, err := g.store.db.Get(g.entryKey(highest + 1)); err == nil {
			g.first = highest + 1
			return closer.Close()
		}
	}

	if err := g.readBounds(); err != nil {
		return fmt.Errorf("delete entries of group %d: %w", g.id, err)
	}
	return nil
}

// Set implements raft.StableStore. It syncs the value before it returns, and skips the write if nothing would change.
// Setting a vote's candidate also writes the staged vote term, in the same batch.
func (g *group) Set(key, value []byte) error {
	g.stableMu.Lock()
	defer g.stableMu.Unlock()

	unchanged, err := g.hasValue(key, value)
	if err != nil {
		return err
	}

	completesVote := string(key) == KeyVoteCandidate && g.stagedVoteTerm != nil
	if unchanged && !completesVote {
		return nil
	}

	b := g.store.db.NewBatch()
	defer b.Close()

	err = b.Set(g.stableKey(key), value, nil)
	if err == nil && completesVote {
		err = b.Set(g.stableKey([]byte(KeyVoteTerm)), g.stagedVoteTerm, nil)
	}

	switch {
	case err != nil:
	case completesVote && inject.On(inject.VoteUnsynced):
		err = b.Commit(pebble.NoSync)
	default:
		err = g.store.commit(b)
	}
	if err != nil {
		return fmt.Errorf("store %s of group %d: %w", key, g.id, err)
	}

	if completesVote {
		g.stagedVoteTerm = nil
	}
	return nil
}

// hasValue reports whether the stable store already holds value under key.
func (g *group) hasValue(key, value []byte) (bool, error) {
	old, err := g.read(key)
	if errors.Is(err, ErrKeyNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return bytes.Equal(old, value), nil
}

// Get implements raft.StableStore.
func (g *group) Get(key []byte) ([]byte, error) { return g.read(key) }

func (g *group) read(key []byte) ([]byte, error) {
	value, closer, err := g.store.db.Get(g.stableKey(key))
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, ErrKeyNotFound
	}
	if err != nil {
		return nil, fmt.Errorf("read %s of group %d: %w", key, g.id, err)
	}
	return bytes.Clone(value), closer.Close()
}

// SetUint64 implements raft.StableStore. A vote's term is only staged in memory. Raft sets the candidate next, and Set
// then writes both atomically.
func (g *group) SetUint64(key []byte, v uint64) error {
	value := binary.BigEndian.AppendUint64(nil, v)
	if string(key) == KeyVoteTerm && !inject.On(inject.NonAtomicVote) {
		g.stableMu.Lock()
		g.stagedVoteTerm = value
		g.stableMu.Unlock()
		return nil
	}
	return g.Set(key, value)
}

// GetUint64 implements raft.StableStore. It returns 0 for a missing key.
func (g *group) GetUint64(key []byte) (uint64, error) {
	value, err := g.read(key)
	if errors.Is(err, ErrKeyNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	if len(value) != 8 {
		return 0, fmt.Errorf("%w: %s of group %d", ErrCorrupt, key, g.id)
	}
	return binary.BigEndian.Uint64(value), nil
}

// Destroy implements Log.
func (g *group) Destroy() error {
	b := g.store.db.NewBatch()
	defer b.Close()

	g.stableMu.Lock()
	defer g.stableMu.Unlock()

	g.mu.Lock()
	defer g.mu.Unlock()

	err := b.DeleteRange(g.prefix(kindStable), g.prefix(kindEntry+1), nil)
	if err == nil {
		err = g.store.commit(b)
	}
	if err != nil {
		return fmt.Errorf("remove log of group %d: %w", g.id, err)
	}

	g.releaseCache()
	g.first = 0
	g.last = 0
	g.stagedVoteTerm = nil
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
	g.releaseOnce.Do(func() { g.store.openGroups.Add(-1) })
}

package fsm

import (
	"errors"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// rowOverhead is the approximate memory that a cached row uses in addition to the size of its encoding, in bytes.
// It allows for a key of up to shortKeyBytes.
const rowOverhead, shortKeyBytes = 256, 128

// rowCache is a write-back cache of decoded rows. It belongs to a Machine and is not safe for concurrent use. Which rows
// are cached does not affect any outcome (invariant I1 in doc.go).
//
// Eviction approximates LRU with two generations for each data type. A row in the old generation is promoted to the young
// one when it is used. When the cache is full, each type that exceeds its guaranteed share of the memory starts a new
// generation, which evicts the rows that went unused for a whole generation. A type can borrow memory that other types do not
// use, but cannot evict the rows of a type that is within its own share.
//
// Dirty rows are encoded into a batch either all at once, by flush, or incrementally: freeze assigns them to a batch, and
// encodeSome then encodes a few at a time. If a frozen row is about to change, lookupForWrite encodes it first.
type rowCache struct {
	types       []typeRows
	byID        [256]*typeRows
	capacity    int       // maximum size of one generation of all types, in bytes
	dirty       int       // number of dirty rows of all types
	frozenBatch kv.Writer // receives the frozen rows; nil when no flush is in progress
	buf         []byte
}

type cachedRow struct {
	key        string
	row        Row // nil: the key is known to have no row
	size       int // size of the encoding when the row was created, or last read or written
	generation uint64
	dirty      bool // changed since it was last written or frozen
	frozen     bool // waiting to be encoded into frozenBatch
	unstored   bool // neither the store nor a batch has the key, so a deletion need not be written
}

// memory returns the approximate number of bytes that the row uses in the cache.
func (r *cachedRow) memory() int { return rowOverhead + max(len(r.key)-shortKeyBytes, 0) + r.size }

// typeRows is the part of the cache that belongs to one data type.
type typeRows struct {
	young, old  generation
	youngNumber uint64 // number of the young generation; its rows have the same cachedRow.generation
	share       int    // guaranteed size of one generation, in bytes
	dirty       []*cachedRow
	frozen      []*cachedRow // rows assigned to frozenBatch; those whose frozen flag is cleared are already encoded

	// allCached is true if the type had no rows when the cache was created and no row has been evicted since. A cache miss
	// then proves that the row does not exist, unless bypassed is set for the first byte of its key.
	allCached bool
	bypassed  [256]bool // indexed by a key's first byte: true if such a key was written without the cache
}

type generation struct {
	byKey map[string]*cachedRow
	order []*cachedRow // by first use
	bytes int
}

func newGeneration(rows int) generation { return generation{byKey: make(map[string]*cachedRow, rows)} }

func (g *generation) add(r *cachedRow) {
	g.byKey[r.key] = r
	g.order = append(g.order, r)
	g.bytes += r.memory()
}

// newest returns a generation with as many of the most recently added rows as fit into the given size.
func (g *generation) newest(bytes int) generation {
	kept := newGeneration(0)
	for _, r := range slices.Backward(g.order) {
		if kept.bytes+r.memory() > bytes {
			break
		}
		kept.add(r)
	}
	return kept
}

func newRowCache(shares []rowShare) *rowCache {
	c := &rowCache{types: make([]typeRows, len(shares))}
	for i, s := range shares {
		c.types[i] = typeRows{young: newGeneration(0), share: s.bytes / 2}
		c.byID[s.typeID] = &c.types[i]
		c.capacity += s.bytes / 2
	}
	return c
}

// lookup returns a row for reading and promotes it to the young generation. It returns nil on a cache miss.
func (c *rowCache) lookup(key []byte) *cachedRow {
	t := c.byID[key[0]]
	if r, ok := t.young.byKey[string(key)]; ok {
		return r
	}

	r, ok := t.old.byKey[string(key)]
	if ok {
		t.addToYoung(r)
	}
	return r
}

// absent reports whether a key that missed the cache is known to have no row, which saves a read from the store.
func (c *rowCache) absent(key []byte) bool {
	t := c.byID[key[0]]
	return t.allCached && len(key) > 1 && !t.bypassed[key[1]]
}

// bypass notes that a key is written without the cache.
func (c *rowCache) bypass(key []byte) {
	if t := c.byID[key[0]]; t != nil && len(key) > 1 {
		t.bypassed[key[1]] = true
	}
}

// markEmptyTypes marks the types that have no keys in the store as complete. The cache must be new.
func (c *rowCache) markEmptyTypes(store kv.Reader) error {
	for id, t := range c.byID {
		if t == nil {
			continue
		}

		it, err := typeIter(store, uint8(id), nil, nil)
		if err != nil {
			return err
		}

		t.allCached = !it.Next()
		if err := errors.Join(it.Err(), it.Close()); err != nil {
			return err
		}
	}

	return nil
}

func (t *typeRows) addToYoung(r *cachedRow) {
	r.generation = t.youngNumber
	t.young.add(r)
}

// lookupForWrite is like lookup, for a row that may be modified. It encodes a frozen row first, so that the frozen batch
// gets the row as it was when the flush began.
func (c *rowCache) lookupForWrite(key []byte) *cachedRow {
	r := c.lookup(key)
	if r != nil && r.frozen {
		c.write(r, c.frozenBatch)
	}
	return r
}

func (c *rowCache) add(key []byte, row Row, size int) *cachedRow {
	r := &cachedRow{key: string(key), row: row, size: size}
	c.byID[key[0]].addToYoung(r)
	return r
}

// addIfRoom caches a row that a query has read, unless the cache is full. It evicts rows only if none are dirty or
// frozen, because such rows must be written before they can be evicted.
func (c *rowCache) addIfRoom(key []byte, row Row, size int) {
	if c.dirty == 0 && c.frozenBatch == nil {
		c.evict()
	}
	if !c.full() {
		c.add(key, row, size)
	}
}

// put stores a row in the cache and marks it dirty. A nil row is a deletion.
func (c *rowCache) put(key []byte, row Row) {
	r := c.lookupForWrite(key)
	if r == nil {
		r = c.add(key, nil, 0)
		r.unstored = c.absent(key)
	}

	if r.row == nil {
		if sized, ok := row.(SizedRow); ok {
			c.resize(r, sized.Size())
		}
	}

	r.row = row
	if !r.dirty {
		r.dirty = true
		t := c.byID[key[0]]
		t.dirty = append(t.dirty, r)
		c.dirty++
	}
}

// full reports whether rows must be evicted. Dirty rows cannot be evicted, so a full cache also triggers a flush.
func (c *rowCache) full() bool {
	used := 0
	exceeded := false
	for i := range c.types {
		t := &c.types[i]
		used += max(t.young.bytes, min(t.old.bytes, t.share))
		exceeded = exceeded || t.young.bytes >= t.share
	}
	return exceeded && used >= c.capacity
}

// flush writes the dirty rows of a type to w, in the order of their first change, and returns their number. It first
// encodes the type's frozen rows.
func (c *rowCache) flush(t *typeRows, w kv.Writer) int {
	c.encodeFrozen(t, allRows)
	n := len(t.dirty)

	for _, r := range t.dirty {
		c.write(r, w)
	}

	clear(t.dirty)
	t.dirty = t.dirty[:0]
	c.dirty -= n
	return n
}

// freeze marks all dirty rows as frozen, to be encoded later into the given batch. The rows of the previous frozen batch must
// all have been encoded. The frozen rows stay cached until encodeSome has written them: they are in young generations, which
// survive the eviction here, and evict is not called again before then.
func (c *rowCache) freeze(batch kv.Writer) {
	for i := range c.types {
		t := &c.types[i]
		for _, r := range t.dirty {
			r.dirty = false
			r.frozen = true
		}
		t.frozen, t.dirty = t.dirty, t.frozen[:0]
	}

	c.dirty = 0
	c.frozenBatch = batch
	c.evict()
}

// encodeSome writes up to limit frozen rows, or all of them if limit is allRows, and reports whether none are left.
func (c *rowCache) encodeSome(limit int) bool {
	for i := range c.types {
		t := &c.types[i]
		limit = c.encodeFrozen(t, limit)
		if len(t.frozen) > 0 {
			return false
		}
	}

	c.frozenBatch = nil
	return true
}

// encodeFrozen is encodeSome for one data type. It returns the unused part of limit.
func (c *rowCache) encodeFrozen(t *typeRows, limit int) int {
	for len(t.frozen) > 0 && limit != 0 {
		last := len(t.frozen) - 1
		if r := t.frozen[last]; r.frozen {
			c.write(r, c.frozenBatch)
			limit--
		}
		t.frozen[last] = nil
		t.frozen = t.frozen[:last]
	}
	return limit
}

func (c *rowCache) write(r *cachedRow, w kv.Writer) {
	r.dirty = false
	r.frozen = false
	size := 0

	switch {
	case r.row == nil && r.unstored:
		// The row was never written, so it needs no tombstone.
	case r.row == nil:
		w.Delete([]byte(r.key))
	default:
		c.buf = r.row.Append(c.buf[:0])
		w.Set([]byte(r.key), c.buf)
		size = len(c.buf)
	}

	r.unstored = r.row == nil
	c.resize(r, size)
}

func (c *rowCache) resize(r *cachedRow, size int) {
	if t := c.byID[r.key[0]]; r.generation == t.youngNumber {
		t.young.bytes += size - r.size
	} else {
		t.old.bytes += size - r.size
	}
	r.size = size
}

// evict frees memory if the cache is full. No row may be dirty, and all frozen rows must be in young generations.
func (c *rowCache) evict() {
	if !c.full() {
		return
	}

	for i := range c.types {
		switch t := &c.types[i]; {
		case t.young.bytes >= t.share:
			t.allCached = t.allCached && len(t.old.order) == 0
			t.old = t.young
			t.young = newGeneration(len(t.old.order))
			t.youngNumber++
		case t.old.bytes > t.share: // give back borrowed memory
			t.allCached = false
			t.old = t.old.newest(t.share)
		}
	}
}

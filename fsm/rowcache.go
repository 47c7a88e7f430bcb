package fsm

import (
	"errors"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// rowOverhead is roughly the memory that a cached row uses on top of the size of its encoding.
const rowOverhead = 256

// rowCache keeps the decoded rows of each data type in two generations. A row of the old generation moves to the young
// one when it is used. When the cache is full, the types that exceed their share start a new generation, and so drop the
// rows that were not used for a whole generation. A type can borrow what others do not use, but cannot evict rows within
// their shares. Which rows are cached does not affect any outcome (I1).
//
// Changed rows are encoded into a batch either all at once, by flush, or in small steps: freeze assigns them to a
// batch, and encodeSome then encodes some at a time. If a frozen row is about to change, own encodes it first.
type rowCache struct {
	types []typeRows
	byID  [256]*typeRows
	most  int       // maximum size of one generation of all types
	dirty int       // number of changed rows of all types
	into  kv.Writer // batch for the frozen rows
	buf   []byte
}

type cachedRow struct {
	key        string
	row        Row // nil: the key is known to have no row
	size       int // size of the encoding when the row was created, or last read or written
	generation uint64
	dirty      bool
	frozen     bool
	unstored   bool // neither the store nor a batch has the key, so a deletion need not be written
}

// typeRows is the part of the cache that belongs to one data type.
type typeRows struct {
	young, old generation
	number     uint64 // of the young generation
	share      int    // guaranteed size of one generation
	dirty      []*cachedRow
	frozen     []*cachedRow // rows assigned to into; those whose frozen flag is cleared are already encoded
	// whole is true if the type had no rows when the cache was made, and none was dropped since. Then a key that is not
	// cached has no row, unless bypassed has its first byte.
	whole    bool
	bypassed [256]bool // keys that begin with these bytes were written without the cache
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
	g.bytes += rowOverhead + r.size
}

// newest returns the last rows that fit into the given size.
func (g *generation) newest(bytes int) generation {
	kept := newGeneration(0)
	for _, r := range slices.Backward(g.order) {
		if kept.bytes+rowOverhead+r.size > bytes {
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
		c.most += s.bytes / 2
	}
	return c
}

// lookup returns a row for reading, or nil.
func (c *rowCache) lookup(key []byte) *cachedRow {
	t := c.byID[key[0]]
	if r, ok := t.young.byKey[string(key)]; ok {
		return r
	}

	r, ok := t.old.byKey[string(key)]
	if ok {
		t.enter(r)
	}
	return r
}

// absent reports whether a key that lookup has not found is known to have no row.
func (c *rowCache) absent(key []byte) bool {
	t := c.byID[key[0]]
	return t.whole && len(key) > 1 && !t.bypassed[key[1]]
}

// bypass notes that a key is written without the cache.
func (c *rowCache) bypass(key []byte) {
	if t := c.byID[key[0]]; t != nil && len(key) > 1 {
		t.bypassed[key[1]] = true
	}
}

// findEmpty marks the types that have no keys in the store as whole. The cache must be new.
func (c *rowCache) findEmpty(store kv.Reader) error {
	for id, t := range c.byID {
		if t == nil {
			continue
		}

		it, err := typeIter(store, uint8(id), nil, nil)
		if err != nil {
			return err
		}

		t.whole = !it.Next()
		if err := errors.Join(it.Err(), it.Close()); err != nil {
			return err
		}
	}

	return nil
}

func (t *typeRows) enter(r *cachedRow) {
	r.generation = t.number
	t.young.add(r)
}

// own returns a row for writing, or nil.
func (c *rowCache) own(key []byte) *cachedRow {
	r := c.lookup(key)
	if r != nil && r.frozen {
		c.write(r, c.into)
	}
	return r
}

func (c *rowCache) add(key []byte, row Row, size int) *cachedRow {
	r := &cachedRow{key: string(key), row: row, size: size}
	c.byID[key[0]].enter(r)
	return r
}

// keep adds a row that a query has read. If the cache is full it does not, because changed rows cannot be dropped
// before they are written.
func (c *rowCache) keep(key []byte, row Row, size int) {
	if c.dirty == 0 && c.into == nil {
		c.age()
	}
	if !c.full() {
		c.add(key, row, size)
	}
}

func (c *rowCache) put(key []byte, row Row) {
	r := c.own(key)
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

// full reports whether the cache must be flushed. Changed rows cannot be dropped before they are written.
func (c *rowCache) full() bool {
	used := 0
	exceeded := false
	for i := range c.types {
		t := &c.types[i]
		used += max(t.young.bytes, min(t.old.bytes, t.share))
		exceeded = exceeded || t.young.bytes >= t.share
	}
	return exceeded && used >= c.most
}

// flush writes the changed rows of a type to w, in the order of their first change, and returns their number. It first
// encodes the type's frozen rows.
func (c *rowCache) flush(t *typeRows, w kv.Writer) int {
	c.encodeFrozen(t, -1)
	n := len(t.dirty)

	for _, r := range t.dirty {
		c.write(r, w)
	}

	clear(t.dirty)
	t.dirty = t.dirty[:0]
	c.dirty -= n
	return n
}

// freeze assigns all changed rows to the batch into. The previous batch must be fully written. The frozen rows stay
// cached until encodeSome has written them, because age is not called before.
func (c *rowCache) freeze(into kv.Writer) {
	for i := range c.types {
		t := &c.types[i]
		for _, r := range t.dirty {
			r.dirty = false
			r.frozen = true
		}
		t.frozen, t.dirty = t.dirty, t.frozen[:0]
	}

	c.dirty = 0
	c.into = into
	c.age()
}

// encodeSome writes up to most frozen rows, or all if most is negative, and reports whether none is left.
func (c *rowCache) encodeSome(most int) bool {
	for i := range c.types {
		t := &c.types[i]
		if most = c.encodeFrozen(t, most); len(t.frozen) > 0 {
			return false
		}
	}

	c.into = nil
	return true
}

// encodeFrozen is encodeSome for one type. It returns what is left of most.
func (c *rowCache) encodeFrozen(t *typeRows, most int) int {
	for len(t.frozen) > 0 && most != 0 {
		last := len(t.frozen) - 1
		if r := t.frozen[last]; r.frozen {
			c.write(r, c.into)
			most--
		}
		t.frozen[last] = nil
		t.frozen = t.frozen[:last]
	}
	return most
}

func (c *rowCache) write(r *cachedRow, w kv.Writer) {
	r.dirty = false
	r.frozen = false
	size := 0

	switch {
	case r.row == nil && r.unstored:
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
	if t := c.byID[r.key[0]]; r.generation == t.number {
		t.young.bytes += size - r.size
	} else {
		t.old.bytes += size - r.size
	}
	r.size = size
}

// age makes room if the cache is full. No row may be dirty, and all frozen rows must be in young generations.
func (c *rowCache) age() {
	if !c.full() {
		return
	}

	for i := range c.types {
		switch t := &c.types[i]; {
		case t.young.bytes >= t.share:
			t.whole = t.whole && len(t.old.order) == 0
			t.old, t.young = t.young, newGeneration(len(t.young.order))
			t.number++
		case t.old.bytes > t.share: // return what was borrowed
			t.whole = false
			t.old = t.old.newest(t.share)
		}
	}
}

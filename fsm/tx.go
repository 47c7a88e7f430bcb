package fsm

import (
	"encoding/binary"
	"errors"

	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/plant"
)

// Row is a decoded row that the machine keeps in memory between entries. A row that is used often is decoded once, and
// encoded once for each write to the store, no matter how many operations change it.
type Row interface {
	// Append appends the row's stored encoding.
	Append(dst []byte) []byte
}

// SizedRow is a Row that knows the size of its encoding. The cache counts it from the moment it is created. Other rows
// count as small until they are first written.
type SizedRow interface {
	Row
	Size() int
}

// Tx gives a command access to the state of its data type. Keys are relative to the type. For each key, use either Row,
// PutRow and DeleteRow, or Get, Set and Delete, but never both.
type Tx struct {
	m      *Machine
	typeID uint8
	index  uint64
	level  int
	op     int
	key    []byte // scratch
}

// Now returns the shard time of the entry being applied.
func (tx *Tx) Now() Time {
	if plant.On(plant.LocalClock) {
		return Time(plant.Now())
	}
	return tx.m.applied.Time
}

// Index returns the log index of the entry being applied, plus Restore.Base.
func (tx *Tx) Index() uint64 { return tx.m.restore.Base + tx.index }

// Level returns the feature level of the entry being applied. A command whose behavior has changed since then must
// behave as it did in that level; see Entry.Level.
func (tx *Tx) Level() int { return tx.level }

// Op returns the position of the operation in its entry, starting at 0. The pair of Index and Op is never repeated in a
// shard.
func (tx *Tx) Op() int { return tx.op }

func (tx *Tx) full(key []byte) []byte {
	tx.key = append(append(tx.key[:0], tx.typeID), key...)
	return tx.key
}

// Get returns the value of key, or kv.ErrNotFound; see kv.Reader.
func (tx *Tx) Get(key []byte) ([]byte, error) { return tx.m.batch.Get(tx.full(key)) }

// Set stores value under key.
func (tx *Tx) Set(key, value []byte) { tx.m.set(tx.full(key), value) }

// Delete removes key.
func (tx *Tx) Delete(key []byte) { tx.m.del(tx.full(key)) }

// Iter iterates over the type's keys in [lower, upper), including pending writes. A nil upper means no upper bound. The
// iterator's keys are relative to the type, like lower and upper.
func (tx *Tx) Iter(lower, upper []byte) (kv.Iterator, error) {
	tx.m.encodeSome(-1)
	tx.m.direct += tx.m.rows.flush(tx.m.batch)
	return typeIter(tx.m.batch, tx.typeID, lower, upper)
}

// Row returns the row stored under key, or nil if there is none. decode must copy what it keeps of its argument. A
// caller that changes the row must call PutRow in the same operation.
func (tx *Tx) Row(key []byte, decode func([]byte) (Row, error)) (Row, error) {
	full := tx.full(key)
	if c := tx.m.rows.own(full); c != nil {
		return c.row, nil
	}
	value, err := tx.m.batch.Get(full)
	if errors.Is(err, kv.ErrNotFound) {
		tx.m.rows.add(full, nil, 0)
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	row, err := decode(value)
	if err != nil {
		return nil, err
	}
	tx.m.rows.add(full, row, len(value))
	return row, nil
}

// PutRow stores row under key. The machine keeps row itself, not a copy.
func (tx *Tx) PutRow(key []byte, row Row) { tx.m.rows.put(tx.full(key), row) }

// DeleteRow removes the row under key.
func (tx *Tx) DeleteRow(key []byte) { tx.m.rows.put(tx.full(key), nil) }

// ExpireAt schedules a call of Type.Sweep for key, at or after shard time at. Call it once when the row is created, not
// at each change: if the row's expiry is later by then, Sweep calls ExpireAt again.
func (tx *Tx) ExpireAt(key []byte, at Time) { tx.m.expireAt(tx.typeID, key, at) }

// Emit sends an event to clients that watch the shard. Events are not part of the state.
func (tx *Tx) Emit(body []byte) {
	tx.m.events = append(tx.m.events, Event{Type: tx.typeID, Body: body})
}

// NewView returns a view of the rows of one data type in a shard's store, for reads outside of queries. Its time is 0, so
// it includes expired rows that were not swept yet.
func NewView(r kv.Reader, typeID uint8) *View { return &View{reader: r, typeID: typeID} }

// Get returns the value of key, or kv.ErrNotFound; see kv.Reader.
func (v *View) Get(key []byte) ([]byte, error) {
	v.key = append(append(v.key[:0], v.typeID), key...)
	return v.reader.Get(v.key)
}

// Row returns the row stored under key, or nil if there is none. decode must copy what it keeps of its argument. The
// caller must not change the row, because the machine may use it too.
func (v *View) Row(key []byte, decode func([]byte) (Row, error)) (Row, error) {
	v.key = append(append(v.key[:0], v.typeID), key...)
	if v.rows != nil {
		if c := v.rows.lookup(v.key); c != nil {
			return c.row, nil
		}
	}
	value, err := v.reader.Get(v.key)
	if errors.Is(err, kv.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	row, err := decode(value)
	if err != nil {
		return nil, err
	}
	if v.rows != nil {
		v.rows.keep(v.key, row, len(value))
	}
	return row, nil
}

// Iter iterates over the type's keys in [lower, upper); see Tx.Iter.
func (v *View) Iter(lower, upper []byte) (kv.Iterator, error) {
	return typeIter(v.reader, v.typeID, lower, upper)
}

func typeIter(r kv.Reader, typeID uint8, lower, upper []byte) (kv.Iterator, error) {
	from := append([]byte{typeID}, lower...)
	to := []byte{typeID + 1}
	if upper != nil {
		to = append([]byte{typeID}, upper...)
	} else if typeID == 255 {
		to = nil
	}
	it, err := r.Iter(from, to)
	if err != nil {
		return nil, err
	}
	return relativeIter{it}, nil
}

// relativeIter removes the type's number from the keys.
type relativeIter struct{ kv.Iterator }

func (it relativeIter) Key() []byte { return it.Iterator.Key()[1:] }

// rowOverhead is roughly the memory that a cached row uses on top of the size of its encoding.
const rowOverhead = 256

// rowCache keeps decoded rows in two generations. A row of the old generation moves to the young one when it is used.
// When the young generation is full, it replaces the old one, so rows that were not used for a whole generation are
// dropped. Which rows are cached does not affect any outcome (I1).
//
// Changed rows are encoded into a batch either all at once, by flush, or in small steps: freeze assigns them to a
// batch, and encodeSome then encodes some at a time. If a frozen row is about to change, own encodes it first.
type rowCache struct {
	young, old map[string]*cachedRow
	generation uint64 // of the rows in young
	bytes      int    // size of the rows in young
	most       int    // maximum size of the rows in young
	dirty      []*cachedRow
	frozen     []*cachedRow // rows assigned to into; those whose frozen flag is cleared are already encoded
	into       kv.Writer    // batch for the frozen rows
	buf        []byte
}

type cachedRow struct {
	key        string
	row        Row // nil: the key is known to have no row
	size       int // size of the encoding when the row was created, or last read or written
	generation uint64
	dirty      bool
	frozen     bool
}

func newRowCache(bytes int) *rowCache {
	return &rowCache{young: make(map[string]*cachedRow), old: make(map[string]*cachedRow), most: bytes / 2}
}

// lookup returns a row for reading, or nil.
func (c *rowCache) lookup(key []byte) *cachedRow {
	if r, ok := c.young[string(key)]; ok {
		return r
	}
	r, ok := c.old[string(key)]
	if ok {
		c.enter(r)
	}
	return r
}

func (c *rowCache) enter(r *cachedRow) {
	c.young[r.key] = r
	r.generation = c.generation
	c.bytes += rowOverhead + r.size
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
	c.enter(r)
	return r
}

// keep adds a row that a query has read. If the cache is full it does not, because changed rows cannot be dropped
// before they are written.
func (c *rowCache) keep(key []byte, row Row, size int) {
	if len(c.dirty)+len(c.frozen) == 0 {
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
	}
	if r.row == nil {
		if sized, ok := row.(SizedRow); ok {
			c.resize(r, sized.Size())
		}
	}
	r.row = row
	if !r.dirty {
		r.dirty = true
		c.dirty = append(c.dirty, r)
	}
}

// full reports whether the cache must be flushed. Changed rows cannot be dropped before they are written.
func (c *rowCache) full() bool { return c.bytes >= c.most }

// flush writes all changed rows to w, in the order of their first change, and returns their number.
func (c *rowCache) flush(w kv.Writer) int {
	n := len(c.dirty)
	for _, r := range c.dirty {
		c.write(r, w)
	}
	clear(c.dirty)
	c.dirty = c.dirty[:0]
	return n
}

// freeze assigns all changed rows to the batch into. The previous batch must be fully written. The frozen rows stay
// cached until encodeSome has written them, because age is not called before.
func (c *rowCache) freeze(into kv.Writer) {
	for _, r := range c.dirty {
		r.dirty, r.frozen = false, true
	}
	c.frozen, c.dirty, c.into = c.dirty, c.frozen[:0], into
	c.age()
}

// encodeSome writes up to most frozen rows, or all if most is negative, and reports whether none is left.
func (c *rowCache) encodeSome(most int) bool {
	for len(c.frozen) > 0 && most != 0 {
		last := len(c.frozen) - 1
		if r := c.frozen[last]; r.frozen {
			c.write(r, c.into)
			most--
		}
		c.frozen[last] = nil
		c.frozen = c.frozen[:last]
	}
	if len(c.frozen) > 0 {
		return false
	}
	c.into = nil
	return true
}

func (c *rowCache) write(r *cachedRow, w kv.Writer) {
	r.dirty, r.frozen = false, false
	size := 0
	if r.row == nil {
		w.Delete([]byte(r.key))
	} else {
		c.buf = r.row.Append(c.buf[:0])
		w.Set([]byte(r.key), c.buf)
		size = len(c.buf)
	}
	c.resize(r, size)
}

func (c *rowCache) resize(r *cachedRow, size int) {
	if r.generation == c.generation {
		c.bytes += size - r.size
	}
	r.size = size
}

// age starts a new generation if the young one is full. No row may be dirty, and all frozen rows must be in young.
func (c *rowCache) age() {
	if c.full() {
		c.old, c.bytes = c.young, 0
		c.young = make(map[string]*cachedRow, len(c.old))
		c.generation++
	}
}

// Keys of the machine itself, which has type number 0.
const (
	keyApplied       = "\x00a" // index, term, time, number of clients
	keyConfiguration = "\x00g" // index, Raft configuration
	prefixPiece      = "\x00p" // number: a piece of a Load
	KeyRestore       = "\x00r" // Restore; backups have it
	prefixWindow     = "\x00w" // client id, slot: results of one frame
	prefixExpiry     = "\x00x" // time, type, key of a row that expires
)

const expiryTimeBytes = 6

// appendExpiryKey appends a key of the expiry index. The keys sort by time.
func appendExpiryKey(dst []byte, at Time, typeID uint8, key []byte) []byte {
	dst = append(dst, prefixExpiry...)
	dst = appendExpiryTime(dst, at)
	dst = append(dst, typeID)
	return append(dst, key...)
}

func appendExpiryTime(dst []byte, at Time) []byte {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], uint64(max(at, 0)))
	return append(dst, b[8-expiryTimeBytes:]...)
}

// splitExpiryKey decodes what appendExpiryKey encoded.
func splitExpiryKey(full []byte) (at Time, typeID uint8, key []byte, ok bool) {
	const header = len(prefixExpiry) + expiryTimeBytes
	if len(full) < header+1 || string(full[:len(prefixExpiry)]) != prefixExpiry {
		return 0, 0, nil, false
	}
	var b [8]byte
	copy(b[8-expiryTimeBytes:], full[len(prefixExpiry):header])
	return Time(binary.BigEndian.Uint64(b[:])), full[header], full[header+1:], true
}

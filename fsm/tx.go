package fsm

import (
	"encoding/binary"
	"errors"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Row is a decoded row that the machine caches between log entries. A hot row is decoded once, and encoded once per flush, no
// matter how many operations change it.
type Row interface {
	// Append appends the row's stored encoding.
	Append(dst []byte) []byte
}

// SizedRow is a Row that knows the size of its encoding, so the cache can account for it as soon as it is created. For other
// rows, the cache counts only a fixed overhead until they are first written.
type SizedRow interface {
	Row
	Size() int
}

// Tx gives a command access to the state of its data type. Keys are relative to the type. Writes take effect immediately
// and cannot be rolled back.
//
// Access each key either through the row cache (Row, PutRow and DeleteRow) or directly (Get, Set and Delete), but never
// in both ways.
type Tx struct {
	m      *Machine
	typeID uint8
	index  uint64
	level  int
	op     int
	key    []byte // scratch

	frameCost int
}

// Now returns the shard time of the entry being applied.
func (tx *Tx) Now() Time {
	if inject.On(inject.LocalClock) {
		return Time(inject.Now())
	}
	return tx.m.applied.Time
}

// Index returns the log index of the entry being applied, plus Restore.Base.
func (tx *Tx) Index() uint64 { return tx.m.restore.Base + tx.index }

// Level returns the feature level of the entry being applied. A command whose behavior changed at a later level must keep the
// behavior that it had at the returned level; see Entry.Level.
func (tx *Tx) Level() int { return tx.level }

// Op returns the position of the operation in its entry, starting at 0. The pair (Index, Op) is unique within a shard.
func (tx *Tx) Op() int { return tx.op }

// FrameCost returns the sum of the AddCost calls in the current frame. A command whose result or rows can be far larger than its request
// must limit their total, for example by returning FrameFull.
func (tx *Tx) FrameCost() int { return tx.frameCost }

// AddCost adds to FrameCost. The cost must be the same on all replicas, so it must not depend on the cache or on the wording of an error.
func (tx *Tx) AddCost(cost int) { tx.frameCost += cost }

// fullKey returns key prefixed with the type's number. The result is valid until the next call.
func (tx *Tx) fullKey(key []byte) []byte {
	tx.key = append(append(tx.key[:0], tx.typeID), key...)
	return tx.key
}

// Get returns the value of key, or kv.ErrNotFound; see kv.Reader.
func (tx *Tx) Get(key []byte) ([]byte, error) { return tx.m.batch.Get(tx.fullKey(key)) }

// Set stores value under key.
func (tx *Tx) Set(key, value []byte) {
	full := tx.fullKey(key)
	tx.m.rows.bypass(full)
	tx.m.set(full, value)
}

// Delete removes key.
func (tx *Tx) Delete(key []byte) { tx.m.del(tx.fullKey(key)) }

// Iter iterates over the type's keys in [lower, upper), including pending writes. A nil upper means no upper bound. The
// iterator's keys are relative to the type, like lower and upper.
func (tx *Tx) Iter(lower, upper []byte) (kv.Iterator, error) {
	// The iterator reads the batch, so the type's dirty rows must be written to it first.
	tx.m.batchWrites += tx.m.rows.flush(tx.m.rows.byID[tx.typeID], tx.m.batch)
	return typeIter(tx.m.batch, tx.typeID, lower, upper)
}

// Row returns the row stored under key, or nil if there is none. decode must copy what it keeps of its argument. A
// caller that changes the row must call PutRow in the same operation.
func (tx *Tx) Row(key []byte, decode func([]byte) (Row, error)) (Row, error) {
	full := tx.fullKey(key)
	if c := tx.m.rows.lookupForWrite(full); c != nil {
		return c.row, nil
	}
	if tx.m.rows.absent(full) {
		return nil, nil
	}

	value, err := tx.m.batch.Get(full)
	if errors.Is(err, kv.ErrNotFound) {
		tx.m.rows.add(full, nil, 0).unstored = true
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
func (tx *Tx) PutRow(key []byte, row Row) {
	tx.m.touchedTypes[tx.typeID] = true
	tx.m.rows.put(tx.fullKey(key), row)
}

// DeleteRow removes the row under key.
func (tx *Tx) DeleteRow(key []byte) { tx.PutRow(key, nil) }

// ExpireAt schedules a call of Type.Sweep for key, at or after shard time at. Call it once when the row is created, not
// on every update: if the row's TTL has been extended in the meantime, Sweep calls ExpireAt again.
func (tx *Tx) ExpireAt(key []byte, at Time) { tx.m.expireAt(tx.typeID, key, at) }

// CancelExpiry undoes ExpireAt(key, at), if that call is still pending. The expiry index otherwise keeps the key of a deleted row until
// the row would have expired, which matters only if the key contains personal data. Below level 15, CancelExpiry does nothing.
func (tx *Tx) CancelExpiry(key []byte, at Time) {
	if tx.level >= IdempotencyLevel && at >= tx.Now() {
		tx.m.del(appendExpiryKey(nil, at, tx.typeID, key))
	}
}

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
		if v.rows.absent(v.key) {
			return nil, nil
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
		v.rows.addIfRoom(v.key, row, len(value))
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

// The machine's own keys, which start with the type number 0. Every other key starts with the number of its data type.
// The comments give the rest of the key and then the value.
const (
	keyApplied         = "\x00a" // -> Applied, without LastSplit and the configuration
	prefixClientShare  = "\x00c" // owner -> share: the owner's count of ordinary client records
	keyConfiguration   = "\x00g" // -> log index, Raft configuration
	keySplitState      = "\x00h" // -> SplitState
	prefixOneShotShare = "\x00o" // owner -> share: the owner's count of one-shot client records
	prefixPiece        = "\x00p" // number -> a piece of a Load
	KeyRestore         = "\x00r" // -> Restore; included in backups
	prefixSkipped      = "\x00s" // LogPosition that was skipped -> nothing
	keyRewindCursor    = "\x00t" // -> the key at which a rewind continues
	prefixWindow       = "\x00w" // client id, window slot -> windowSlot
	prefixExpiry       = "\x00x" // time, type, key of a row that expires -> nothing

	// Exclusive upper bounds of key ranges.
	afterPieces = "\x00q"
	afterExpiry = "\x00y"
	afterTypes  = "\xff" // no data type has this number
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

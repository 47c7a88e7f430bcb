package message

import (
	"cmp"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Table stores rows of one message type under keys that begin with Prefix.
type Table[T any, P Pointer[T]] struct {
	Prefix byte
	// ExpiresAt returns the time when a row expires, or 0 if it does not. It is nil if no row of the table expires.
	ExpiresAt func(P) fsm.Time
}

// Reader is a *fsm.Tx or a *fsm.View.
type Reader interface {
	Now() fsm.Time
	Row(key []byte, decode func([]byte) (fsm.Row, error)) (fsm.Row, error)
	Preload(keys []string, decode func([]byte) (fsm.Row, error)) error
	Iter(lower, upper []byte) (kv.Iterator, error)
}

// ReadRow calls r.Row. Unlike a call through the interface, it lets the arguments stay on the caller's stack.
func ReadRow(r Reader, key []byte, decode func([]byte) (fsm.Row, error)) (fsm.Row, error) {
	if tx, ok := r.(*fsm.Tx); ok {
		return tx.Row(key, decode)
	}
	return r.(*fsm.View).Row(key, decode)
}

// EachRaw calls f for each key in [lower, upper) and its encoded value, in key order, until f returns false or an error. f must
// neither modify nor keep its arguments.
func EachRaw(r Reader, lower, upper []byte, f func(key, value []byte) (more bool, _ error)) error {
	it, err := r.Iter(lower, upper)
	if err != nil {
		return err
	}
	defer it.Close()

	for it.Next() {
		if more, err := f(it.Key(), it.Value()); err != nil || !more {
			return err
		}
	}
	return it.Err()
}

func (t Table[T, P]) key(k string) []byte { return append(append(make([]byte, 0, 64), t.Prefix), k...) }

// Get returns a copy of the row with key k, or nil if there is none or it has expired. To change the row, pass the
// changed copy to Put.
func (t Table[T, P]) Get(r Reader, k string) (P, error) {
	m, err := t.Peek(r, k)
	if err != nil || m == nil {
		return nil, err
	}
	return proto.Clone(m).(P), nil
}

// Peek is like Get, but returns the stored row itself, which the caller must not modify.
func (t Table[T, P]) Peek(r Reader, k string) (P, error) {
	row, err := ReadRow(r, t.key(k), decode[T, P])
	if err != nil || row == nil {
		return nil, err
	}

	m := row.(body[T, P]).m
	if at := t.expiryOf(m); at != 0 && at <= r.Now() {
		return nil, nil
	}
	return m, nil
}

func (t Table[T, P]) expiryOf(m P) fsm.Time {
	if t.ExpiresAt == nil {
		return 0
	}
	return t.ExpiresAt(m)
}

// Put stores a copy of m and schedules its expiry.
func (t Table[T, P]) Put(tx *fsm.Tx, k string, m P) { t.PutNew(tx, k, proto.Clone(m).(P)) }

// PutNew is like Put for a row that the caller has just built and will not modify again. It stores m itself.
func (t Table[T, P]) PutNew(tx *fsm.Tx, k string, m P) {
	key := t.key(k)
	expiry := t.expiryOf(m)
	scheduled := false

	if expiry != 0 { // each ExpireAt call adds an entry to the expiry index, so avoid redundant calls
		old, err := tx.Row(key, decode[T, P])
		if err == nil && old != nil {
			oldExpiry := t.expiryOf(old.(body[T, P]).m)
			// If the old row expires no later than the new one, its sweep will reschedule itself for the new time.
			scheduled = oldExpiry != 0 && oldExpiry <= expiry
		}
	}

	tx.PutRow(key, body[T, P]{m})
	if expiry != 0 && !scheduled {
		tx.ExpireAt(key, expiry)
	}
}

// GetNoCopy returns the row with key k without copying it, or nil if there is none. Unlike Get, it also returns an expired
// row. A command that modifies the row must pass it to PutNoCopy, and a query must not modify it.
func (t Table[T, P]) GetNoCopy(r Reader, k string) (P, error) {
	row, err := ReadRow(r, t.key(k), decode[T, P])
	if err != nil || row == nil {
		return nil, err
	}
	return row.(body[T, P]).m, nil
}

// Cached reports whether a row is in memory; see fsm.Tx.Cached.
func (t Table[T, P]) Cached(tx *fsm.Tx, k string) bool { return tx.Cached(t.key(k)) }

// Preload reads neighboring rows into memory; see fsm.Tx.Preload.
func (t Table[T, P]) Preload(r Reader, keys []string) error {
	full := make([]string, len(keys))
	for i, k := range keys {
		full[i] = string(t.key(k))
	}
	return r.Preload(full, decode[T, P])
}

// PutNoCopy stores m under key k. Unlike Put, it neither copies m nor schedules an expiry. The command may keep modifying m
// until the command returns or opens an iterator, because m may be encoded from then on.
func (t Table[T, P]) PutNoCopy(tx *fsm.Tx, k string, m P) { tx.PutRow(t.key(k), body[T, P]{m}) }

// Delete deletes a row.
func (t Table[T, P]) Delete(tx *fsm.Tx, k string) { tx.DeleteRow(t.key(k)) }

// Sweep deletes a row if it has expired. A data type with a single table can use it as its fsm.Type.Sweep.
func (t Table[T, P]) Sweep(tx *fsm.Tx, key []byte) error {
	row, err := tx.Row(key, decode[T, P])
	if err != nil || row == nil {
		return err
	}

	switch at := t.expiryOf(row.(body[T, P]).m); {
	case at == 0: // the row no longer expires
	case at > tx.Now():
		tx.ExpireAt(key, at)
	default:
		tx.DeleteRow(key)
	}
	return nil
}

// Rewind calls move to adjust the times in the row under key, which includes the prefix; see fsm.Type.Rewind. It ignores
// the keys of other tables.
func (t Table[T, P]) Rewind(tx *fsm.Tx, key []byte, move func(P)) error {
	if key[0] != t.Prefix {
		return nil
	}

	m, err := t.GetNoCopy(tx, string(key[1:]))
	if m != nil {
		move(m)
		t.PutNoCopy(tx, string(key[1:]), m)
	}
	return err
}

// Each calls f for each row with a key greater than after, in key order, until f returns false. It skips expired rows.
func (t Table[T, P]) Each(r Reader, after string, f func(k string, m P) bool) error {
	return t.each(r, append(t.key(after), 0), []byte{t.Prefix + 1}, f)
}

// EachIn is like Each, but visits only the rows whose keys are longer than prefix and begin with it.
func (t Table[T, P]) EachIn(r Reader, prefix, after string, f func(k string, m P) bool) error {
	return t.Each(r, max(prefix, after), func(k string, m P) bool { return strings.HasPrefix(k, prefix) && f(k, m) })
}

// FirstKeys returns the keys, without prefix, of the first n rows that EachIn visits. n must be positive.
func (t Table[T, P]) FirstKeys(r Reader, prefix string, n int) (suffixes []string, _ error) {
	err := t.EachIn(r, prefix, "", func(k string, _ P) bool {
		suffixes = append(suffixes, k[len(prefix):])
		return len(suffixes) < n
	})
	return suffixes, err
}

// DeleteFirst deletes the first n rows whose keys are longer than prefix and begin with it, including expired ones. done is true
// if there were fewer than n, so that none remain. n must be positive.
func (t Table[T, P]) DeleteFirst(tx *fsm.Tx, prefix string, n int) (done bool, _ error) {
	t.ExpiresAt = nil // makes FirstKeys return expired rows too

	suffixes, err := t.FirstKeys(tx, prefix, n)
	for _, suffix := range suffixes {
		t.Delete(tx, prefix+suffix)
	}
	return len(suffixes) < n, err
}

// Walk calls f for each row that has not expired, in key order. It stops at the first error and returns it.
func (t Table[T, P]) Walk(r Reader, f func(k string, m P) error) error {
	var rowErr error
	err := t.Each(r, "", func(k string, m P) bool {
		rowErr = f(k, m)
		return rowErr == nil
	})
	return cmp.Or(err, rowErr)
}

// CheckCount returns an error unless exactly want keys begin with prefix. It does not decode the rows, so expired ones count too.
func CheckCount(r Reader, prefix byte, want int) error {
	got := 0
	err := EachRaw(r, []byte{prefix}, []byte{prefix + 1}, func(_, _ []byte) (bool, error) {
		got++
		return true, nil
	})
	if err == nil && got != want {
		return fmt.Errorf("the table %c has %d rows, want %d", prefix, got, want)
	}
	return err
}

func (t Table[T, P]) each(r Reader, lower, upper []byte, f func(k string, m P) bool) error {
	return EachRaw(r, lower, upper, func(key, value []byte) (bool, error) {
		m, err := t.Decode(value)
		if err != nil {
			return false, err
		}

		if at := t.expiryOf(m); at != 0 && at <= r.Now() {
			return true, nil
		}
		return f(string(key[1:]), m), nil
	})
}

// Decode decodes the stored value of a row.
func (t Table[T, P]) Decode(value []byte) (P, error) {
	var b body[T, P]
	err := b.Decode(value)
	return b.m, err
}

// Slot returns the slot of a row whose key is its routing key. A data type with a single table can use it as its
// fsm.Type.Slot.
func (t Table[T, P]) Slot(key, _ []byte) (slot uint16, ok bool) {
	if len(key) == 0 || key[0] != t.Prefix {
		return 0, false
	}
	return routing.Slot(string(key[1:])), true
}

// Restore checks that key belongs to this table and then calls Load. A data type with a single table can use it as its
// fsm.Type.Load.
func (t Table[T, P]) Restore(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if len(key) == 0 || key[0] != t.Prefix {
		return ErrUnknownKey
	}
	return t.Load(tx, key, value)
}

// Load validates and stores a row that was copied from another shard; see fsm.Type.Load. The key includes the prefix.
func (t Table[T, P]) Load(tx *fsm.Tx, key, value []byte) error {
	return LoadRow(tx, key, value, decode[T, P])
}

// LoadIf is like Load, but returns ErrUnknownKey unless isValid accepts the row.
func (t Table[T, P]) LoadIf(tx *fsm.Tx, key, value []byte, isValid func(P) bool) error {
	m, err := t.Decode(value)
	if err != nil {
		return err
	}
	if !isValid(m) {
		return ErrUnknownKey
	}

	t.PutNoCopy(tx, string(key[1:]), m)
	return nil
}

// Loader is a Table of any message type.
type Loader interface {
	Load(tx *fsm.Tx, key, value []byte) error
	prefix() byte
}

func (t Table[T, P]) prefix() byte { return t.Prefix }

// LoadInto calls Load on the table whose prefix is the first byte of key. It returns ErrUnknownKey if there is none.
func LoadInto(tx *fsm.Tx, key, value []byte, tables ...Loader) error {
	for _, t := range tables {
		if t.prefix() == key[0] {
			return t.Load(tx, key, value)
		}
	}
	return ErrUnknownKey
}

// LoadRow validates value with decode and stores the row. Use it instead of Table.Load for rows that are not protobuf messages.
func LoadRow(tx *fsm.Tx, key, value []byte, decode func([]byte) (fsm.Row, error)) error {
	row, err := decode(value)
	if err == nil {
		tx.PutRow(key, row)
	}
	return err
}

// ErrUnknownKey is the error of fsm.Type.Load for a key that the data type never stores.
var ErrUnknownKey = fmt.Errorf("%w: unknown form of key", fsm.ErrCorrupt)

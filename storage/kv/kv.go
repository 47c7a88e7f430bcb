// Package kv defines the interfaces through which state machines use storage. It imports neither a storage engine nor
// other packages of Holdfast, so that packages under fsm can be built and tested without them.
package kv

import (
	"bytes"
	"errors"
)

// ErrNotFound is returned by Reader.Get for a key that has no value.
var ErrNotFound = errors.New("kv: not found")

// Reader is a consistent view of one shard's keys. A Reader is used by one goroutine at a time.
type Reader interface {
	// Get returns the value of key, or ErrNotFound. The caller must not modify the slice, and must copy it to keep it
	// beyond the next call on the same Reader.
	Get(key []byte) ([]byte, error)
	// Iter returns an iterator over the keys in [lower, upper) in ascending byte order, positioned before the
	// first. A nil upper means the end of the shard's keys. The iterator does not see writes made after Iter.
	Iter(lower, upper []byte) (Iterator, error)
}

// Iterator returns keys in ascending order. The caller must close it.
type Iterator interface {
	// Next moves to the next key and reports whether there is one. If it returns false, check Err.
	Next() bool
	// Key and Value are valid until the next call of Next or Close, and must not be changed.
	Key() []byte
	Value() []byte
	Err() error
	Close() error
}

// Writer buffers changes. Its methods copy the key and the value.
type Writer interface {
	Set(key, value []byte)
	Delete(key []byte)
}

// Batch is a set of changes that are committed atomically. Reads from a Batch see its own writes.
//
// Batches form a pipeline, so that a state machine can execute the next entries while earlier changes are being
// committed: fill a batch, call Next to get its successor, call Commit, and continue with the successor.
type Batch interface {
	Reader
	Writer
	// Next returns this batch's successor, which sees this batch's changes and commits after it. After Next, this batch must
	// not be read. It still accepts writes until Commit, except to keys that the successor has changed.
	//
	// At most one commit runs at a time: Next waits for the previous batch's commit, which must have been started, and
	// returns its error. After an error the store is unusable and the process must exit.
	Next() (Batch, error)
	// Commit starts an atomic commit in the background. It must be called after Next. A crash preserves a prefix of all
	// commits. A commit is guaranteed to survive a power loss only once the store has been synced.
	Commit()
	// Wait waits for the commit of the previous batch, if it has begun, and returns its error.
	Wait() error
	// Close discards this batch. If the previous batch's commit has started, Close waits for it; otherwise that batch
	// is discarded too. After Next, Close is a no-op.
	Close() error
}

// View is a point-in-time snapshot of a shard. The caller must close it.
type View interface {
	Reader
	Close() error
}

// DivideFunc assigns a row to the halves of a shard that splits at slot at. stays reports whether the parent keeps the row
// unchanged. moves reports whether the child gets the row; if so, inherited is the row's value in the child. stays and moves
// may both be true. DivideFunc must be a pure function, because it can be called for the same row any number of times.
type DivideFunc func(at uint16, key, value []byte) (stays bool, inherited []byte, moves bool)

// Pair is a key with its value.
type Pair struct{ Key, Value []byte }

// Split describes how the rows of a shard (the parent) are divided between that shard and a new one (the child).
type Split struct {
	Child  uint32 // group ID of the new shard
	At     uint16 // the hash slot at which the shard splits; passed to Divide
	Divide DivideFunc
	// Lower is written to the parent and Upper to the child, atomically with the split.
	Lower, Upper []Pair
	// Discard drops the rows that would move to the child, and leaves the existing content of the child shard untouched.
	Discard bool
}

// PrefixEnd returns the smallest key that is greater than all keys that begin with prefix. The first byte of prefix must be below 255.
func PrefixEnd(prefix []byte) []byte {
	end := bytes.Clone(prefix)
	for end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	end[len(end)-1]++
	return end
}

// Package kv holds the interfaces through which state machines use storage. It imports neither a storage engine nor
// other packages of Holdfast, so that packages under fsm can be built and tested without them.
package kv

import "errors"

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

// Writer collects changes. Key and value are copied.
type Writer interface {
	Set(key, value []byte)
	Delete(key []byte)
}

// Batch is a set of changes that become visible and durable together. Its reads see its own writes.
type Batch interface {
	Reader
	Writer
	// Next ends this batch and returns one for the changes that follow, which sees the changes of this batch and
	// commits after it. An ended batch must not be read, but accepts further changes until Commit, except to keys that
	// the next batch has changed. At most one commit runs at a time: Next waits for the commit of the previous batch,
	// which must have begun, and returns its error. After an error the store is unusable and the process must stop.
	Next() (Batch, error)
	// Commit starts to commit the changes atomically in the background. Call it after Next. If the process crashes, the
	// store keeps a prefix of all commits. A commit survives a power cut only if the store was synced after it.
	Commit()
	// Wait waits for the commit of the previous batch, if it has begun, and returns its error.
	Wait() error
	// Close discards the changes of this batch, and those of the previous one unless its commit has begun. In that case
	// Close waits for the commit. After Next, Close does nothing.
	Close() error
}

// View is a read-only Reader of one moment. The caller must close it.
type View interface {
	Reader
	Close() error
}

// Divide decides what happens to a row when its shard splits at a slot: whether the parent keeps it, and whether the
// child gets it, and with which value. It is a pure function.
type Divide func(at uint16, key, value []byte) (stays bool, inherited []byte, moves bool)

// Pair is a key with its value.
type Pair struct{ Key, Value []byte }

// Split divides the rows of a shard between it and a new shard.
type Split struct {
	Child  uint32
	At     uint16
	Divide Divide
	// Lower and Upper are written to the parent and to the child in the same atomic step.
	Lower, Upper []Pair
	// Discard deletes the child's rows instead, and leaves the shard Child as it is.
	Discard bool
}

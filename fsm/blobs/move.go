package blobs

import (
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// Owns reports whether a key belongs to this package.
func Owns(key []byte) bool {
	switch len(key) - 1 - IDSize {
	case 0:
		return key[0] == records.Prefix
	case timeSize:
		return key[0] == trash.Prefix
	case indexSize:
		return key[0] == blockPrefix
	}
	return false
}

// RowSlot implements fsm.Type.Slot.
func RowSlot(key []byte) uint16 {
	if key[0] == trash.Prefix {
		return SlotOf(key[1+timeSize:])
	}
	return SlotOf(key[1:])
}

// Sweeps implements fsm.Type.CanSweep.
func Sweeps(key []byte) bool { return Owns(key) && key[0] == records.Prefix }

// Load implements fsm.Type.Load.
func Load(tx *fsm.Tx, key, value []byte) error {
	switch key[0] {
	case blockPrefix:
		if len(value) == 0 || len(value) > BlockSize {
			return message.ErrUnknownKey
		}
		tx.Set(key, value)
		return nil
	case trash.Prefix:
		return trash.Load(tx, key, value)
	}

	return records.LoadIf(tx, key, value, func(r *state.Record) bool {
		// Older releases accept a write of a blob larger than MaxSize, but reject such a blob in a restore. Below
		// fsm.IsolationLevel this replica must reject them too, so that all replicas agree.
		isTooLarge := r.Size > MaxSize && tx.Level() < fsm.IsolationLevel
		return !isTooLarge && isConsistent(r)
	})
}

// Reference is a row's reference to an object in a bucket.
type Reference struct {
	Folder string
	ID     []byte
	// Record is nil if the object may be missing, because its upload is unfinished or its blob was deleted.
	Record *state.Record
}

// ReferenceIn returns the object that a row refers to. The row must belong to a data type that uses blobs. ok is false if the row
// refers to no object, or is malformed.
func ReferenceIn(key, value []byte) (_ Reference, ok bool) {
	if !Owns(key) || key[0] == blockPrefix {
		return Reference{}, false
	}

	if key[0] == trash.Prefix {
		row, err := trash.Decode(value)
		return Reference{Folder: row.GetFolder(), ID: key[1+timeSize:]}, err == nil
	}

	r, err := records.Decode(value)
	if err != nil || !r.InBucket || !isConsistent(r) {
		return Reference{}, false
	}
	ref := Reference{Folder: r.Folder, ID: key[1:]}
	if r.Phase == state.Record_KEPT && r.Size > 0 {
		ref.Record = r
	}
	return ref, true
}

// Rewind implements fsm.Type.Rewind.
func Rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return records.Rewind(tx, key, func(record *state.Record) { fsm.RewindTimes(r.Deadline, &record.Until) })
}

// Check verifies the package's invariants: the kept blobs are exactly those in owned, and the number of blocks in the shard
// matches the blobs' records. owned maps the id of each blob that the data type refers to, to its size.
func Check(v *fsm.View, owned map[string]int64) error {
	kept := 0
	blocks := 0
	err := records.Walk(v, func(id string, r *state.Record) error {
		blocks += int(r.Blocks)
		size, hasOwner := owned[id]
		isKept := r.Phase == state.Record_KEPT
		switch {
		case isKept != hasOwner, isKept != (r.Until == 0):
			return errors.New("a blob is kept without an owner, or expires although it has one")
		case isKept && size != int64(r.Size):
			return fmt.Errorf("a blob has %d bytes, but its owner expects %d", r.Size, size)
		case isKept:
			kept++
		}
		return nil
	})
	if err != nil {
		return err
	}

	if kept != len(owned) {
		return fmt.Errorf("%d blobs are kept, want %d", kept, len(owned))
	}
	return message.CheckCount(v, blockPrefix, blocks)
}

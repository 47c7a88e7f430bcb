package files

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// tombstoneLevel is the feature level from which a deleted file leaves a tombstone under its idempotency key.
const tombstoneLevel = 13

// tombstoneLifetime is longer than a command can be on its way, in milliseconds.
const tombstoneLifetime = 2 * fsm.MaxDeadline

// findKeyed returns the file of an idempotency key, which may have expired, or nil. For a tombstone, the file has only its id and
// the phase DELETED.
func findKeyed(r message.Reader, key []byte) (*state.File, error) {
	if len(key) == 0 {
		return nil, nil
	}

	row, err := keyed.Borrow(r, string(key))
	if row == nil {
		return nil, err
	}
	if row.KeepUntil != 0 {
		return &state.File{Id: row.File, Phase: state.Phase_DELETED}, nil
	}
	return files.Borrow(r, string(row.File))
}

// isTombstone reports whether a result of findKeyed stands for a deleted file.
func isTombstone(f *state.File) bool { return f != nil && f.Phase == state.Phase_DELETED }

func readKeyed(v *fsm.View, ref *state.Ref) (*state.File, error) {
	f, err := findKeyed(v, ref.File)
	if err == nil && !exists(f, v.Now()) && !isTombstone(f) {
		return nil, errNoFile
	}
	return f, err
}

// releaseKey takes the idempotency key from a file that is being deleted.
func releaseKey(tx *fsm.Tx, f *state.File) {
	if len(f.Key) == 0 {
		return
	}

	if tx.Level() >= tombstoneLevel {
		// A node may still have the command of an attempt that its caller has given up and repeated elsewhere.
		keyed.Put(tx, string(f.Key), &state.Keyed{File: f.Id, KeepUntil: int64(tx.Now()) + tombstoneLifetime})
	} else {
		keyed.Delete(tx, string(f.Key))
	}

	f.Key = nil
}

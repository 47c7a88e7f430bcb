package files

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// tombstoneLevel is the feature level from which a deleted file leaves a tombstone under its idempotency key.
const tombstoneLevel = 13

// tombstoneLifetime is how long a tombstone is kept, in milliseconds. It exceeds the time for which a command can be in flight.
const tombstoneLifetime = 2 * fsm.MaxDeadline

// findKeyed looks up a file by its idempotency key, and returns nil if there is none. The file may have expired. For a tombstone, it
// returns a file with only its id and the phase DELETED.
func findKeyed(r message.Reader, key []byte) (*state.File, error) {
	if len(key) == 0 {
		return nil, nil
	}

	row, err := byIdempotencyKey.GetNoCopy(r, string(key))
	if row == nil {
		return nil, err
	}
	if row.KeepUntil != 0 {
		return &state.File{Id: row.File, Phase: state.Phase_DELETED}, nil
	}
	return files.GetNoCopy(r, string(row.File))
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

// releaseKey frees the idempotency key of a file that is being deleted.
func releaseKey(tx *fsm.Tx, f *state.File) {
	if len(f.Key) == 0 {
		return
	}

	if tx.Level() >= tombstoneLevel {
		// Leave a tombstone. A client may have given up on one node and retried its create on another. The first node may still
		// propose the original command, which must not recreate the deleted file.
		byIdempotencyKey.Put(tx, string(f.Key), &state.Keyed{File: f.Id, KeepUntil: int64(tx.Now()) + tombstoneLifetime})
	} else {
		byIdempotencyKey.Delete(tx, string(f.Key))
	}

	f.Key = nil
}

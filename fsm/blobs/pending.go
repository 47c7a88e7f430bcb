package blobs

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// Dropping a blob does not free its space immediately: the blob is retained for reads in progress, and its object in the bucket
// is retained for backups. A data type whose clients can delete data tracks these pending deletions per account. Otherwise, a
// client could store any amount within its quota by uploading and deleting in a loop.

// PendingPrefix is the key prefix of the per-account totals of pending deletions. The rest of the key is the account. These
// rows have no slot, and Owns is false for them.
const PendingPrefix = 'D'

var pending = message.Table[state.PendingBytes, *state.PendingBytes]{Prefix: PendingPrefix}

// AddPending adds bytes, which may be negative, to the pending deletions of an account. It does nothing for the account "". The
// caller must ensure that the entry's feature level is at least fsm.IsolationLevel.
func AddPending(tx *fsm.Tx, account string, bytes int64) error {
	if account == "" {
		return nil
	}

	sum, err := Pending(tx, account)
	if err != nil {
		return err
	}

	if sum += bytes; sum == 0 {
		pending.Delete(tx, account)
	} else {
		pending.PutNoCopy(tx, account, &state.PendingBytes{Bytes: sum})
	}
	return nil
}

// Pending returns this shard's part of an account's pending deletions, in bytes. It can be negative after a split.
func Pending(r message.Reader, account string) (int64, error) {
	row, err := pending.GetNoCopy(r, account)
	return row.GetBytes(), err
}

// LoadPending implements fsm.Type.Load for the keys with PendingPrefix. Only the shard with OwnsFirstSlot adds the totals, so that they are
// counted once.
func LoadPending(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	part, err := pending.Decode(value)
	if err != nil || !from.OwnsFirstSlot {
		return err
	}
	return AddPending(tx, string(key[1:]), part.Bytes)
}

// trashRowFor returns the trash row for a record's object.
func trashRowFor(r *state.Record) *state.Discarded {
	row := &state.Discarded{Folder: r.Folder}
	if r.Account != "" {
		row.Account = r.Account
		row.Bytes = int64(r.Size)
	}
	return row
}

// deleteRows deletes the record and the blocks of a blob. If the content is in the bucket, its size still counts as a pending
// deletion until OpForget.
func deleteRows(tx *fsm.Tx, id []byte, r *state.Record) error {
	for index := range r.Blocks {
		tx.Delete(blockKey(id, index))
	}
	records.Delete(tx, string(id))

	if r.InBucket {
		return nil
	}
	return AddPending(tx, r.Account, -int64(r.Size))
}

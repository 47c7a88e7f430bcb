package blobs

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// A dropped blob stays for its readers, and its object in the bucket for backups. An owner whose clients can delete data counts
// these bytes by account, because uploading and deleting in a loop would otherwise store any amount within a quota.

// PendingPrefix begins the keys of the sums, which go on with the account. These rows have no slot, and Owns is false for them.
const PendingPrefix = 'D'

var pending = message.Table[state.PendingBytes, *state.PendingBytes]{Prefix: PendingPrefix}

// AddPending adds to the deleted bytes of an account that are still stored. It does nothing for the account "". The caller must
// make sure that the entry has fsm.IsolationLevel.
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
		pending.Keep(tx, account, &state.PendingBytes{Bytes: sum})
	}
	return nil
}

// Pending returns this shard's part of the deleted bytes of an account that are still stored. It can be negative after a split.
func Pending(r message.Reader, account string) (int64, error) {
	row, err := pending.Borrow(r, account)
	return row.GetBytes(), err
}

// LoadPending implements fsm.Type.Load for the keys with PendingPrefix.
func LoadPending(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	part, err := pending.Decode(value)
	if err != nil || !from.Heir {
		return err
	}
	return AddPending(tx, string(key[1:]), part.Bytes)
}

// discarded returns the row in the trash for the object of a record.
func discarded(r *state.Record) *state.Discarded {
	row := &state.Discarded{Folder: r.Folder}
	if r.Account != "" {
		row.Account = r.Account
		row.Bytes = int64(r.Size)
	}
	return row
}

// deleteRows deletes the record and the blocks of a blob. An object in the bucket stays pending until OpForget.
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

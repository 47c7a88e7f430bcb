// Package blobs stores immutable byte strings (blobs) for a data type. Each blob has a metadata record in the shard. Its content is
// stored either in the shard, in blocks, or in a bucket.
//
// A blob starts in the phase STAGED, before its content is written, and expires unless a command of the owning data type commits it
// with Keep. A crash therefore leaves no orphans, and garbage collection never has to list the bucket. Drop deletes a committed
// ("kept") blob after a grace period. If the content is an object in the bucket, that object is then added to the trash, a
// queue of objects that the shard's leader will delete from the bucket. Package rpc/blobs writes and reads the content.
//
// To use the package, a data type adds Ops to its own operations, and delegates the keys for which Owns is true to the functions
// here.
package blobs

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Operation numbers. They share the number space of the owning data type.
const (
	OpWrite  = 62  // Write → Nothing
	OpForget = 63  // Object → Nothing
	OpRead   = 126 // Read → Blocks
	OpTrash  = 127 // ReadTrash → Trash
)

// Sizes in bytes.
const (
	// IDSize is the size of a blob id. The first two bytes of an id are its hash slot.
	IDSize    = 16
	BlockSize = 128 << 10
	// MaxSize limits new blobs. Releases below fsm.IsolationLevel stored larger ones.
	MaxSize = 32 << 20
)

// Durations in milliseconds.
const (
	stagedTTL = 24 * 3600 * 1000
	// dropGracePeriod is how long a dropped blob can still be read, unless OpPurge deletes it earlier.
	dropGracePeriod = 10 * 60 * 1000
)

// TrashEvent is emitted when an object is added to the trash.
const TrashEvent = "T"

// The key prefixes are capital letters, so the owning data type must not use capital letters as prefixes of its own tables.
var (
	records = message.Table[state.Record, *state.Record]{Prefix: 'B'}       // keyed by blob id
	trash   = message.Table[state.Discarded, *state.Discarded]{Prefix: 'T'} // see trashKey
)

// blockPrefix is the prefix of block keys, followed by the blob id and the block index. Blocks bypass the row cache, where they
// would only evict other rows.
const blockPrefix = 'C'

func blockKey(id []byte, index uint32) []byte {
	return binary.BigEndian.AppendUint16(append([]byte{blockPrefix}, id...), uint16(index))
}

// The sizes in bytes of the timestamp in a trash key and of the index in a block key.
const timeSize, indexSize = 8, 2

// trashKey orders objects by the time at which they entered the trash. The retention period is not part of the key, so a change of
// --bucket-keep also applies to objects that are already there.
func trashKey(o *state.Object) string {
	return string(append(binary.BigEndian.AppendUint64(nil, uint64(o.Since)), o.Blob...))
}

// BlockCount returns the number of blocks in a blob of size bytes.
func BlockCount(size uint32) uint32 { return (size + BlockSize - 1) / BlockSize }

// SlotOf returns the slot encoded in the first two bytes of an id.
func SlotOf(id []byte) uint16 {
	if len(id) < 2 {
		return 0
	}
	return binary.BigEndian.Uint16(id)
}

const trashName = "blob_trash"

// Ops returns the blob operations, which the owning data type adds to its own.
func Ops() []fsm.Op {
	return []fsm.Op{
		message.Command(OpWrite, "write_blob", write).Bulk(),
		message.Command(OpForget, "forget_blob", removeFromTrash).Essential(),
		message.Query(OpRead, "read_blob", read),
		message.Scan(OpTrash, trashName, listTrash).WholeShard(),

		message.Command(OpPurge, "purge_blob", purge).Essential().Since(fsm.IsolationLevel),
		message.Scan(OpListDropped, "dropped_blobs", listDropped).WholeShard().Since(fsm.IsolationLevel),
	}
}

// UsedBy reports whether a data type stores blobs.
func UsedBy(t *fsm.Type) bool {
	return slices.ContainsFunc(t.Ops, func(op fsm.Op) bool { return op.Number == OpTrash && op.Name == trashName })
}

// Touches returns the slot of a request of this package, or false for any other request.
func Touches(request any) (fsm.SlotRange, bool) {
	req, ok := request.(interface{ GetBlob() []byte })
	if !ok {
		return fsm.SlotRange{}, false
	}
	return fsm.OneSlot(SlotOf(req.GetBlob())), true
}

// write stores the next block of a blob. The first write also carries the record, and stages the blob. It is idempotent.
func write(tx *fsm.Tx, req *state.Write) (*state.Nothing, error) {
	r, err := records.GetNoCopy(tx, string(req.Blob))
	if err != nil {
		return nil, err
	}

	if r == nil && req.Record != nil {
		if tx.Level() >= fsm.IsolationLevel && (req.Record.Size > MaxSize || !isConsistent(req.Record)) {
			return nil, fsm.Errorf(fsm.Invalid, "a blob has at most %d bytes, and one checksum for each block", MaxSize)
		}
		r = req.Record
		storeWithExpiry(tx, req.Blob, r, stagedTTL)
	}

	if r == nil || req.Index > r.Blocks {
		return nil, fsm.Errorf(fsm.NotFound, "the earlier blocks of the blob are gone")
	}

	if req.Index == r.Blocks && !r.InBucket {
		tx.Set(blockKey(req.Blob, req.Index), req.Data)
		r.Blocks++
		records.PutNoCopy(tx, string(req.Blob), r)
	}
	return &state.Nothing{}, nil
}

// isConsistent validates a record's checksum and block counts. Both writes and restores use it.
func isConsistent(r *state.Record) bool {
	blocks := BlockCount(r.Size)
	return len(r.Checksums) == int(blocks) && r.Blocks <= blocks
}

// storeWithExpiry stores a record, and schedules its deletion after the given delay.
func storeWithExpiry(tx *fsm.Tx, id []byte, r *state.Record, after fsm.Millis) {
	r.Until = int64(tx.Now()) + after
	records.PutNoCopy(tx, string(id), r)
	tx.ExpireAt(append([]byte{records.Prefix}, id...), fsm.Time(r.Until))
}

// canKeep reports whether a blob is staged, is complete, and has the given size. r may be nil.
func canKeep(r *state.Record, size int64) bool {
	if r == nil {
		return false
	}
	complete := r.InBucket || r.Blocks == BlockCount(r.Size)
	return complete && r.Phase == state.Record_STAGED && int64(r.Size) == size
}

// Keep commits a staged blob, so that it lasts until Drop is called. It returns false and changes nothing unless the
// blob is staged, is complete, and has the given size.
func Keep(tx *fsm.Tx, id []byte, size int64) (kept bool, _ error) {
	r, err := records.GetNoCopy(tx, string(id))
	if err != nil || !canKeep(r, size) {
		return false, err
	}

	r.Phase = state.Record_KEPT
	r.Until = 0
	r.WasKept = true
	records.PutNoCopy(tx, string(id), r)
	return true, nil
}

// Row is a row of the owning data type that holds the id and the size of a blob.
type Row interface {
	GetBlob() []byte
	GetBytes() uint32
}

// KeepOrDiscard keeps the staged blobs of all rows if wanted is true and each of them can be kept. Otherwise it discards them all.
func KeepOrDiscard[R Row](tx *fsm.Tx, rows []R, wanted bool) (kept bool, err error) {
	kept = wanted
	for _, row := range rows {
		r, err := records.GetNoCopy(tx, string(row.GetBlob()))
		if err != nil {
			return false, err
		}
		kept = kept && canKeep(r, int64(row.GetBytes()))
	}

	for _, row := range rows {
		if kept {
			_, err = Keep(tx, row.GetBlob(), int64(row.GetBytes()))
		} else {
			err = Discard(tx, row.GetBlob())
		}
		if err != nil {
			return false, err
		}
	}
	return kept, nil
}

// Drop deletes a kept blob after a grace period for its readers. Its object in the bucket, if any, is then added to the trash.
func Drop(tx *fsm.Tx, id []byte) error { return DropFor(tx, id, "") }

// DropFor drops a blob like Drop, and charges it to account as a pending deletion. The owning data type must already have added
// the blob's size to account with AddPending. The size is subtracted when the content is physically deleted.
func DropFor(tx *fsm.Tx, id []byte, account string) error {
	r, err := records.GetNoCopy(tx, string(id))
	if r.GetPhase() == state.Record_KEPT {
		r.Phase = state.Record_DROPPED
		r.Account = account
		storeWithExpiry(tx, id, r, dropGracePeriod)
	}
	return err
}

// Discard schedules a staged blob for immediate deletion. The owning data type calls it instead of Keep. It ignores blobs in
// other phases.
func Discard(tx *fsm.Tx, id []byte) error {
	r, err := records.GetNoCopy(tx, string(id))
	if r != nil && r.Phase == state.Record_STAGED {
		r.Phase = state.Record_DROPPED
		storeWithExpiry(tx, id, r, 0)
	}
	return err
}

// Sweep implements fsm.Type.Sweep.
func Sweep(tx *fsm.Tx, key []byte) error {
	id := key[1:]
	r, err := records.GetNoCopy(tx, string(id))
	// Every change of Until adds its own entry to the expiry index, so a sweep that comes before Until need not schedule another.
	if err != nil || r.GetUntil() == 0 || r.Until > int64(tx.Now()) {
		return err
	}

	if err := deleteRows(tx, id, r); err != nil {
		return err
	}

	if r.InBucket {
		object := &state.Object{Blob: id}
		// Backups refer only to blobs that were committed with Keep. For any other blob, leave Since at 0, so that its object
		// is deleted without a retention period.
		if r.WasKept {
			object.Since = int64(tx.Now())
		}
		trash.PutNoCopy(tx, trashKey(object), trashRowFor(r))
		tx.Emit([]byte(TrashEvent))
	}
	return nil
}

// removeFromTrash removes an object from the trash after the leader has deleted it from the bucket.
func removeFromTrash(tx *fsm.Tx, req *state.Object) (*state.Nothing, error) {
	object, err := trash.GetNoCopy(tx, trashKey(req))
	if err != nil {
		return nil, err
	}

	trash.Delete(tx, trashKey(req))
	return &state.Nothing{}, AddPending(tx, object.GetAccount(), -object.GetBytes())
}

// read returns a blob's record and the requested blocks. A blob in the bucket has no blocks in the shard.
func read(v *fsm.View, req *state.Read) (*state.Blocks, error) {
	r, err := records.GetNoCopy(v, string(req.Blob))
	if err != nil {
		return nil, err
	}
	if r == nil {
		return nil, fsm.Errorf(fsm.NotFound, "the blob was deleted")
	}

	found := &state.Blocks{Record: r}
	for index := req.First; index < min(req.First+req.Count, r.Blocks); index++ {
		block, err := v.Get(blockKey(req.Blob, index))
		if errors.Is(err, kv.ErrNotFound) { // Store.Read detects the short result
			break
		}
		if err != nil {
			return nil, err
		}
		found.Data = append(found.Data, block...)
	}

	return found, nil
}

// trashPageSize is the maximum number of objects that OpTrash returns.
const trashPageSize = 64

// listTrash returns a page of the objects that have been in the trash for at least req.Age milliseconds, or whose Since is 0. If
// more objects remain, the result's Wait is the time until the next one is due.
func listTrash(v *fsm.View, req *state.ReadTrash) (*state.Trash, error) {
	found := &state.Trash{}
	after := ""
	if req.After != nil {
		after = trashKey(req.After)
	}

	err := trash.Each(v, after, func(key string, row *state.Discarded) bool {
		since := int64(binary.BigEndian.Uint64([]byte(key[:timeSize])))
		wait := since + req.Age - int64(v.Now())
		if since == 0 {
			wait = 0
		}

		if wait > 0 || len(found.Objects) == trashPageSize {
			found.Wait = new(max(wait, 0))
			return false
		}

		found.Objects = append(found.Objects, &state.Object{Blob: []byte(key[timeSize:]), Since: since, Folder: row.Folder})
		return true
	})
	return found, err
}

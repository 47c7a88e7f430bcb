package activity

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
)

// Durations in milliseconds.
const (
	// FlushedPageRetention is how long pages are kept after a flush, for readers of the event stream and for queries in progress.
	FlushedPageRetention = 10 * 60 * 1000
	// droppedTTL is how long a dropped partition rejects commands. It is much longer than a command can be in flight.
	droppedTTL = 3600 * 1000
)

// trimPrefix starts keys that exist only in the expiry index. It is followed by the partition id and the number of the first page
// to keep.
const trimPrefix = 'x'

func trimKey(partition []byte, below uint64) []byte {
	return binary.BigEndian.AppendUint64(append([]byte{trimPrefix}, partition...), below)
}

func partitionKey(partition []byte) []byte { return append([]byte{partitions.Prefix}, partition...) }

// drop makes a partition reject all operations. Sweeps then delete its rows.
func drop(tx *fsm.Tx, req *state.Ref) (*state.Empty, error) {
	p, err := partitions.GetNoCopy(tx, string(req.Partition))
	if err == nil && p.GetDroppedUntil() == 0 {
		partitions.PutNoCopy(tx, string(req.Partition), &state.Partition{DroppedUntil: int64(tx.Now()) + droppedTTL})
		tx.ExpireAt(partitionKey(req.Partition), tx.Now())
	}
	return &state.Empty{}, err
}

func canSweep(key []byte) bool {
	switch len(key) - 1 - pages.IDSize {
	case 0:
		return key[0] == partitions.Prefix
	case 8:
		return key[0] == trimPrefix
	}
	return blobs.Sweeps(key)
}

func sweep(tx *fsm.Tx, key []byte) error {
	switch {
	case !canSweep(key):
		return message.ErrUnknownKey
	case key[0] == partitions.Prefix:
		return sweepDropped(tx, key[1:])
	case key[0] == trimPrefix:
		done, err := pages.Trim(tx, key[1:1+pages.IDSize], binary.BigEndian.Uint64(key[1+pages.IDSize:]))
		if !done {
			tx.ExpireAt(key, tx.Now())
		}
		return err
	}
	return blobs.Sweep(tx, key)
}

func sweepDropped(tx *fsm.Tx, partition []byte) error {
	p, err := partitions.GetNoCopy(tx, string(partition))
	if err != nil || p.GetDroppedUntil() == 0 {
		return err
	}

	isEmpty, err := deleteBatch(tx, string(partition))
	switch {
	case !isEmpty:
		tx.ExpireAt(partitionKey(partition), tx.Now())
	case p.DroppedUntil > int64(tx.Now()):
		tx.ExpireAt(partitionKey(partition), fsm.Time(p.DroppedUntil))
	default:
		partitions.Delete(tx, string(partition))
	}

	return err
}

// deleteBatchSize is the number of rows per table that one sweep deletes. It is small so as not to delay the shard's other commands.
const deleteBatchSize = 256

// deleteBatch deletes a batch of a dropped partition's rows from each table, and reports whether none remain.
func deleteBatch(tx *fsm.Tx, partition string) (isEmpty bool, _ error) {
	blobIDs, filesErr := files.FirstKeys(tx, partition, deleteBatchSize)
	deviceKeys, devicesErr := devices.FirstKeys(tx, partition, deleteBatchSize)
	noTombstones, markersErr := tombstoneRows.DeleteFirst(tx, partition, deleteBatchSize)
	noRejections, rejectionsErr := rejections.DeleteFirst(tx, partition, deleteBatchSize)
	if err := cmp.Or(filesErr, devicesErr, markersErr, rejectionsErr); err != nil {
		return false, err
	}

	for _, blob := range blobIDs {
		if err := dropFile(tx, partition, blob); err != nil {
			return false, err
		}
	}

	for _, hashes := range deviceKeys {
		devices.Delete(tx, partition+hashes)
		links.Delete(tx, partition+hashes[HashSize:])
	}

	hasNoPages, err := pages.Remove(tx, []byte(partition))
	return hasNoPages && noTombstones && noRejections && max(len(blobIDs), len(deviceKeys)) < deleteBatchSize, err
}

// rewind implements fsm.Type.Rewind. It leaves the times of events, links and tombstones unchanged, because they must stay
// comparable with the times inside pages and Parquet files, which it cannot adjust.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	if blobs.Owns(key) {
		return blobs.Rewind(tx, key, r)
	}

	return partitions.Rewind(tx, key, func(p *state.Partition) {
		fsm.RewindTimes(r.Past, &p.OpenedAt, &p.MergedAt)
		fsm.RewindTimes(r.Deadline, &p.DroppedUntil)
	})
}

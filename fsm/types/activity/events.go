package activity

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// appendPage stores a page of events and its links. It wakes the leader when a flush or a rewrite needs to be scheduled.
func appendPage(tx *fsm.Tx, req *state.Append) (*state.Empty, error) {
	p, err := partitionForUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}
	if p.OpenWeight >= MaxWeight {
		return nil, fsm.Errorf(fsm.Exhausted, "too many events wait to be written to files")
	}
	if err := pages.Append(tx, req.Partition, req.Page); err != nil {
		return nil, err
	}

	before := p.OpenWeight
	tombstoneChanges := p.Marked

	for _, l := range req.Links {
		if err := applyLink(tx, string(req.Partition), p, l); err != nil {
			return nil, err
		}
	}

	p.OpenWeight += int64(req.Weight)
	p.Latest = max(p.Latest, req.Latest)
	isFirst := p.OpenedAt == 0
	reachesFlushWeight := before < FlushWeight && p.OpenWeight >= FlushWeight

	if isFirst {
		p.OpenedAt = int64(tx.Now())
	}
	if isFirst || reachesFlushWeight || p.Marked != tombstoneChanges {
		wakeLeader(tx, req.Partition)
	}

	partitions.PutNoCopy(tx, string(req.Partition), p)
	return &state.Empty{}, nil
}

// reject records rejected events in a ring buffer of MaxRejections rows.
func reject(tx *fsm.Tx, req *state.Reject) (*state.Empty, error) {
	p, err := partitionForUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	for _, r := range req.Rejections {
		r.Number = p.Rejected
		p.Rejected++
		ringKey := binary.BigEndian.AppendUint16(nil, uint16(r.Number%MaxRejections))
		rejections.PutNoCopy(tx, string(req.Partition)+string(ringKey), r)
	}

	partitions.PutNoCopy(tx, string(req.Partition), p)
	return &state.Empty{}, nil
}

// flush requests that the leader write the partition's open pages to Parquet files.
func flush(tx *fsm.Tx, req *state.Ref) (*state.Partition, error) {
	p, err := partitionForUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	p.FlushesWanted++
	partitions.PutNoCopy(tx, string(req.Partition), p)
	wakeLeader(tx, req.Partition)
	return p, nil
}

// replace atomically adds and drops Parquet files of a partition. It is the only command that does so. The version check
// ensures that the sender has seen all earlier changes, so a deposed leader can neither flush pages twice nor add a file with
// events that an erasure has already removed from the other files.
func replace(tx *fsm.Tx, req *state.Replace) (*state.Replaced, error) {
	p, err := partitions.GetNoCopy(tx, string(req.Partition))
	if err != nil {
		return nil, err
	}

	isCurrent := p != nil && p.DroppedUntil == 0 && p.Version == req.Version && !req.Abandons
	accepted, err := blobs.KeepOrDiscard(tx, req.Add, isCurrent)
	if err != nil {
		return nil, err
	}
	if !accepted {
		return &state.Replaced{}, nil
	}

	for _, f := range req.Add {
		files.PutNoCopy(tx, string(req.Partition)+string(f.Blob), f)
		addStoredBytes(p, int64(f.Bytes))
	}

	for _, blob := range req.Drop {
		f, err := files.GetNoCopy(tx, string(req.Partition)+string(blob))
		if err != nil {
			return nil, err
		}

		addStoredBytes(p, -int64(f.GetBytes()))
		if err := dropFile(tx, string(req.Partition), string(blob)); err != nil {
			return nil, err
		}
	}

	if err := advanceFlushed(tx, p, req); err != nil {
		return nil, err
	}

	p.Version++
	p.Applied = max(p.Applied, req.Applied)
	p.FlushesDone = max(p.FlushesDone, req.FlushesDone)
	if req.Merged {
		p.MergedAt = int64(tx.Now())
	}

	partitions.PutNoCopy(tx, string(req.Partition), p)
	return &state.Replaced{Accepted: true, Partition: p}, nil
}

func dropFile(tx *fsm.Tx, partition, blob string) error {
	files.Delete(tx, partition+blob)
	return blobs.Drop(tx, []byte(blob))
}

// advanceFlushed advances the position up to which the partition's pages have been flushed to files.
func advanceFlushed(tx *fsm.Tx, p *state.Partition, req *state.Replace) error {
	head, err := pages.Head(tx, req.Partition)
	if err != nil || req.Sealed <= p.Sealed {
		return err
	}

	p.Sealed = min(req.Sealed, head.GetNext())
	if inject.On(inject.FlushUnread) {
		p.Sealed = min(p.Sealed+1, head.GetNext())
	}

	p.OpenWeight, p.OpenedAt = max(p.OpenWeight-req.SealedWeight, 0), int64(tx.Now())
	if p.Sealed >= head.GetNext() {
		p.OpenWeight = 0
		p.OpenedAt = 0
	}

	tx.ExpireAt(trimKey(req.Partition, p.Sealed), tx.Now()+FlushedPageRetention)
	return nil
}

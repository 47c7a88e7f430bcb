package activity

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

func appendPage(tx *fsm.Tx, q *state.Append) (*state.Empty, error) {
	p, err := openToChange(tx, q.Partition)
	if err != nil {
		return nil, err
	}
	if p.OpenWeight >= MaxWeight {
		return nil, fsm.Errorf(fsm.Exhausted, "too many events wait to be written to files")
	}
	if err := pages.Append(tx, q.Partition, q.Page); err != nil {
		return nil, err
	}

	before := p.OpenWeight
	marked := p.Marked

	for _, l := range q.Links {
		if err := link(tx, string(q.Partition), p, l); err != nil {
			return nil, err
		}
	}

	p.OpenWeight += int64(q.Weight)
	p.Latest = max(p.Latest, q.Latest)
	isFirst := p.OpenedAt == 0
	fillsUp := before < SealWeight && p.OpenWeight >= SealWeight

	if isFirst {
		p.OpenedAt = int64(tx.Now())
	}
	if isFirst || fillsUp || p.Marked != marked {
		wakeLeader(tx, q.Partition)
	}

	partitions.Keep(tx, string(q.Partition), p)
	return &state.Empty{}, nil
}

func reject(tx *fsm.Tx, q *state.Reject) (*state.Empty, error) {
	p, err := openToChange(tx, q.Partition)
	if err != nil {
		return nil, err
	}

	for _, r := range q.Rejections {
		r.Number = p.Rejected
		p.Rejected++
		place := binary.BigEndian.AppendUint16(nil, uint16(r.Number%MaxRejections))
		rejections.Keep(tx, string(q.Partition)+string(place), r)
	}

	partitions.Keep(tx, string(q.Partition), p)
	return &state.Empty{}, nil
}

// flush asks the leader to bring the files up to date.
func flush(tx *fsm.Tx, q *state.Ref) (*state.Partition, error) {
	p, err := openToChange(tx, q.Partition)
	if err != nil {
		return nil, err
	}

	p.FlushesWanted++
	partitions.Keep(tx, string(q.Partition), p)
	wakeLeader(tx, q.Partition)
	return p, nil
}

// replace is the only command that changes files. Its version makes sure that the sender has seen all earlier changes, so a
// deposed leader can neither seal pages twice nor add a file that lacks an applied deletion.
func replace(tx *fsm.Tx, q *state.Replace) (*state.Replaced, error) {
	p, err := partitions.Borrow(tx, string(q.Partition))
	if err != nil {
		return nil, err
	}

	accepted := p != nil && p.DroppedUntil == 0 && p.Version == q.Version && !q.Abandons
	for _, f := range q.Add {
		isStaged, err := blobs.CanKeep(tx, f.Blob, int64(f.Bytes))
		if err != nil {
			return nil, err
		}
		accepted = accepted && isStaged
	}

	if !accepted {
		return &state.Replaced{}, discard(tx, q.Add)
	}

	for _, f := range q.Add {
		if _, err := blobs.Keep(tx, f.Blob, int64(f.Bytes)); err != nil {
			return nil, err
		}
		files.Keep(tx, string(q.Partition)+string(f.Blob), f)
		countBytes(p, int64(f.Bytes))
	}

	for _, blob := range q.Drop {
		f, err := files.Borrow(tx, string(q.Partition)+string(blob))
		if err != nil {
			return nil, err
		}

		countBytes(p, -int64(f.GetBytes()))
		if err := dropFile(tx, string(q.Partition), string(blob)); err != nil {
			return nil, err
		}
	}

	if err := seal(tx, p, q); err != nil {
		return nil, err
	}

	p.Version++
	p.Applied = max(p.Applied, q.Applied)
	p.FlushesDone = max(p.FlushesDone, q.FlushesDone)
	if q.Merged {
		p.MergedAt = int64(tx.Now())
	}

	partitions.Keep(tx, string(q.Partition), p)
	return &state.Replaced{Accepted: true, Partition: p}, nil
}

func discard(tx *fsm.Tx, list []*state.File) error {
	for _, f := range list {
		if err := blobs.Discard(tx, f.Blob); err != nil {
			return err
		}
	}
	return nil
}

func dropFile(tx *fsm.Tx, partition, blob string) error {
	files.Delete(tx, partition+blob)
	return blobs.Drop(tx, []byte(blob))
}

// seal moves the sealed position.
func seal(tx *fsm.Tx, p *state.Partition, q *state.Replace) error {
	head, err := pages.Head(tx, q.Partition)
	if err != nil || q.Sealed <= p.Sealed {
		return err
	}

	p.Sealed = min(q.Sealed, head.GetNext())
	if inject.On(inject.SealUnread) {
		p.Sealed = min(p.Sealed+1, head.GetNext())
	}

	p.OpenWeight, p.OpenedAt = max(p.OpenWeight-q.SealedWeight, 0), int64(tx.Now())
	if p.Sealed >= head.GetNext() {
		p.OpenWeight = 0
		p.OpenedAt = 0
	}

	tx.ExpireAt(trimKey(q.Partition, p.Sealed), tx.Now()+SealedPagesFor)
	return nil
}

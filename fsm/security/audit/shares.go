package audit

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// shares has one row (a share) for each principal and partition, which tracks the space that the principal's audit records use
// there. The row exists only while there are such records.
var shares = message.Table[pb.LogShare, *pb.LogShare]{Prefix: 's'}

func shareKey(p *pb.Partition, principal string) string {
	return string(binary.AppendUvarint([]byte(p.Kind+"/"+p.Area+"\x00"), uint64(len(principal)))) + principal
}

// shareIndexKey returns a record's key in its share's index, which sorts oldest first.
func shareIndexKey(share string, id uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte("o"+share), id)
}

// sizeKey returns a share's key in its partition's size index, which sorts largest first. Sizes are rounded down to KiB, so that
// most writes leave the key unchanged.
func sizeKey(p *pb.Partition, size uint32, principal string) []byte {
	return append(binary.BigEndian.AppendUint32([]byte("z"+p.Kind+"/"+p.Area+"\x00"), ^(size>>10)), principal...)
}

func addToShare(tx *fsm.Tx, p *pb.Partition, r *pb.AuditRecord) error {
	key := shareKey(p, r.Principal)
	s, err := shares.Get(tx, key)
	if err != nil {
		return err
	}

	s = cmp.Or(s, &pb.LogShare{FirstId: r.Id})
	s.FirstId = min(s.FirstId, r.Id)
	tx.Set(shareIndexKey(key, r.Id), []byte{0})
	resizeShare(tx, p, r.Principal, s, s.Bytes+uint32(r.SizeVT()))
	return nil
}

func removeFromShare(tx *fsm.Tx, p *pb.Partition, r *pb.AuditRecord) error {
	key := shareKey(p, r.Principal)
	s, err := shares.Get(tx, key)
	if s == nil {
		return err
	}

	tx.Delete(shareIndexKey(key, r.Id))
	resizeShare(tx, p, r.Principal, s, s.Bytes-min(s.Bytes, uint32(r.SizeVT())))
	return nil
}

// resizeShare sets a share's size in bytes and updates the size index. A share of size 0 is deleted.
func resizeShare(tx *fsm.Tx, p *pb.Partition, principal string, s *pb.LogShare, size uint32) {
	from := sizeKey(p, s.Bytes, principal)
	to := sizeKey(p, size, principal)

	if size == 0 {
		tx.Delete(from)
		shares.Delete(tx, shareKey(p, principal))
		return
	}

	if s.Bytes == 0 || !bytes.Equal(from, to) {
		tx.Delete(from)
		tx.Set(to, []byte{0})
	}

	s.Bytes = size
	shares.PutNoCopy(tx, shareKey(p, principal), s)
}

// evict deletes the oldest record of the largest share. It writes at most one eviction record per share per day. Otherwise a
// flood would also fill the partition of eviction records, and push out the records that reveal the flood.
func evict(tx *fsm.Tx, h *pb.LogHead, p *pb.Partition) error {
	lower := sizeKey(p, math.MaxUint32, "")
	largest, err := firstKey(tx, lower, sizeKey(p, 0, "\xff")) // 0xff sorts after any valid UTF-8 name
	if largest == nil {
		return err
	}

	key := shareKey(p, string(largest[len(lower):]))
	s, err := shares.Get(tx, key)
	if s == nil {
		return err
	}

	r, err := firstIndexedRecord(tx, shareIndexKey(key, s.FirstId), shareIndexKey(key, math.MaxUint64))
	if r == nil {
		return err
	}

	recordEviction := p.Kind != Eviction && s.NextNotice <= int64(tx.Now())
	if recordEviction {
		s.NextNotice = int64(tx.Now()) + dayMillis
	}

	s.FirstId = r.Id
	shares.PutNoCopy(tx, key, s)
	p.Evicted++
	if err := remove(tx, p, r); err != nil || !recordEviction {
		return err
	}
	return put(tx, h, &pb.AuditRecord{Kind: Eviction, Principal: r.Principal, Person: r.Person, Area: p.Area, Operation: "Evict", Target: p.Kind})
}

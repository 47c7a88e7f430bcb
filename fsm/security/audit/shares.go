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

// A share tracks the records of one principal in one partition. Its row exists only while there are such records.
var shares = message.Table[pb.LogShare, *pb.LogShare]{Prefix: 's'}

func shareKey(p *pb.Partition, principal string) string {
	return string(binary.AppendUvarint([]byte(p.Kind+"/"+p.Area+"\x00"), uint64(len(principal)))) + principal
}

// ownKey orders the ids of a share oldest first.
func ownKey(share string, id uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte("o"+share), id)
}

// sizeKey orders the shares of a partition largest first, by whole KiB.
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
	tx.Set(ownKey(key, r.Id), []byte{0})
	resize(tx, p, r.Principal, s, s.Bytes+uint32(r.SizeVT()))
	return nil
}

func removeFromShare(tx *fsm.Tx, p *pb.Partition, r *pb.AuditRecord) error {
	key := shareKey(p, r.Principal)
	s, err := shares.Get(tx, key)
	if s == nil {
		return err
	}

	tx.Delete(ownKey(key, r.Id))
	resize(tx, p, r.Principal, s, s.Bytes-min(s.Bytes, uint32(r.SizeVT())))
	return nil
}

func resize(tx *fsm.Tx, p *pb.Partition, principal string, s *pb.LogShare, size uint32) {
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
	shares.Keep(tx, shareKey(p, principal), s)
}

// evict deletes the oldest record of the largest share. It writes at most one eviction record per share and day, so that a flood
// cannot evict the evidence of itself.
func evict(tx *fsm.Tx, h *pb.LogHead, p *pb.Partition) error {
	lower := sizeKey(p, math.MaxUint32, "")
	largest, err := firstKey(tx, lower, sizeKey(p, 0, "\xff")) // after all UTF-8
	if largest == nil {
		return err
	}

	key := shareKey(p, string(largest[len(lower):]))
	s, err := shares.Get(tx, key)
	if s == nil {
		return err
	}

	r, err := first(tx, ownKey(key, s.FirstId), ownKey(key, math.MaxUint64))
	if r == nil {
		return err
	}

	notice := p.Kind != Eviction && s.NextNotice <= int64(tx.Now())
	if notice {
		s.NextNotice = int64(tx.Now()) + day
	}

	s.FirstId = r.Id
	shares.Keep(tx, key, s)
	p.Evicted++
	if err := remove(tx, p, r); err != nil || !notice {
		return err
	}
	return put(tx, h, &pb.AuditRecord{Kind: Eviction, Principal: r.Principal, Person: r.Person, Area: p.Area, Operation: "Evict", Target: p.Kind})
}

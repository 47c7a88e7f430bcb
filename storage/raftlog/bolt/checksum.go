package bolt

import (
	"encoding/binary"
	"hash/crc32"
	"slices"

	"github.com/hashicorp/raft"
)

// BoltDB has no checksums, so a flipped bit in an entry or in a vote would go unnoticed. Therefore each entry and each
// value has its own CRC-32C, which also covers the group and the index or key. An entry's checksum is at the end of its
// extensions, a field that hashicorp/raft leaves to such layers. A value's checksum follows the value. One kind of
// damage is not detected: a changed page number that leads to an older version of the page, which may still be in the
// file.
const sumBytes = crc32.Size

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (l *log) sum(e *raft.Log, extensions []byte) uint32 {
	b := make([]byte, 0, 64)
	b = binary.BigEndian.AppendUint32(b, l.group)
	b = binary.BigEndian.AppendUint64(b, e.Index)
	b = binary.BigEndian.AppendUint64(b, e.Term)
	b = append(b, byte(e.Type))
	b = binary.BigEndian.AppendUint64(b, uint64(len(extensions)))
	sum := crc32.Checksum(b, castagnoli)
	return crc32.Update(crc32.Update(sum, castagnoli, extensions), castagnoli, e.Data)
}

// seal returns the entry as it is stored, with its checksum.
func (l *log) seal(e *raft.Log) raft.Log {
	sealed := *e
	sealed.Extensions = binary.BigEndian.AppendUint32(slices.Clip(e.Extensions), l.sum(e, e.Extensions))
	return sealed
}

// open checks a stored entry and removes its checksum.
func (l *log) open(index uint64, e *raft.Log) error {
	n := len(e.Extensions) - sumBytes
	if n < 0 || e.Index != index || binary.BigEndian.Uint32(e.Extensions[n:]) != l.sum(e, e.Extensions[:n]) {
		return l.corrupt("checksum of entry %d", index)
	}

	if e.Extensions = e.Extensions[:n:n]; n == 0 {
		e.Extensions = nil
	}
	return nil
}

func (l *log) valueSum(key, value []byte) uint32 {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, 64), l.group)
	b = binary.BigEndian.AppendUint64(b, uint64(len(key)))
	return crc32.Update(crc32.Checksum(append(b, key...), castagnoli), castagnoli, value)
}

func (l *log) sealValue(key, value []byte) []byte {
	return binary.BigEndian.AppendUint32(slices.Clip(value), l.valueSum(key, value))
}

func (l *log) openValue(key, stored []byte) ([]byte, error) {
	n := len(stored) - sumBytes
	if n < 0 || binary.BigEndian.Uint32(stored[n:]) != l.valueSum(key, stored[:n]) {
		return nil, l.corrupt("checksum of %q", key)
	}
	return stored[:n:n], nil
}

// verify reads all entries, so that a node finds damage when it starts and not when it needs an entry.
func (l *log) verify(entries []uint64) error {
	for _, index := range entries {
		if err := l.GetLog(index, new(raft.Log)); err != nil {
			return err
		}
	}
	return nil
}

// keyTerm is the key under which hashicorp/raft stores the current term.
const keyTerm = "CurrentTerm"

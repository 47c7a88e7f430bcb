package bolt

import (
	"encoding/binary"
	"hash/crc32"
	"slices"

	"github.com/hashicorp/raft"
)

// BoltDB does not checksum its data pages, so a flipped bit in an entry or a vote would go unnoticed. Each entry and
// each stable store value therefore carries a CRC-32C, which also covers the group and the index or key. An entry's checksum
// is appended to its Extensions, a field that hashicorp/raft reserves for middleware. A value's checksum is appended to
// the value.
//
// One kind of corruption is not detected: a changed page number that points to a stale version of the same page, which
// may still be in the file.
const sumBytes = crc32.Size

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (l *log) entryChecksum(e *raft.Log, extensions []byte) uint32 {
	b := make([]byte, 0, 64)
	b = binary.BigEndian.AppendUint32(b, l.group)
	b = binary.BigEndian.AppendUint64(b, e.Index)
	b = binary.BigEndian.AppendUint64(b, e.Term)
	b = append(b, byte(e.Type))
	b = binary.BigEndian.AppendUint64(b, uint64(len(extensions)))
	sum := crc32.Checksum(b, castagnoli)
	return crc32.Update(crc32.Update(sum, castagnoli, extensions), castagnoli, e.Data)
}

// addChecksum returns the entry as it is stored, with its checksum.
func (l *log) addChecksum(e *raft.Log) raft.Log {
	stored := *e
	stored.Extensions = binary.BigEndian.AppendUint32(slices.Clip(e.Extensions), l.entryChecksum(e, e.Extensions))
	return stored
}

// stripChecksum verifies the checksum of a stored entry and removes it.
func (l *log) stripChecksum(index uint64, e *raft.Log) error {
	n := len(e.Extensions) - sumBytes
	if n < 0 || e.Index != index || binary.BigEndian.Uint32(e.Extensions[n:]) != l.entryChecksum(e, e.Extensions[:n]) {
		return l.corrupt("checksum of entry %d", index)
	}

	e.Extensions = e.Extensions[:n:n]
	if n == 0 {
		e.Extensions = nil
	}
	return nil
}

func (l *log) valueChecksum(key, value []byte) uint32 {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, 64), l.group)
	b = binary.BigEndian.AppendUint64(b, uint64(len(key)))
	return crc32.Update(crc32.Checksum(append(b, key...), castagnoli), castagnoli, value)
}

func (l *log) addValueChecksum(key, value []byte) []byte {
	return binary.BigEndian.AppendUint32(slices.Clip(value), l.valueChecksum(key, value))
}

func (l *log) stripValueChecksum(key, stored []byte) ([]byte, error) {
	n := len(stored) - sumBytes
	if n < 0 || binary.BigEndian.Uint32(stored[n:]) != l.valueChecksum(key, stored[:n]) {
		return nil, l.corrupt("checksum of %q", key)
	}
	return stored[:n:n], nil
}

// verifyEntries reads every entry, so that corruption is detected at startup rather than when the entry is needed.
func (l *log) verifyEntries(entries []uint64) error {
	for _, index := range entries {
		if err := l.GetLog(index, new(raft.Log)); err != nil {
			return err
		}
	}
	return nil
}

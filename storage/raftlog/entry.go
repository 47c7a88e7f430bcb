package raftlog

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// A stored Raft log entry has these fields:
//
//	version      1 byte
//	checksum     4 bytes, little-endian: CRC-32C of the group, the index and all following fields
//	type         1 byte
//	term         uvarint
//	appended at  varint: Unix nanoseconds, or 0 if unset
//	extensions   uvarint length, then the bytes
//	data         the remaining bytes
const (
	entryVersion = 1
	entryHeader  = 5 // bytes of version and checksum
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// checksum returns the CRC-32C of an entry. It also covers the group ID and the index, so that an entry stored under the
// wrong key is detected.
func checksum(group uint32, index uint64, rest []byte) uint32 {
	var where [12]byte
	binary.BigEndian.PutUint32(where[:], group)
	binary.BigEndian.PutUint64(where[4:], index)
	return crc32.Update(crc32.Checksum(where[:], castagnoli), castagnoli, rest)
}

// appendEntry appends the stored form of l to dst.
func appendEntry(dst []byte, group uint32, l *raft.Log) []byte {
	start := len(dst)
	dst = append(dst, entryVersion, 0, 0, 0, 0, byte(l.Type))
	dst = binary.AppendUvarint(dst, l.Term)

	var at int64
	if !l.AppendedAt.IsZero() {
		at = l.AppendedAt.UnixNano()
	}
	dst = binary.AppendVarint(dst, at)

	dst = binary.AppendUvarint(dst, uint64(len(l.Extensions)))
	dst = append(dst, l.Extensions...)
	dst = append(dst, l.Data...)

	binary.LittleEndian.PutUint32(dst[start+1:], checksum(group, l.Index, dst[start+entryHeader:]))
	return dst
}

// decodeEntry parses a stored entry into out, whose slices alias b.
func decodeEntry(b []byte, group uint32, index uint64, out *raft.Log) error {
	if len(b) <= entryHeader {
		return fmt.Errorf("%w: %d bytes", ErrCorrupt, len(b))
	}
	if b[0] != entryVersion {
		return fmt.Errorf("%w: entry has format %d, this version reads only format %d", ErrCorrupt, b[0], entryVersion)
	}

	rest := b[entryHeader:]
	if binary.LittleEndian.Uint32(b[1:]) != checksum(group, index, rest) {
		return fmt.Errorf("%w: checksum does not match", ErrCorrupt)
	}

	d := wire.NewDecoder(rest)
	l := raft.Log{Index: index, Type: raft.LogType(d.Byte()), Term: d.Uvarint()}
	at := d.Varint()
	extensions := d.Bytes(d.Count(1))
	if d.Failed() {
		return fmt.Errorf("%w: invalid term, time or extensions", ErrCorrupt)
	}

	if at != 0 {
		l.AppendedAt = time.Unix(0, at)
	}
	if len(extensions) > 0 {
		l.Extensions = extensions
	}

	l.Data = d.Rest()
	*out = l
	return nil
}

package raftlog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// A crash can leave a torn write at the end of the newest write-ahead log (WAL), so Pebble stops replaying that WAL at
// the first unreadable record. Corruption of synced records looks the same, and would silently drop acknowledged entries.
//
// To tell the two apart, every sync first appends a numbered sync mark. A mark is written only after the previous sync has
// completed. So if two marks follow an unreadable record, that record had been synced, and is corrupt rather than torn.
// After a crash, corruption beyond the second-to-last mark goes undetected. A clean shutdown ends the WAL with two marks,
// so that all corruption is detected.

// markName is the prefix of a sync mark. It is followed by the sync's number (8 bytes, little-endian).
const markName = "holdfast sync mark"

func appendMark(b []byte, n uint64) []byte {
	return binary.LittleEndian.AppendUint64(append(b, markName...), n)
}

// batchHeader is the size of the header of a Pebble batch: a sequence number and a count.
const batchHeader = 8 + 4

// logDataKind is Pebble's record kind for LogData, which is written to the WAL but not to the memtable.
const logDataKind = 3

// readMark returns the sync number stored in a WAL record, or 0 if the record is not a sync mark.
func readMark(b []byte) uint64 {
	const size = len(markName) + 8
	if len(b) != batchHeader+2+size || b[batchHeader] != logDataKind || int(b[batchHeader+1]) != size {
		return 0
	}

	name := b[batchHeader+2:][:len(markName)]
	number := b[batchHeader+2+len(markName):]
	if string(name) != markName {
		return 0
	}
	return binary.LittleEndian.Uint64(number)
}

// verifyWAL checks the newest WAL in dir for corruption that Pebble would mistake for a torn write.
func verifyWAL(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	newest := uint64(0)
	for _, name := range names {
		if number, err := strconv.ParseUint(strings.TrimSuffix(name, ".log"), 10, 64); err == nil && isLog(name) {
			newest = max(newest, number)
		}
	}

	if newest == 0 {
		return nil
	}

	path := fs.PathJoin(dir, fmt.Sprintf("%06d.log", newest))
	f, err := fs.Open(path)
	if err != nil {
		return err
	}

	b, err := io.ReadAll(f)
	if err := errors.Join(err, f.Close()); err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}

	lastReadable := lastMark(newReader(record.NewReader, bytes.NewReader(b), newest))
	if countMarksAfter(b, uint32(newest), lastReadable) > 1 {
		return fmt.Errorf("%w: %s is damaged: records that were synced cannot be read", ErrCorrupt, path)
	}
	return nil
}

// newReader calls record.NewReader for the WAL with the given number. It is generic because Pebble does not export
// the number's type.
func newReader[N ~uint64](reader func(io.Reader, N) *record.Reader, r io.Reader, number uint64) *record.Reader {
	return reader(r, N(number))
}

// lastMark reads records until the first error, as Pebble's recovery does. It returns the number of the last sync mark seen, or 0.
func lastMark(r *record.Reader) uint64 {
	last := uint64(0)
	for {
		next, err := r.Next()
		if err != nil {
			return last
		}

		b, err := io.ReadAll(next)
		if err != nil {
			return last
		}

		if mark := readMark(b); mark > 0 {
			last = mark
		}
	}
}

// The chunk types of Pebble's WAL format that hold a complete record.
const (
	recyclableFullChunk = 5
	walSyncFullChunk    = 9 // the header also has the synced offset
)

// countMarksAfter counts the intact marks in b that are numbered higher than last. Record boundaries are unknown after
// corruption, so it tries every byte offset. A recycled file may still contain records of an older WAL; these are
// skipped because they do not carry this WAL's file number, which is passed as number.
func countMarksAfter(b []byte, number uint32, last uint64) int {
	const checksum, length, kind, log = 0, 4, 6, 7 // offsets in a record's header
	marks := 0
	for i := 0; i+log+4 <= len(b); i++ {
		var header int
		switch b[i+kind] {
		case recyclableFullChunk:
			header = log + 4
		case walSyncFullChunk:
			header = log + 4 + 8
		default:
			continue
		}

		end := i + header + int(binary.LittleEndian.Uint16(b[i+length:]))
		if binary.LittleEndian.Uint32(b[i+log:]) != number || i+header > len(b) || end > len(b) {
			continue
		}

		mark := readMark(b[i+header : end])
		if mark > last && binary.LittleEndian.Uint32(b[i+checksum:]) == recordChecksum(b[i+kind:end]) {
			marks++
		}
	}

	return marks
}

// recordChecksum returns the checksum of a record, masked as in LevelDB's log format.
func recordChecksum(b []byte) uint32 {
	c := crc32.Checksum(b, castagnoli)
	return (c>>15 | c<<17) + 0xa282ead8
}

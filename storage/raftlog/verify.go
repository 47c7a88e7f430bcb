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

// A crash can leave an incomplete end of the newest write-ahead log, so Pebble ignores what it cannot read there.
// Damage to synced records looks the same, and acknowledged entries would be lost silently. Therefore each sync first
// writes a mark to the log. A mark is only written after the previous sync has ended, so if two marks follow an
// unreadable part, that part was on disk and is damaged. After a crash, damage after the last mark but one is not
// detected. A clean shutdown writes two marks at the end, so that all damage is detected.

// markName begins a mark. The number of the sync follows.
const markName = "holdfast sync mark"

func appendMark(b []byte, n uint64) []byte {
	return binary.LittleEndian.AppendUint64(append(b, markName...), n)
}

// batchHeader is the size of the header of a Pebble batch: a sequence number and a count.
const batchHeader = 8 + 4

// logDataKind is the kind of a batch's data that is only written to the log.
const logDataKind = 3

// readMark returns the number of the mark in a record, or 0 if the record is no mark.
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

// verify looks for damage in the newest write-ahead log of dir that Pebble would take for the effect of a crash.
func verify(fs vfs.FS, dir string) error {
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

	if behind := marksBehind(b, uint32(newest), lastMark(newReader(record.NewReader, bytes.NewReader(b), newest))); behind > 1 {
		return fmt.Errorf("%w: %s is damaged: records that were synced cannot be read", ErrCorrupt, path)
	}
	return nil
}

// newReader calls record.NewReader for the log with the given number. Pebble does not export the number's type.
func newReader[N ~uint64](reader func(io.Reader, N) *record.Reader, r io.Reader, number uint64) *record.Reader {
	return reader(r, N(number))
}

// lastMark reads records like Pebble at a start, and returns the last mark that it reaches, or 0 if there is none.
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

// marksBehind counts the marks after the given one. After damage it is unknown where the next record begins, so it
// looks for marks at every byte. The file may still contain records of an older log, which have another log number.
func marksBehind(b []byte, number uint32, last uint64) int {
	const checksum, length, kind, log = 0, 4, 6, 7 // offsets in a record's header
	marks := 0
	for i := 0; i+log+4 <= len(b); i++ {
		var header int
		switch b[i+kind] {
		case 5: // a complete record
			header = log + 4
		case 9: // a complete record that also says how far the log was synced
			header = log + 4 + 8
		default:
			continue
		}

		end := i + header + int(binary.LittleEndian.Uint16(b[i+length:]))
		if binary.LittleEndian.Uint32(b[i+log:]) != number || i+header > len(b) || end > len(b) {
			continue
		}

		mark := readMark(b[i+header : end])
		if mark > last && binary.LittleEndian.Uint32(b[i+checksum:]) == sum(b[i+kind:end]) {
			marks++
		}
	}

	return marks
}

// sum returns the checksum of a record, masked as in LevelDB's log format.
func sum(b []byte) uint32 {
	c := crc32.Checksum(b, castagnoli)
	return (c>>15 | c<<17) + 0xa282ead8
}

// Package wire encodes and decodes the primitives of Holdfast's binary formats, which are used in the Raft log, on disk
// and between nodes. It imports no other Holdfast package.
package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// ErrCorrupt is returned, wrapped, for malformed input.
var ErrCorrupt = errors.New("corrupt data")

// Decoder reads values that were encoded with the Append functions of encoding/binary and of this package. Errors are
// sticky: after a failure every read returns a zero value, so callers need to check only once, with Finish or Failed.
type Decoder struct {
	b   []byte
	bad bool
}

// NewDecoder returns a Decoder of b. The slices that Bytes returns alias b.
func NewDecoder(b []byte) Decoder { return Decoder{b: b} }

// Fail marks the input as malformed.
func (d *Decoder) Fail() {
	d.bad = true
	d.b = nil
}

// Failed reports whether the input was malformed or too short.
func (d *Decoder) Failed() bool { return d.bad }

// Rest returns the bytes that were not read yet.
func (d *Decoder) Rest() []byte { return d.b }

// Skip advances the decoder to rest, which must be a suffix of Rest. Use it after other code has parsed a prefix of
// Rest.
func (d *Decoder) Skip(rest []byte) { d.b = rest }

// Byte reads one byte.
func (d *Decoder) Byte() byte {
	if len(d.b) == 0 {
		d.Fail()
		return 0
	}

	v := d.b[0]
	d.b = d.b[1:]
	return v
}

// Bytes reads n bytes. The result aliases the input.
func (d *Decoder) Bytes(n int) []byte {
	if n < 0 || n > len(d.b) {
		d.Fail()
		return nil
	}

	v := d.b[:n:n]
	d.b = d.b[n:]
	return v
}

// Uint64 reads eight bytes, little-endian.
func (d *Decoder) Uint64() uint64 {
	b := d.Bytes(8)
	if b == nil {
		return 0
	}
	return binary.LittleEndian.Uint64(b)
}

// Uvarint reads an unsigned varint.
func (d *Decoder) Uvarint() uint64 {
	v, n := binary.Uvarint(d.b)
	if n <= 0 {
		d.Fail()
		return 0
	}

	d.b = d.b[n:]
	return v
}

// Uint32 reads an unsigned varint that must fit 32 bits.
func (d *Decoder) Uint32() uint32 {
	v := d.Uvarint()
	if v > 1<<32-1 {
		d.Fail()
		return 0
	}
	return uint32(v)
}

// InRange reads an unsigned varint that must be within [low, high]. low must not be negative. After a failure it returns low.
func (d *Decoder) InRange(low, high int64) int64 {
	v := d.Uvarint()
	if v < uint64(low) || v > uint64(high) {
		d.Fail()
		return low
	}
	return int64(v)
}

// Varint reads a signed varint.
func (d *Decoder) Varint() int64 {
	v, n := binary.Varint(d.b)
	if n <= 0 {
		d.Fail()
		return 0
	}

	d.b = d.b[n:]
	return v
}

// Text reads a string that is prefixed with its length as a uvarint. The result does not alias the input.
func (d *Decoder) Text() string { return string(d.Bytes(d.Count(1))) }

// Count reads the number of items that follow, each of at least size bytes. It fails if the input is too short for
// them, so that a forged count cannot make the caller allocate too much memory.
func (d *Decoder) Count(size int) int {
	n := d.Uvarint()
	if n > uint64(len(d.b)/size) {
		d.Fail()
		return 0
	}
	return int(n)
}

// CountUpTo is like Count, but also fails if there are more than limit items.
func (d *Decoder) CountUpTo(limit, size int) int {
	n := d.Count(size)
	if n > limit {
		d.Fail()
		return 0
	}
	return n
}

// Finish returns an error that wraps ErrCorrupt if the input was malformed or has unread bytes. The parameter what describes
// the decoded object, for the error message.
func (d *Decoder) Finish(what string) error {
	if d.bad || len(d.b) != 0 {
		return fmt.Errorf("%w: %s", ErrCorrupt, what)
	}
	return nil
}

// AppendText appends s so that Text can read it.
func AppendText(dst []byte, s string) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(s))), s...)
}

// Bit returns b if set is true, and 0 otherwise. Use it to encode a boolean, or to combine flags into a byte.
func Bit(set bool, b byte) byte {
	if set {
		return b
	}
	return 0
}

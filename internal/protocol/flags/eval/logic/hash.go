package logic

import (
	"cmp"
	"encoding/binary"
	"maps"
	"math"
	"math/bits"
	"slices"
)

// First bytes of CBOR items (RFC 8949).
const (
	cborUnsigned = 0x00
	cborNegative = 0x20
	cborString   = 0x60
	cborList     = 0x80
	cborObject   = 0xa0
	cborFalse    = 0xf4
	cborTrue     = 0xf5
	cborNull     = 0xf6
	cborFloat16  = 0xf9
	cborFloat32  = 0xfa
	cborFloat64  = 0xfb
)

// appendCBOR appends the deterministic encoding of v (RFC 8949 §4.2.1), with whole numbers as integers. A CBOR library
// would allocate, and would not charge its work to the evaluation's step budget.
func (m *Machine) appendCBOR(b []byte, v any) []byte {
	m.depth++
	defer func() { m.depth-- }()

	switch v := m.read(v).(type) {
	case nil:
		return append(b, cborNull)
	case bool:
		if v {
			return append(b, cborTrue)
		}
		return append(b, cborFalse)
	case string:
		return appendString(b, v)
	case []any:
		b = appendHead(b, cborList, uint64(len(v)))
		for i := 0; i < len(v) && m.err == nil; i++ {
			b = m.appendCBOR(b, v[i])
		}
		return b
	case map[string]any:
		if !m.Spend(memberCost * len(v)) {
			return b
		}

		b = appendHead(b, cborObject, uint64(len(v)))
		shortestFirst := func(x, y string) int { return cmp.Or(cmp.Compare(len(x), len(y)), cmp.Compare(x, y)) }
		for _, key := range slices.SortedFunc(maps.Keys(v), shortestFirst) {
			b = m.appendCBOR(m.appendCBOR(b, key), v[key])
		}
		return b
	default:
		n, _ := asNumber(v)
		return appendNumber(b, n)
	}
}

// appendHead appends the head of a CBOR item: its major type, and its length or value n in the shortest form.
func appendHead(b []byte, major byte, n uint64) []byte {
	switch {
	case n < 24:
		return append(b, major|byte(n))
	case n <= math.MaxUint8:
		return append(b, major|24, byte(n))
	case n <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(b, major|25), uint16(n))
	case n <= math.MaxUint32:
		return binary.BigEndian.AppendUint32(append(b, major|26), uint32(n))
	}
	return binary.BigEndian.AppendUint64(append(b, major|27), n)
}

func appendString[S string | []byte](b []byte, s S) []byte {
	return append(appendHead(b, cborString, uint64(len(s))), s...)
}

func appendNumber(b []byte, n number) []byte {
	if u, ok := n.magnitude(); ok && n.f < 0 {
		return appendHead(b, cborNegative, u-1)
	} else if ok {
		return appendHead(b, cborUnsigned, u)
	}

	if half, ok := float16(n.f); ok {
		return binary.BigEndian.AppendUint16(append(b, cborFloat16), half)
	}
	if single := float32(n.f); float64(single) == n.f {
		return binary.BigEndian.AppendUint32(append(b, cborFloat32), math.Float32bits(single))
	}
	return binary.BigEndian.AppendUint64(append(b, cborFloat64), math.Float64bits(n.f))
}

// float16 returns f in half precision, and whether that is exact.
func float16(f float64) (uint16, bool) {
	sign := uint16(math.Float64bits(f)>>48) & 0x8000
	switch {
	case math.IsNaN(f):
		return 0x7e00, true
	case math.IsInf(f, 0):
		return sign | 0x7c00, true
	}

	exponent := max(math.Ilogb(f), -14)
	significand := math.Ldexp(math.Abs(f), 10-exponent) // its leading bit, if any, carries into the exponent
	return sign | (uint16(exponent+14)<<10 + uint16(significand)), exponent <= 15 && significand == math.Trunc(significand)
}

// murmur3 is MurmurHash3_x86_32 with seed 0.
func murmur3(b []byte) uint32 {
	scramble := func(word []byte) uint32 {
		return bits.RotateLeft32(binary.LittleEndian.Uint32(word)*0xcc9e2d51, 15) * 0x1b873593
	}

	h := uint32(0)
	size := uint32(len(b))

	for ; len(b) >= 4; b = b[4:] {
		h = bits.RotateLeft32(h^scramble(b), 13)*5 + 0xe6546b64
	}

	var tail [4]byte
	copy(tail[:], b)
	h ^= scramble(tail[:]) ^ size
	h = (h ^ h>>16) * 0x85ebca6b
	h = (h ^ h>>13) * 0xc2b2ae35
	return h ^ h>>16
}

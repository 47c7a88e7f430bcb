package wire

import (
	"encoding/binary"
	"errors"
	"math"
	"testing"

	"pgregory.net/rapid"
)

func TestDecodingReturnsWhatWasEncoded(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		u := rapid.Uint64().Draw(t, "u")
		v := rapid.Int64().Draw(t, "v")
		w := rapid.Uint32().Draw(t, "w")
		text := rapid.String().Draw(t, "text")
		b := binary.AppendUvarint(nil, u)
		b = binary.AppendVarint(b, v)
		b = binary.AppendUvarint(b, uint64(w))
		b = binary.LittleEndian.AppendUint64(b, u)
		b = append(AppendText(b, text), 7, 8, 9)

		d := NewDecoder(b)
		if got := d.Uvarint(); got != u {
			t.Errorf("Uvarint: %d, want %d", got, u)
		}

		if got := d.Varint(); got != v {
			t.Errorf("Varint: %d, want %d", got, v)
		}
		if got := d.Uint32(); got != w {
			t.Errorf("Uint32: %d, want %d", got, w)
		}
		if got := d.Uint64(); got != u {
			t.Errorf("Uint64: %d, want %d", got, u)
		}
		if got := d.Text(); got != text {
			t.Errorf("Text: %q, want %q", got, text)
		}

		if d.Byte() != 7 || string(d.Rest()) != "\x08\x09" {
			t.Errorf("the rest is %v, want the bytes 8 and 9", d.Rest())
		}
		if err := d.Finish("it"); !errors.Is(err, ErrCorrupt) {
			t.Errorf("Finish with two unread bytes: error %v, want ErrCorrupt", err)
		}
		if string(d.Bytes(2)) != "\x08\x09" || d.Failed() || d.Finish("it") != nil {
			t.Errorf("at the end: %v", d.Finish("it"))
		}
	})
}

// After a failure all reads return zero, and a forged length does not allocate memory.
func TestADecoderDoesNotRecoverFromAFailure(t *testing.T) {
	for name, tt := range map[string]struct {
		input string
		read  func(d *Decoder) any
		zero  any
	}{
		"byte":               {"", func(d *Decoder) any { return d.Byte() }, byte(0)},
		"bytes":              {"ab", func(d *Decoder) any { return len(d.Bytes(3)) }, 0},
		"negative":           {"ab", func(d *Decoder) any { return len(d.Bytes(-1)) }, 0},
		"fixed":              {"1234567", func(d *Decoder) any { return d.Uint64() }, uint64(0)},
		"endless varint":     {"\xff\xff\xff", func(d *Decoder) any { return d.Uvarint() }, uint64(0)},
		"varint too long":    {"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", func(d *Decoder) any { return d.Uvarint() }, uint64(0)},
		"signed":             {"\x80", func(d *Decoder) any { return d.Varint() }, int64(0)},
		"more than 32 bits":  {string(binary.AppendUvarint(nil, math.MaxUint32+1)), func(d *Decoder) any { return d.Uint32() }, uint32(0)},
		"text":               {"\x05abc", func(d *Decoder) any { return d.Text() }, ""},
		"count":              {"\x03" + "aabb", func(d *Decoder) any { return d.Count(2) }, 0},
		"a count beyond all": {string(binary.AppendUvarint(nil, math.MaxUint64)), func(d *Decoder) any { return d.Count(1) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			d := NewDecoder([]byte(tt.input))
			if got := tt.read(&d); got != tt.zero || !d.Failed() {
				t.Errorf("read %v, Failed: %t; want %v, Failed: true", got, d.Failed(), tt.zero)
			}

			d.Skip([]byte("\x01more")) // must not reset the failure
			if err := d.Finish("it"); !errors.Is(err, ErrCorrupt) {
				t.Errorf("Finish: error %v, want ErrCorrupt", err)
			}
		})
	}
}

package fsmtest

import (
	"bytes"
	"encoding/hex"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/storage/wire"
)

var update = flag.Bool("update", false, "write the golden files again")

// Encoder is implemented by everything with an encoding.
type Encoder interface{ Append(dst []byte) []byte }

// Codec describes an encoding that a state machine reads from the log, returns, emits or stores. E is the Encoder
// interface of the state machine.
type Codec[E Encoder] struct {
	Decode  func([]byte) (E, error)
	Samples map[string]E
}

// Golden compares the encodings of all samples with golden files. Old logs and databases must stay readable, so a
// golden file may only change together with a new format version.
func Golden[E Encoder](t *testing.T, codecs map[string]Codec[E]) {
	for kind, c := range codecs {
		for name, sample := range c.Samples {
			name = kind + "_" + name
			b := sample.Append(nil)
			GoldenFile(t, name+".hex", hex.EncodeToString(b)+"\n")

			back, err := c.Decode(b)
			if err != nil {
				t.Errorf("%s: %v", name, err)
			} else if !reflect.DeepEqual(back, sample) {
				t.Errorf("%s is decoded as %+v, want %+v", name, back, sample)
			}
		}
	}
}

// GoldenFile compares text with the file testdata/name. With -update it writes the file instead.
func GoldenFile(t *testing.T, name, text string) {
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.MkdirAll("testdata", 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}

	want, err := os.ReadFile(path)
	if err != nil {
		t.Error(err)
	} else if string(want) != text {
		t.Errorf("%s: got\n%swant\n%s", name, text, want)
	}
}

// CheckTruncated checks that Decode returns ErrCorrupt for every truncated encoding and for trailing bytes. As an exception, a
// truncated encoding may decode successfully if it lacks only an optional part at the end.
func CheckTruncated[E Encoder](t *testing.T, codecs map[string]Codec[E]) {
	for kind, c := range codecs {
		for name, sample := range c.Samples {
			whole := sample.Append(nil)
			for n := range whole {
				if decoded, err := c.Decode(whole[:n]); !errors.Is(err, wire.ErrCorrupt) && (err != nil || !bytes.Equal(decoded.Append(nil), whole[:n])) {
					t.Errorf("%s_%s truncated to %d of %d bytes: got error %v, want ErrCorrupt", kind, name, n, len(whole), err)
				}
			}

			if _, err := c.Decode(append(whole, 0)); !errors.Is(err, wire.ErrCorrupt) {
				t.Errorf("%s_%s with a trailing byte: got error %v, want ErrCorrupt", kind, name, err)
			}
		}
	}
}

// Fuzz decodes arbitrary bytes with c. If they are valid, it checks that the value survives a round trip of encoding and
// decoding, and then passes the value to use. use should process the value as the state machine would, and must not panic.
func Fuzz[E Encoder](f *testing.F, c Codec[E], use func(E)) {
	for _, sample := range c.Samples {
		f.Add(sample.Append(nil))
	}

	f.Fuzz(func(t *testing.T, b []byte) {
		first, err := c.Decode(b)
		if err != nil {
			if !errors.Is(err, wire.ErrCorrupt) {
				t.Fatalf("got error %v, want ErrCorrupt", err)
			}
			return
		}

		once := first.Append(nil)
		second, err := c.Decode(once)
		if err != nil {
			t.Fatalf("%x was encoded again as %x, which cannot be decoded: %v", b, once, err)
		}

		if twice := second.Append(nil); !bytes.Equal(once, twice) {
			t.Fatalf("encoded as %x, and after decoding as %x", once, twice)
		}

		use(first)
	})
}

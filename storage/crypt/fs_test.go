package crypt

import (
	"bytes"
	"encoding/hex"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// fixedKeys returns two data keys: the bytes 0 to 31, and 32 to 63.
func fixedKeys() *Keys {
	set := new(keySet)
	for i := range 2 * keyBytes {
		set.keys = append(set.keys, byte(i))
	}

	k := new(Keys)
	k.current.Store(set)
	return k
}

func put(t testing.TB, disk vfs.FS, name string, content []byte) {
	t.Helper()
	if err := privatefile.Write(disk, name, bytes.NewReader(slices.Clone(content))); err != nil {
		t.Fatal(err)
	}
}

func get(t testing.TB, disk vfs.FS, name string) []byte {
	t.Helper()
	b, err := readStart(disk, name, 1<<30)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestFilesAreReadAsTheyWereWritten(t *testing.T) {
	disk := fixedKeys().FS(vfs.NewMem())
	for _, size := range []int{0, 1, 17, headerBytes + 1, 2*maxWrite + 5} {
		want := random(size)
		put(t, disk, "a", want)
		if err := errors.Join(disk.Link("a", "b"), disk.Rename("b", "c")); err != nil {
			t.Fatal(err)
		}

		if info, err := disk.Stat("c"); err != nil || info.Size() != int64(size) || !bytes.Equal(get(t, disk, "c"), want) {
			t.Errorf("%d bytes: size or content differs (error %v)", size, err)
		}
		if size > maxWrite {
			continue
		}

		f, err := disk.Open("c")
		if err != nil {
			t.Fatal(err)
		}

		if err := errors.Join(iotest.TestReader(f, want), f.Close()); err != nil {
			t.Errorf("%d bytes: %.200v", size, err)
		}
	}
}

func TestNoKeystreamIsUsedTwice(t *testing.T) {
	raw := vfs.NewMem()
	faults := &errorfs.Toggle{Injector: errorfs.ErrInjected}

	disk := fixedKeys().FS(errorfs.Wrap(raw, faults))
	seen := make(map[string]bool)
	for i, open := range []func() (vfs.File, error){
		func() (vfs.File, error) { return disk.Create("a", "") },
		func() (vfs.File, error) { return disk.Create("a", "") },
		func() (vfs.File, error) { _ = disk.Rename("a", "b"); return disk.ReuseForWrite("b", "a", "") },
	} {
		f, err := open()
		if err == nil {
			_, err = f.Write(make([]byte, 64))
		}
		if err != nil {
			t.Fatal(err)
		}

		for block := range slices.Chunk(get(t, raw, "a")[headerBytes:], 16) {
			seen[string(block)] = true
		}

		if want := 4 * (i + 1); len(seen) != want {
			t.Errorf("after file %d: got %d different blocks of keystream, want %d", i, len(seen), want)
		}
		if _, err := f.WriteAt([]byte{1}, 0); !errors.Is(err, errors.ErrUnsupported) {
			t.Errorf("WriteAt: got %v, want it rejected", err)
		}

		faults.On()
		_, first := f.Write([]byte{1})
		faults.Off()
		if _, second := f.Write([]byte{1}); !errors.Is(second, first) {
			t.Errorf("after a write failed with %v, the next write returned %v, want the same error", first, second)
		}
	}
}

// goldenFile returns the header, without its padding, and the encrypted content of a file that was computed with OpenSSL.
func goldenFile(t testing.TB) (header, content []byte) {
	t.Helper()
	text, err := os.ReadFile("testdata/file.golden")
	if err != nil {
		t.Fatal(err)
	}

	b, err := hex.DecodeString(strings.Join(strings.Fields(string(text)), ""))
	if err != nil {
		t.Fatal(err)
	}
	return b[:headerUsed], b[headerUsed:]
}

// The golden file decrypts with its own header. Any other header must yield a corruption error, never empty or wrong content.
func FuzzHeader(f *testing.F) {
	const want = "an entry that was acknowledged and must not be lost"
	intact, content := goldenFile(f)
	f.Add(intact)
	f.Add([]byte{})

	for i := range intact {
		flipped := slices.Clone(intact)
		flipped[i] ^= 1
		f.Add(flipped)
	}

	f.Fuzz(func(t *testing.T, header []byte) {
		raw := vfs.NewMem()
		page := make([]byte, 4096)
		copy(page, header)
		put(t, raw, "a", slices.Concat(page, content))

		got, err := readStart(fixedKeys().FS(raw), "a", 100)
		if bytes.HasPrefix(page, intact) {
			if err != nil || string(got) != want {
				t.Errorf("got %q, %v; want %q", got, err, want)
			}
		} else if !errors.Is(err, ErrCorrupt) {
			t.Errorf("got %q, %v; want ErrCorrupt", got, err)
		}

		if _, err := fixedKeys().Decrypt(header, nil); !errors.Is(err, ErrCorrupt) {
			t.Errorf("decrypting the header as a value: got %v, want ErrCorrupt", err)
		}
	})
}

func TestATornHeaderWithoutContentIsAnEmptyFile(t *testing.T) {
	raw := vfs.NewMem()
	for _, torn := range [][]byte{[]byte(magic), make([]byte, headerBytes)} {
		put(t, raw, "a", torn)
		if got := get(t, fixedKeys().FS(raw), "a"); len(got) != 0 {
			t.Errorf("got %d bytes, want none", len(got))
		}
	}
}

package storagetest

import (
	"bytes"
	"io"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// CorruptManifests tests copies of the database in dir with a damaged manifest. For every stride-th byte of the manifest,
// counting from the end, it makes one copy that is truncated there and one with a bit flipped there.
//
// try opens a copy. Its result rejected is the error from opening the copy, and lost describes any missing data. No copy may
// lose data, and at least half must be rejected, which shows that the manifest's checksum is verified.
func CorruptManifests(t *testing.T, disk vfs.FS, dir string, stride int, try func(vfs.FS) (rejected, lost error)) {
	t.Helper()
	found, err := pebble.Peek(dir, disk)
	if err != nil || !found.Exists {
		t.Fatal(found, err)
	}

	f, err := disk.Open(found.ManifestFilename)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	intact, err := io.ReadAll(f)
	if err != nil {
		t.Fatal(err)
	}

	tryManifest := func(text []byte) (rejected, lost error) {
		clone := vfs.NewMem()
		if _, err := vfs.Clone(disk, clone, dir, dir); err != nil {
			t.Fatal(err)
		}

		w, err := clone.Create(found.ManifestFilename, vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}

		if _, err := w.Write(text); err != nil {
			t.Fatal(err)
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		return try(clone)
	}
	if rejected, lost := tryManifest(intact); rejected != nil || lost != nil {
		t.Fatalf("with the intact manifest: rejected %v, lost %v", rejected, lost)
	}

	rejections := 0
	tried := 0
	for at := len(intact) - 1; at >= 0; at -= stride {
		flipped := bytes.Clone(intact)
		flipped[at] ^= 0x40

		for what, text := range map[string][]byte{"cut": intact[:at], "damaged": flipped} {
			rejected, lost := tryManifest(text)
			tried++
			if lost != nil {
				t.Errorf("%s at %d of %d: %v", what, at, len(intact), lost)
			}
			if rejected != nil {
				rejections++
			}
		}
	}

	if rejections < tried/2 {
		t.Errorf("of %d manifests only %d were rejected", tried, rejections)
	}
}

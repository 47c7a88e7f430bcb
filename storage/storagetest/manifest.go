package storagetest

import (
	"bytes"
	"io"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// SpoilManifests tries copies of the database in dir whose manifest is truncated or damaged at one byte. It does so for
// one byte in every, counted from the end. try opens a copy. It returns in refused why the copy cannot be opened, or in
// lost what is missing from it. No copy may lose anything, and half of them must be refused, which shows that the
// manifest is sealed.
func SpoilManifests(t *testing.T, disk vfs.FS, dir string, every int, try func(vfs.FS) (refused, lost error)) {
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

	whole, err := io.ReadAll(f)
	if err != nil {
		t.Fatal(err)
	}

	with := func(text []byte) (refused, lost error) {
		own := vfs.NewMem()
		if _, err := vfs.Clone(disk, own, dir, dir); err != nil {
			t.Fatal(err)
		}

		w, err := own.Create(found.ManifestFilename, vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}

		if _, err := w.Write(text); err != nil {
			t.Fatal(err)
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		return try(own)
	}
	if refused, lost := with(whole); refused != nil || lost != nil {
		t.Fatalf("with the intact manifest: refused %v, lost %v", refused, lost)
	}

	count := 0
	tried := 0
	for at := len(whole) - 1; at >= 0; at -= every {
		flipped := bytes.Clone(whole)
		flipped[at] ^= 0x40

		for what, text := range map[string][]byte{"cut": whole[:at], "damaged": flipped} {
			refused, lost := with(text)
			tried++
			if lost != nil {
				t.Errorf("%s at %d of %d: %v", what, at, len(whole), lost)
			}
			if refused != nil {
				count++
			}
		}
	}

	if count < tried/2 {
		t.Errorf("of %d manifests only %d were refused", tried, count)
	}
}

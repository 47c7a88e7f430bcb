package storagetest

import (
	"bytes"
	"io"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// CorruptManifests tests copies of the database in dir whose manifest is truncated at, or has a bit flipped in, one
// byte. It tries every stride-th byte, counting from the end.
//
// try opens a copy. It returns the error from opening it as rejected, or a description of missing data as lost. No copy
// may lose data, and at least half must be rejected, which shows that the manifest is sealed.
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

	whole, err := io.ReadAll(f)
	if err != nil {
		t.Fatal(err)
	}

	with := func(text []byte) (rejected, lost error) {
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
	if rejected, lost := with(whole); rejected != nil || lost != nil {
		t.Fatalf("with the intact manifest: rejected %v, lost %v", rejected, lost)
	}

	count := 0
	tried := 0
	for at := len(whole) - 1; at >= 0; at -= stride {
		flipped := bytes.Clone(whole)
		flipped[at] ^= 0x40

		for what, text := range map[string][]byte{"cut": whole[:at], "damaged": flipped} {
			rejected, lost := with(text)
			tried++
			if lost != nil {
				t.Errorf("%s at %d of %d: %v", what, at, len(whole), lost)
			}
			if rejected != nil {
				count++
			}
		}
	}

	if count < tried/2 {
		t.Errorf("of %d manifests only %d were rejected", tried, count)
	}
}

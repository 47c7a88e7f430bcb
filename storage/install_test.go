package storage

import (
	"errors"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// failingRemoveFS is a file system on which RemoveAll fails while keeps is set.
type failingRemoveFS struct {
	vfs.FS
	keeps atomic.Bool
}

func (f *failingRemoveFS) RemoveAll(name string) error {
	if f.keeps.Load() {
		return errors.New("permission denied")
	}
	return f.FS.RemoveAll(name)
}

// Apply deletes temporary files after the new content is in place. If it returned an error then, the caller would
// continue with the old content in memory.
func TestInstallSucceedsIfTemporaryFilesCannotBeDeleted(t *testing.T) {
	source := open(t, vfs.NewMem()).Shard(1)
	set(t, source, "a", "new")
	stream := exportStream(t, source)
	files := &failingRemoveFS{FS: vfs.NewMem()}
	e := open(t, files)
	s := e.Shard(1)
	set(t, s, "a", "old")

	in, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}

	if _, err := in.Write(stream); err != nil {
		t.Fatal(err)
	}
	if err := in.Finish(); err != nil {
		t.Fatal(err)
	}

	files.keeps.Store(true)
	if err := in.Apply(); err != nil {
		t.Errorf("Apply returned %v, want no error", err)
	}

	files.keeps.Store(false)
	want(t, s, map[string]string{"a": "new"})
}

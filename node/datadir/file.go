package datadir

import (
	"errors"
	"io"
	"io/fs"
	"os"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable"
)

// replaceFile atomically replaces a file in dir. After a crash, the file has either the old or the new content.
func replaceFile(filesystem vfs.FS, dir, name string, b []byte) error {
	path := filesystem.PathJoin(dir, name)
	if err := writeSynced(filesystem, path+".new", b); err != nil {
		return err
	}

	// If the process stops here, the .new file is left behind until the next call overwrites it.
	if err := filesystem.Rename(path+".new", path); err != nil {
		return err
	}
	return durable.SyncDir(filesystem.OpenDir, dir)
}

// makeDir durably creates a directory. Each new directory is an entry in its parent, so the parents are synced too.
func makeDir(filesystem vfs.FS, dir string) error {
	parents := []string{filesystem.PathDir(dir)}
	for {
		last := parents[len(parents)-1]
		if _, err := filesystem.Stat(last); !errors.Is(err, fs.ErrNotExist) || filesystem.PathDir(last) == last {
			break
		}
		parents = append(parents, filesystem.PathDir(last))
	}

	if err := filesystem.MkdirAll(dir, 0o700); err != nil {
		return err
	}

	for _, parent := range parents {
		if err := durable.SyncDir(filesystem.OpenDir, parent); err != nil {
			return err
		}
	}
	return nil
}

// writeSynced writes a small file that only its owner may read.
func writeSynced(filesystem vfs.FS, path string, b []byte) error {
	f, err := filesystem.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	if vfs.Root(filesystem) == vfs.Default { // other file systems have no modes
		err = os.Chmod(path, 0o600)
	}
	if err == nil {
		_, err = f.Write(b)
	}
	if err != nil {
		return errors.Join(err, f.Close())
	}

	return errors.Join(f.Sync(), f.Close())
}

// readFile reads a small file.
func readFile(filesystem vfs.FS, path string) ([]byte, error) {
	f, err := filesystem.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, 1<<20))
}

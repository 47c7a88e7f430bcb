package datadir

import (
	"errors"
	"io"
	"io/fs"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable"
)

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

// readFile reads a small file.
func readFile(filesystem vfs.FS, path string) ([]byte, error) {
	f, err := filesystem.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, 1<<20))
}
